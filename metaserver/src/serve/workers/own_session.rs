//! The sessions in which a leader acts itself: for extent merging, for conversion, and to expire cursors.

use crate::serve::ShardService;
use crate::serve::requests::publishing::Mutation;
use quarry_common::fair_queue::ClientId;
use quarry_common::ids::{ChunkId, PoolId, RequestNumber, SessionId, Uid, Version};
use quarry_common::wire::Revision;
use quarry_common::wire::meta::{Caller, Op, OpReply, Range};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::format::reply::Reply;
use quarry_metaserver_state::machine::command::Action;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

/// The number of chunk ids granted for one pass.
const IDS: u32 = 1_024;

/// The certificate hash of the leader's own session. No real certificate has it.
const CERTIFICATE: [u8; 32] = [0; 32];

/// A session of the leader, opened on first use, and the chunk ids that it was granted.
#[derive(Default)]
pub(super) struct Ids {
    session: Option<SessionId>,
    rest: BTreeMap<PoolId, Range>,
    /// The number of range grants requested so far, which is also the latest request number.
    asked: u64,
}

impl Ids {
    /// Returns a new chunk id, and the session that may commit it.
    pub(in crate::serve) async fn take(
        &mut self,
        service: &ShardService,
        pool: PoolId,
    ) -> Result<(SessionId, ChunkId)> {
        let is_alive = |session: &SessionId| service.renew_own(*session).is_ok();
        let session = match self.session.filter(is_alive) {
            Some(session) => session,
            None => {
                // An earlier session may have expired during a scan of long files, and its ids with it.
                *self = Ids::default();
                *self.session.insert(open_session(service).await?)
            }
        };
        let left = self.rest.get(&pool).filter(|range| range.count > 0);
        let range = match left {
            Some(range) => *range,
            None => {
                self.asked += 1;
                grant(service, session, pool, RequestNumber(self.asked)).await?
            }
        };
        let rest = Range {
            first: ChunkId(range.first.0 + 1),
            count: range.count - 1,
            ..range
        };
        self.rest.insert(pool, rest);
        Ok((session, range.first))
    }

    /// Ends the session. Its uncommitted chunks become garbage.
    pub(super) async fn end_session(self, service: &ShardService) -> Result<()> {
        let Some(session) = self.session else {
            return Ok(());
        };
        let end = Action::EndSession {
            session,
            lost: false,
        };
        service.propose(Version::default(), end).await?;
        service.leases().handle_ended(session);
        Ok(())
    }
}

/// Applies one mutation as a superuser who is none of the users.
pub(super) async fn apply_as_superuser(service: &Arc<ShardService>, op: Op) -> Result<()> {
    let session = open_session(service).await?;
    let mutation = Mutation {
        seen: Version::default(),
        session,
        number: RequestNumber(1),
        answered_below: RequestNumber(1),
        caller: Caller {
            superuser: true,
            ..Caller::ordinary((Uid(u32::MAX), Default::default()))
        },
        op,
        share: (ClientId::unique(), 1),
    };
    let done = service.mutate_anywhere(Revision::LATEST, mutation).await;
    let ids = Ids {
        session: Some(session),
        ..Ids::default()
    };
    done.and(ids.end_session(service).await)
}

async fn open_session(service: &ShardService) -> Result<SessionId> {
    service.leases().begin_opening(CERTIFICATE)?;
    let open = Action::OpenSession {
        user: String::new(),
        certificate: CERTIFICATE,
    };
    match service.propose(Version::default(), open).await {
        Ok(Reply::Session(session)) => {
            let mut leases = service.leases();
            leases.handle_opened(session, CERTIFICATE, Instant::now());
            Ok(session)
        }
        other => {
            service.leases().handle_not_opened(CERTIFICATE);
            other.and_then(|reply| Err(unexpected(&reply)))
        }
    }
}

/// Obtains a range of chunk ids in a pool.
async fn grant(
    service: &ShardService,
    session: SessionId,
    pool: PoolId,
    number: RequestNumber,
) -> Result<Range> {
    let action = Action::Mutate {
        session,
        number,
        answered_below: number,
        caller: Caller {
            uid: Default::default(),
            gids: vec![Default::default()],
            superuser: true,
            opened: Vec::new(),
        },
        op: Op::GrantRange { pool, count: IDS },
    };
    // This may be the pool's first grant, because files with only inline data need no chunk.
    let is_first_grant = service.admit_grant(pool).await?;
    let granted = service.propose(Version::default(), action).await;
    if is_first_grant {
        service.load_map()?;
    }
    match granted? {
        Reply::Op(OpReply::Range(grant)) => Ok(grant.range),
        other => Err(unexpected(&other)),
    }
}

fn unexpected(reply: &Reply) -> Error {
    Error::bug(format!(
        "unexpected reply in the leader's own session: {reply:?}"
    ))
}

impl ShardService {
    /// Renews a session of the leader until `work` completes.
    pub(super) async fn renewing<T>(
        &self,
        session: SessionId,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        tokio::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return done,
                () = tokio::time::sleep(self.settings.renew_every()) => self.renew_own(session)?,
            }
        }
    }

    /// Renews the leader's own session. If the leader fails, the session expires like any other.
    fn renew_own(&self, session: SessionId) -> Result<()> {
        let renewed = self
            .leases()
            .handle_renewal(session, Vec::new(), Instant::now())?;
        if renewed {
            Ok(())
        } else {
            let text = "the leader's own session has expired";
            Err(Error::new(Code::SessionLost, text))
        }
    }
}
