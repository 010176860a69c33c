//! Which session requests the leader accepts, and its limits on them.

use crate::fake::{Cluster, Link};
use quarry_common::Code;
use quarry_common::ids::{InodeId, SessionId, Version};
use quarry_common::limits::OPEN_INODES_MAX;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{MetaBody, MetaReply, Op, OpReply, Renewal};
use std::collections::HashSet;
use tokio::task::JoinSet;

async fn open(client: Link) -> quarry_common::Result<SessionId> {
    match client.ask(MetaBody::OpenSession).await? {
        MetaReply::Session { session, .. } => Ok(session),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_does_not_set_the_time_ahead() {
    let mut cluster = Cluster::start(1, 3, 600).await;
    cluster.open_session().await;
    let made = async |name: &str, seen: Version| {
        let op = Op::Create {
            parent: InodeId::ROOT,
            name: name.as_bytes().to_vec(),
            mode: 0o644.into(),
            exclusive: true,
        };
        let request = cluster.mutation(op);
        match cluster.client.ask_having_seen(seen, request).await {
            Ok(MetaReply::Done(OpReply::Attr(attr))) => attr,
            other => panic!("{other:?}"),
        }
    };
    let half_an_hour = Nanos::now().micros() + 1_800_000_000;
    for (name, seen) in [("a", half_an_hour), ("b", u64::MAX), ("c", 0)] {
        let attr = made(name, Version(seen)).await;
        let ahead = attr.mtime.0 - Nanos::now().0;
        assert!(ahead < 1_000_000_000, "{name} is {ahead} ns ahead");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_serves_5000_sessions_of_one_certificate() {
    let cluster = Cluster::start(1, 3, 600).await;
    let mut opened = HashSet::new();
    for _ in 0..10 {
        let asked: JoinSet<_> = (0..500).map(|_| open(cluster.client.clone())).collect();
        opened.extend(asked.join_all().await.into_iter().map(Result::unwrap));
    }
    assert_eq!(opened.len(), 5_000);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_open_inodes_of_a_session_are_limited() {
    let mut cluster = Cluster::start(1, 3, 600).await;
    cluster.open_session().await;
    let renew = |count: usize| {
        cluster.client.ask(MetaBody::RenewSession(Renewal {
            session: cluster.session,
            open: (0..count as u64).map(InodeId).collect(),
            marks: Vec::new(),
            open_chunks: Vec::new(),
        }))
    };
    renew(OPEN_INODES_MAX).await.unwrap();
    let error = renew(OPEN_INODES_MAX + 1).await.unwrap_err();
    assert_eq!(error.code, Code::TooBig, "{error}");
    cluster.stop().await;
}
