//! A session lasts for a lease after each renewal, keeps its open files for as long, and ends once its client is dead.

use super::Shared;
use super::member::{Member, read_number};
use crate::world::{eventually, lock};
use quarry_client::{Client, SharedFile};
use quarry_common::error::Result;
use quarry_common::ids::{SessionId, ShardId};
use quarry_common::wire::meta::AdminOp;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::clients::{ClientsOp, ClientsReply, SessionInfo};
use quarry_simulator::{Crash, now};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The leader looks for expired sessions once a second, and then has to commit their end.
const ENDED_WITHIN: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct Sessions {
    /// Each live session was renewed at this time or later.
    renewed: Mutex<BTreeMap<SessionId, Duration>>,
    crashed: Mutex<BTreeMap<SessionId, Crash>>,
}

impl Sessions {
    pub fn note_crash(&self, sessions: &[SessionId], crash: Crash) {
        lock(&self.crashed).extend(sessions.iter().map(|session| (*session, crash)));
    }
}

async fn list(client: &Client, shard: ShardId) -> Result<Vec<SessionInfo>> {
    match client
        .admin_in(
            shard,
            AdminOp::Clients(ClientsOp::Sessions(SessionId::NONE)),
        )
        .await?
    {
        AdminReply::Clients(ClientsReply::Sessions(all)) => Ok(all),
        other => panic!("expected sessions: {other:?}"),
    }
}

impl Shared {
    /// Lists a shard's sessions, and checks that none has ended early since the last call.
    pub(super) async fn live_sessions(&self, shard: ShardId) -> Option<Vec<SessionId>> {
        let asked = now();
        let all = list(self.world.cluster.admin(), shard).await.ok()?;
        let live: Vec<_> = all.iter().map(|info| info.session).collect();
        let mut renewed = lock(&self.sessions.renewed);
        let ended = renewed.extract_if(.., |session, _| {
            session.shard() == shard && !live.contains(session)
        });
        for (session, at) in ended {
            let is_killed = lock(&self.sessions.crashed).get(&session) == Some(&Crash::Kill);
            // The leader's clock may be fast.
            let is_due = now() - at >= self.lease().mul_f64(0.998);
            assert!(
                is_killed || is_due,
                "session {session} has ended, but was renewed at {at:?}"
            );
            self.world.count("expired-sessions");
        }
        for info in all {
            renewed.insert(
                info.session,
                asked.saturating_sub(Duration::from_millis(info.silent_ms)),
            );
        }
        Some(live)
    }

    pub(super) async fn check_crashed_sessions_end(&self) {
        let crashed = lock(&self.sessions.crashed).clone();
        let check = || async {
            for session in crashed.keys() {
                let live = self.live_sessions(session.shard()).await;
                if live.is_none_or(|live| live.contains(session)) {
                    return Err(format!(
                        "session {session} of a crashed client has not ended"
                    ));
                }
            }
            Ok(())
        };
        eventually(self.lease() + ENDED_WITHIN, check).await;
    }
}

/// An open file without a name.
pub struct Unlinked {
    file: Arc<SharedFile>,
    number: u64,
    session: SessionId,
}

impl Member {
    pub async fn keep_unlinked_file(self, side: usize) -> Result<()> {
        let unlinked = self.open_and_unlink(side).await?;
        tokio::time::sleep(self.shared.lease() + self.shared.world.millis(2_000..15_000)).await;
        self.read_unlinked(unlinked).await
    }

    pub async fn open_and_unlink(&self, side: usize) -> Result<Unlinked> {
        let (dir, number) = (self.shared.dirs[side], rand::random::<u64>());
        let name = format!("open-{number}").into_bytes();
        let (file, _) = self
            .client
            .make_shared(dir, Some(&name), 0o644.into())
            .await?;
        file.write_at(0, self.record(number)).await?;
        file.sync().await?;
        let session = *lock(&self.sessions)
            .iter()
            .rfind(|session| session.shard() == dir.shard())
            .unwrap();
        self.client.unlink_in(dir, &name).await?;
        tracing::debug!(%session, "unlinked the open inode {}", file.inode());
        Ok(Unlinked {
            file,
            number,
            session,
        })
    }

    pub async fn read_unlinked(
        &self,
        Unlinked {
            file,
            number,
            session,
        }: Unlinked,
    ) -> Result<()> {
        match read_number(&file).await {
            Ok(found) => {
                assert_eq!(found, number, "the contents of an unlinked file");
                self.shared.world.count("reads-of-unlinked-files");
            }
            Err(error) => {
                let live = list(&self.client, session.shard()).await?;
                let has_ended = live.iter().all(|info| info.session != session);
                assert!(
                    has_ended,
                    "an open file is gone, but session {session} lives: {error:?}"
                );
            }
        }
        Ok(())
    }
}
