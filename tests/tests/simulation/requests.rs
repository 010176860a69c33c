//! Answers the clients' requests, like a server without connections, caches and queues.

use crate::determinism::START;
use crate::leader::{LEASE, Leader};
use quarry_common::ids::{ChunkId, Gid, KeyNumber, PoolId, ShardId, Uid, Version};
use quarry_common::limits::CAPABILITY_LIFE;
use quarry_common::token::{Access, Capability, Key};
use quarry_common::wire::meta::{
    Caller, MetaAnswer, MetaBody, MetaReply, MetaRequest, Op, OpReply, Renewal,
};
use quarry_common::{Code, Error, Result};
use quarry_metaserver::intershard::Host;
use quarry_metaserver::kv::Family;
use quarry_metaserver::state::command::{Action, Reply};
use quarry_metaserver::state::keys::{self, SystemKey};
use quarry_metaserver::state::records::NumberRecord;
use quarry_metaserver::state::txn::load;
use quarry_metaserver::state::{copies, map_state, session};
use quarry_metaserver::transaction::Mutation;
use quarry_metaserver::{gather, plane};
use quarry_metaserver_state::cluster::map_state::journal;

/// All clients are the same admin.
const CERTIFICATE: [u8; 32] = [1; 32];

fn admin() -> Caller {
    Caller {
        uid: Uid(0),
        gids: vec![Gid(0)],
        superuser: true,
        opened: Vec::new(),
    }
}

/// The simulated disks check no capabilities.
fn read_capability(pool: PoolId, chunk: ChunkId) -> Capability {
    let key = Key {
        number: KeyNumber(1),
        secret: [0; 32],
    };
    Capability::issue(
        &key,
        &CERTIFICATE,
        Access::Read,
        pool,
        chunk..=chunk,
        u64::MAX,
    )
}

impl Leader {
    pub async fn answer(&self, request: MetaRequest) -> MetaAnswer {
        let result = Box::pin(self.reply(request.seen, request.body)).await;
        let view = self.view();
        let key = keys::system(SystemKey::LastVersion);
        let last: Option<NumberRecord> = load(&*view, Family::System, &key).unwrap();
        MetaAnswer {
            version: Version(last.unwrap_or_default().0),
            epoch: map_state::epoch(&*view).unwrap(),
            result,
            watched: None,
        }
    }

    async fn reply(&self, seen: Version, body: MetaBody) -> Result<MetaReply> {
        match body {
            MetaBody::Read(read) => {
                let reply = gather::read(self, &admin(), &read, &read_capability).await;
                reply.map(MetaReply::Read)
            }
            MetaBody::Mutate {
                session,
                number,
                answered_below,
                op,
            } => {
                if let Op::GrantRange { pool, .. } = op {
                    self.admit_grant(pool).await?;
                }
                let mutation = Mutation {
                    seen,
                    session,
                    number,
                    answered_below,
                    caller: &admin(),
                    op: &op,
                };
                let reply = self.transactions().mutate(&mutation).await?;
                let Reply::Op(mut reply) = reply else {
                    panic!("unexpected reply to a mutation: {reply:?}");
                };
                if let OpReply::Range(grant) = &mut reply {
                    grant.capability.expires_at = (START + self.now() + CAPABILITY_LIFE).as_secs();
                }
                Ok(MetaReply::Done(reply))
            }
            MetaBody::OpenSession => {
                let open = Action::OpenSession {
                    user: "tester".to_owned(),
                    certificate: CERTIFICATE,
                };
                let Reply::Session(session) = self.propose(seen, open).await? else {
                    panic!("no session was opened");
                };
                let lease_ms = LEASE.as_millis() as u32;
                Ok(MetaReply::Session { session, lease_ms })
            }
            MetaBody::RenewSession(renewal) => self.renew_session(renewal).await,
            MetaBody::CloseSession(session) => {
                let lost = false;
                self.propose(seen, Action::EndSession { session, lost })
                    .await?;
                Ok(MetaReply::Renewed)
            }
            MetaBody::Map { since, from } => {
                let map = map_state::load(&*self.read().await?)?;
                Ok(MetaReply::Map(map.update_since(since, from)))
            }
            MetaBody::MapDiff(query) => {
                let view = self.read().await?;
                let diff = journal::answer(&*view, &map_state::load(&*view)?, &query)?;
                Ok(MetaReply::MapDiff(Box::new(diff)))
            }
            MetaBody::Suspect(_) => Ok(MetaReply::Noted),
            other => panic!("the simulation does not serve {other:?}"),
        }
    }

    async fn admit_grant(&self, pool: PoolId) -> Result<()> {
        let map = map_state::load(&*self.view())?;
        let is_ready = copies::may_grant(&*self.view(), self.shard(), map.pool(pool)?)?;
        if !is_ready && self.shard() != ShardId::FIRST {
            plane::call::<()>(self, ShardId::FIRST, plane::Request::UsePool(pool)).await?;
            self.copier.catch_up(self).await?;
        }
        Ok(())
    }

    async fn renew_session(&self, renewal: Renewal) -> Result<MetaReply> {
        let session = renewal.session;
        let record = session::find(&*self.read().await?, session)?;
        if record.is_none() {
            let text = format!("session {session} has ended");
            return Err(Error::new(Code::SessionLost, text));
        }
        self.renew(session);
        if !renewal.marks.is_empty() {
            let mark = Action::Mark {
                session,
                marks: renewal.marks,
                open_chunks: renewal.open_chunks,
            };
            self.propose(Version::default(), mark).await?;
        }
        Ok(MetaReply::Renewed)
    }
}
