//! The leader knows which process holds a session, also after a handover or a failover.

use super::cluster::{Cluster, kill};
use anyhow::{Context, Result, bail, ensure};
use quarry_client::transport::quic::Quic;
use quarry_client::transport::{Peer, Transport};
use quarry_client::{Client, ClientFile, LockOptions, Options};
use quarry_common::Code;
use quarry_common::ids::{InodeId, LockOwner, RequestNumber, SessionId, ShardId, Version};
use quarry_common::locks::{END, LockKind, LockMode};
use quarry_common::wire::meta::{Lock, MetaBody, MetaReply, MetaRequest, Op, Renewal};
use quarry_tests::cluster::Sandbox;
use quarry_tests::run::wait_until;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

/// A client that sends only the requests that the test gives it.
struct Scripted(Quic, Peer);

impl Scripted {
    fn new(runtime: &Runtime, file: &ClientFile) -> Result<Arc<Scripted>> {
        let (_entered, server) = (runtime.enter(), &file.metaservers[0]);
        let leader = Peer::from((server.id, server.address.clone()));
        Ok(Arc::new(Scripted(Quic::new(file)?, leader)))
    }

    async fn ask(&self, body: MetaBody) -> Result<MetaReply> {
        let request = MetaRequest {
            shard: ShardId::FIRST,
            seen: Version(0),
            act_as: None,
            opened: Vec::new(),
            body,
        };
        let answer = self.0.meta(&self.1, &request, Duration::from_secs(60));
        Ok(answer.await?.result?)
    }

    async fn open(self: Arc<Self>) -> Result<SessionId> {
        match self.ask(MetaBody::OpenSession).await? {
            MetaReply::Session { session, .. } => Ok(session),
            other => bail!("{other:?}"),
        }
    }

    async fn renew(&self, session: SessionId) -> Result<MetaReply> {
        let renewal = Renewal {
            session,
            open: Vec::new(),
            marks: Vec::new(),
            open_chunks: Vec::new(),
        };
        self.ask(MetaBody::RenewSession(renewal)).await
    }

    async fn mutate(&self, session: SessionId, number: u64, op: &Op) -> Result<MetaReply> {
        let (number, op) = (RequestNumber(number), op.clone());
        self.ask(MetaBody::Mutate {
            session,
            number,
            answered_below: number,
            op,
        })
        .await
    }
}

#[test]
fn a_session_outlives_the_process_that_handed_it_over() -> Result<()> {
    let sandbox = Sandbox::start(3)?;
    let file = ClientFile::load(&sandbox.dev.client_file())?;
    let (runtime, old_runtime) = (Runtime::new()?, Runtime::new()?);
    let (new, old) = (
        Scripted::new(&runtime, &file)?,
        Scripted::new(&old_runtime, &file)?,
    );
    let admin = runtime.block_on(Client::connect(file))?;
    let (inode, kind, owner, start, end) = (InodeId::ROOT, LockKind::Whole, LockOwner(1), 0, END);
    let lock = Lock {
        kind,
        owner,
        start,
        end,
        mode: LockMode::Shared,
        pid: 1,
    };
    let lock = Op::Lock {
        inode,
        lock,
        waits: false,
    };
    let unlock = Op::Unlock {
        inode,
        kind,
        owner,
        start,
        end,
    };
    let locking = || {
        let session = old_runtime.block_on(old.clone().open())?;
        old_runtime
            .block_on(old.mutate(session, 1, &lock))
            .map(|_| session)
    };
    let (locked, unlocked) = (locking()?, locking()?);
    old_runtime.block_on(old.mutate(unlocked, 2, &unlock))?;
    for session in [locked, unlocked] {
        runtime.block_on(new.renew(session))?;
    }
    // A late request of the old process does not take the session back.
    old_runtime.block_on(old.mutate(locked, 2, &lock))?;
    let abandoned = locking()?;
    let holder_of = |session| -> Result<_> {
        let mut clients = runtime.block_on(admin.list_clients())?;
        clients.retain(|client| client.sessions.iter().any(|one| one.session == session));
        Ok(clients.pop())
    };
    ensure!(holder_of(locked)?.is_some_and(|new| new.sessions.len() == 2));
    ensure!(holder_of(abandoned)?.is_some_and(|old| old.open_files().is_none()));
    drop((old_runtime, old));
    wait_until("the leader notices the death", || {
        Ok(holder_of(abandoned)?.is_none())
    })?;
    for session in [locked, unlocked] {
        runtime.block_on(new.renew(session))?;
    }
    sandbox.end()
}

#[test]
fn a_client_keeps_its_id_through_a_failover_and_commits_nothing_after_its_eviction() -> Result<()> {
    let mut cluster = Cluster::start(&[])?;
    let (holder, admin) = (
        cluster.connect(Options::default())?,
        cluster.connect(Options::default())?,
    );
    let (locker, lister) = (holder.clone(), admin.clone());
    let lock = cluster.run(async move { locker.lock(b"/l", LockOptions::default()).await })??;
    let clients = cluster.run(async move { lister.list_clients().await })??;
    let listed = clients.iter().find(|client| client.locks().count() == 1);
    let id = listed.context("the holder is listed")?.id;
    cluster.depose(kill, || Ok(()))?;
    cluster.run(async move {
        ensure!(admin.evict(id).await?.client.locks().count() == 1);
        let mut late = holder.transaction();
        late.while_holding(&lock).put(b"/late", "1");
        ensure!(
            late.commit()
                .await
                .is_err_and(|failure| failure.error.code == Code::SessionLost)
        );
        Ok(())
    })?
}

mod long {
    use super::*;

    #[test]
    fn thousands_of_sessions_are_listed_in_pages() -> Result<()> {
        let sandbox = Sandbox::start(3)?;
        let (file, runtime) = (
            ClientFile::load(&sandbox.dev.client_file())?,
            Runtime::new()?,
        );
        let scripted = Scripted::new(&runtime, &file)?;
        let clients = runtime.block_on(async {
            for _ in 0..20 {
                let opening: JoinSet<_> = (0..250).map(|_| scripted.clone().open()).collect();
                for opened in opening.join_all().await {
                    opened?;
                }
            }
            anyhow::Ok(Client::connect(file).await?.list_clients().await?)
        })?;
        ensure!(clients.iter().any(|client| client.sessions.len() == 5_000));
        sandbox.end()
    }
}
