//! Recalls on a real leader, with a scripted holder and another client.

use crate::fake::{Cluster, Link, simulate};
use quarry_common::ids::{InodeId, RequestNumber, SessionId};
use quarry_common::wire::meta::delegation::{
    Batch, BatchStep, DelegationOp, DelegationReply, RECALL_READ_WAIT, RecallPoll,
};
use quarry_common::wire::meta::{
    MetaBody, MetaReply, Op, OpReply, Read, ReadReply, Snapshot, View,
};
use quarry_common::{Code, Result};
use std::time::Instant;

/// A client with a connection and a session of its own.
struct Other {
    link: Link,
    session: SessionId,
}

impl Other {
    async fn connect(cluster: &Cluster) -> Other {
        let link = cluster.other_client();
        let Ok(MetaReply::Session { session, .. }) = link.ask(MetaBody::OpenSession).await else {
            panic!("no session");
        };
        Other { link, session }
    }

    async fn mutate(&self, number: u64, op: Op) -> Result<MetaReply> {
        let body = MetaBody::Mutate {
            session: self.session,
            number: RequestNumber(number),
            answered_below: RequestNumber(1),
            op,
        };
        self.link.ask(body).await
    }
}

fn create(parent: InodeId) -> Op {
    Op::Create {
        parent,
        name: b"file".to_vec(),
        mode: 0o644.into(),
        exclusive: true,
    }
}

/// Obtains a delegation. Returns its root, and the batch that creates `file` in it and gives it back.
async fn delegate(holder: &Cluster, name: &str) -> (InodeId, Op) {
    let mkdir = DelegationOp::Mkdir {
        parent: InodeId::ROOT,
        name: name.into(),
        mode: 0o755.into(),
        inodes: 1,
    };
    let reply = holder.mutate(Op::Delegation(mkdir)).await.unwrap();
    let OpReply::Delegation(DelegationReply::Made { attr, grant }) = reply else {
        panic!("{reply:?}");
    };
    let step = BatchStep {
        time: attr.btime,
        new_inode: Some(grant.unwrap().inodes.first),
        op: create(attr.inode),
    };
    let batch = Batch {
        root: attr.inode,
        steps: vec![step],
        open: Vec::new(),
        is_last: true,
    };
    (attr.inode, Op::Delegation(DelegationOp::Batch(batch)))
}

async fn poll(holder: &Cluster, returning: Vec<InodeId>) -> Result<Vec<InodeId>> {
    let session = holder.session;
    let poll = MetaBody::AwaitRecall(RecallPoll { session, returning });
    match holder.client.ask(poll).await? {
        MetaReply::Recalled(roots) => Ok(roots),
        other => panic!("{other:?}"),
    }
}

async fn flush_on_recall(holder: &Cluster, (root, batch): (InodeId, Op)) {
    for _ in 0..60 {
        if poll(holder, Vec::new()).await.unwrap() == [root] {
            holder.mutate(batch).await.unwrap();
            return;
        }
    }
    panic!("directory {root} was not recalled");
}

async fn has_file(link: &Link, view: View, dir: InodeId) -> bool {
    let name = b"file".to_vec();
    let parent = dir;
    match link
        .ask(MetaBody::Read(Read::Lookup { view, parent, name }))
        .await
    {
        Ok(MetaReply::Read(ReadReply::Attr(_))) => true,
        Err(error) if error.code == Code::NotFound => false,
        other => panic!("{other:?}"),
    }
}

async fn snapshot(other: &Other, number: u64) -> View {
    let (dir, name) = (InodeId::ROOT, number.to_string().into_bytes());
    match other.mutate(number, Op::TakeSnapshot { dir, name }).await {
        Ok(MetaReply::Done(OpReply::Snapshot(Snapshot { at, .. }))) => View::Snapshot { dir, at },
        other => panic!("{other:?}"),
    }
}

#[test]
fn reads_snapshots_and_changes_of_others_recall_a_tree() {
    simulate(async || {
        let mut holder = Cluster::start(1, 3, 600).await;
        holder.open_session().await;
        let other = Other::connect(&holder).await;

        let tree = delegate(&holder, "read").await;
        let read = has_file(&other.link, View::Live, tree.0);
        let (is_there, ()) = tokio::join!(read, flush_on_recall(&holder, tree));
        assert!(is_there);

        let tree = delegate(&holder, "snapshot").await;
        let dir = tree.0;
        let (view, ()) = tokio::join!(snapshot(&other, 1), flush_on_recall(&holder, tree));
        assert!(has_file(&other.link, view, dir).await);

        let tree = delegate(&holder, "change").await;
        let dir = tree.0;
        let (first, ()) =
            tokio::join!(other.mutate(2, create(dir)), flush_on_recall(&holder, tree));
        let code = first.unwrap_err().code;
        assert!(matches!(code, Code::Exists | Code::Overloaded), "{code:?}");
        let again = other.mutate(2, create(dir)).await;
        assert_eq!(again.unwrap_err().code, Code::Exists);
        holder.stop().await;
    });
}

#[test]
fn a_silent_holder_blocks_others_while_its_session_lasts() {
    simulate(async || {
        let mut holder = Cluster::start(1, 3, 600).await;
        holder.open_session().await;
        let (dir, batch) = delegate(&holder, "d").await;
        assert!(!has_file(&holder.client, View::Live, dir).await);
        let recalled = poll(&holder, Vec::new()).await;
        assert_eq!(recalled, Ok(Vec::new()), "the holder's own read");

        let other = Other::connect(&holder).await;
        let started = Instant::now();
        let (view, inodes) = (View::Live, vec![dir]);
        let read = other.link.ask(MetaBody::Read(Read::Stat { view, inodes }));
        assert_eq!(read.await.unwrap_err().code, Code::Overloaded);
        assert!(started.elapsed() >= RECALL_READ_WAIT);
        let take = Op::TakeSnapshot {
            dir: InodeId::ROOT,
            name: b"now".to_vec(),
        };
        let refused = other.mutate(1, take).await.unwrap_err();
        assert_eq!(refused.code, Code::Overloaded);
        let (blocked, repeated) =
            tokio::join!(other.mutate(2, create(dir)), poll(&holder, vec![dir]));
        let blocked = blocked.unwrap_err();
        assert_eq!(blocked.code, Code::Overloaded, "{blocked}");
        assert!(blocked.text.contains("user 'ann'"), "{blocked}");
        assert_eq!(repeated, Ok(Vec::new()));
        assert_eq!(poll(&holder, Vec::new()).await, Ok(vec![dir]));

        let close = MetaBody::CloseSession(holder.session);
        holder.client.ask(close).await.unwrap();
        other.mutate(2, create(dir)).await.unwrap();
        let lost = poll(&holder, Vec::new()).await.unwrap_err();
        assert_eq!(lost.code, Code::SessionLost);
        let late = holder.mutate(batch).await.unwrap_err();
        assert_eq!(late.code, Code::UnknownOutcome);
        holder.stop().await;
    });
}
