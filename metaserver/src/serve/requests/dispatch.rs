//! Decodes one request, dispatches it and encodes the reply.

use super::caller::Peer;
use super::publishing::Mutation;
use super::{locks, overload};
use crate::serve::{Service, lookup};
use crate::state::command::{Action, Reply};
use crate::state::keys::SystemKey;
use crate::state::ops::grant_range;
use crate::state::read;
use bytes::Bytes;
use quarry_common::identity::Role;
use quarry_common::ids::{ChunkId, PoolId, Version};
use quarry_common::limits::{CAPABILITY_LIFE, MUTATION_LEN_MAX};
use quarry_common::token::{Access, Capability};
use quarry_common::trace::{self, Phase};
use quarry_common::wire::Revision;
use quarry_common::wire::meta::dashboard::DashboardOp;
use quarry_common::wire::meta::recovery::RecoveryOp;
use quarry_common::wire::meta::{
    AdminOp, MetaAnswer, MetaBody, MetaReply, MetaRequest, Op, OpReply, RangeGrant, Shown, Watched,
    shown_by_op,
};
use quarry_common::{Code, Error, Result, codec};
use std::sync::Arc;
use std::time::Instant;

impl Service {
    /// Answers one request of a peer, within a [`trace::scope`].
    pub(super) async fn handle(self: &Arc<Self>, peer: &Peer, bytes: Bytes) -> Bytes {
        // For whatever shows nothing that is kept.
        let mut watched = peer.watch().map(|_| Watched::default());
        let decode = || {
            let request = codec::decode::<MetaRequest>("a request", &bytes);
            request.inspect(|request| trace::describe_meta(&request.body))
        };
        let request = decode();
        let is_for_other = request
            .as_ref()
            .is_ok_and(|request| request.shard != self.shard());
        let result = match request {
            Ok(MetaRequest {
                body: MetaBody::Mutate { .. },
                ..
            }) if bytes.len() > MUTATION_LEN_MAX => {
                let text = format!(
                    "a request of {} bytes exceeds the limit of {MUTATION_LEN_MAX} bytes for a mutation",
                    bytes.len()
                );
                Err(Error::new(Code::TooBig, text))
            }
            Ok(request) => self.answer(peer, request, bytes.len(), &mut watched).await,
            Err(error) => Err(error),
        };
        // The version may be older than the reply's: it is read before the reply is sent, after it was made.
        let (version, mut result) = match lookup::number(&*self.kv, SystemKey::LastVersion) {
            // The client must not take it for a version of the shard that it asked.
            Ok(_) if is_for_other => (Version::default(), result),
            Ok(version) => (Version(version), result),
            Err(error) => (Version::default(), Err(error)),
        };
        match &mut result {
            Ok(reply) if peer.connection.revision() == Revision::V1 => reply.hide_erasure_coding(),
            Ok(_) => {}
            Err(error) => trace::fail(error.code),
        }
        let answer = MetaAnswer {
            version,
            epoch: self.map().epoch,
            result,
            watched,
        };
        let encoded = answer.encode(peer.connection.revision());
        self.requests.record(&trace::finish(&peer.connection));
        encoded.into()
    }

    async fn answer(
        self: &Arc<Self>,
        peer: &Peer,
        request: MetaRequest,
        len: usize,
        watched: &mut Option<Watched>,
    ) -> Result<MetaReply> {
        self.check_addressed(request.shard, &request.body)?;
        if peer.name.role == Role::Join
            && !matches!(request.body, MetaBody::Admin(AdminOp::Join(_)))
        {
            return Err(Error::new(
                Code::WrongRole,
                "a join token can only enrol a server",
            ));
        }
        // The requests that followers serve too.
        if !matches!(
            request.body,
            MetaBody::Admin(
                AdminOp::Members
                    | AdminOp::Recovery(RecoveryOp::Supersede(_))
                    | AdminOp::Dashboard(DashboardOp::Link)
            )
        ) {
            self.check_leading()?;
            self.check_follows(peer, &request.body)?;
            if self.lacks_user(peer)? {
                Box::pin(self.catch_up()).await?;
            }
            peer.count_request();
        }
        // The first request of a client and of a dataserver.
        if matches!(request.body, MetaBody::Map { .. } | MetaBody::Register(_)) && self.is_first() {
            self.note_certificate(peer)?;
        }
        match request.body {
            MetaBody::Read(read) => {
                let credentials = (request.act_as, request.opened.as_slice());
                let reply = self.answer_read(peer, credentials, &read, watched).await;
                reply.map(MetaReply::Read)
            }
            MetaBody::Mutate {
                session,
                number,
                answered_below,
                op,
            } => {
                let caller = self.caller(peer, request.act_as, &request.opened)?;
                self.check_session(peer, session)?;
                self.check_plan(&op)?;
                self.note_holder(peer, session, &op);
                let is_first_grant = match op {
                    Op::GrantRange { pool, .. } => {
                        self.check_replicated(pool)?;
                        Box::pin(self.admit_grant(pool)).await?
                    }
                    _ => false,
                };
                let locked = locks::changes(session, &op);
                let mutation = Mutation {
                    share: (peer.client, overload::cost(len, op.change_count())),
                    seen: self.seen(request.seen)?,
                    session,
                    number,
                    answered_below,
                    caller,
                    op,
                };
                let reply = self.mutate_and_invalidate(peer, mutation, watched).await;
                if is_first_grant {
                    // It puts the pool in use.
                    self.load_map()?;
                }
                let reply = reply?;
                self.handle_locks(peer, locked)?;
                match reply {
                    Reply::Op(reply) => Ok(MetaReply::Done(self.complete(peer, reply)?)),
                    other => Err(Error::bug(format!(
                        "unexpected reply to a mutation: {other:?}"
                    ))),
                }
            }
            // Boxed, because every request allocates and moves a future that is as large as its largest branch.
            _ => Box::pin(self.answer_other(peer, request, len)).await,
        }
    }

    /// Answers an admitted request that is neither a read nor a mutation.
    async fn answer_other(
        self: &Arc<Self>,
        peer: &Peer,
        request: MetaRequest,
        len: usize,
    ) -> Result<MetaReply> {
        match request.body {
            MetaBody::Read(_) | MetaBody::Mutate { .. } => Err(Error::bug(
                "a read or mutation reached the dispatcher for other requests",
            )),
            MetaBody::AwaitRecall(poll) => self.await_recall(peer, poll).await,
            MetaBody::Shard(call) => self.handle_call(peer, &call).await.map(MetaReply::Shard),
            MetaBody::OpenSession => self.open_session(peer).await,
            MetaBody::RenewSession(renewal) => self.renew_session(peer, renewal).await,
            MetaBody::WaitForLock(wait) => self.wait_for_lock(peer, wait).await,
            MetaBody::CloseSession(session) => self.close_session(peer, session).await,
            MetaBody::Map { since, from } => {
                self.consensus.read_barrier().await?;
                Ok(MetaReply::Map(self.map().update_since(since, from)))
            }
            MetaBody::Admin(op) => self.admin(peer, op).await.map(MetaReply::Admin),
            MetaBody::Introduce { address, process } => {
                self.introduce(peer, address, process).await
            }
            MetaBody::Register(registration) => self.register(peer, registration).await,
            MetaBody::Heartbeat(heartbeat) => self.heartbeat(peer, heartbeat).await,
            MetaBody::Due { disk, from } => self.due(peer, disk, from).await,
            MetaBody::Gone { disk, chunks } => self.note_gone(peer, disk, chunks).await,
            MetaBody::Has { disk, chunks } => self.handle_has(peer, disk, chunks).await,
            MetaBody::Goodbye => self.goodbye(peer),
            MetaBody::Suspect(server) => self.suspect(peer, server),
            MetaBody::ReportComplete(reports) => self.report_complete(peer, reports).await,
            MetaBody::Accessed(read) => {
                let caller = self.caller(peer, request.act_as, &request.opened)?;
                let cost = overload::cost(len, read.len());
                let _admitted = self.queues.mutation(peer.client, cost).await?;
                let note = Action::NoteRead { caller, read };
                match self.propose(Version::default(), note).await? {
                    Reply::Read(changed) => {
                        let (by, now) = (peer.watch(), Instant::now());
                        self.invalidations.table().handle_read(by, &changed, now);
                        Ok(MetaReply::Noted)
                    }
                    other => Err(Error::bug(format!(
                        "unexpected reply to `NoteRead`: {other:?}"
                    ))),
                }
            }
            MetaBody::GroupChunks { pool, pg, from } => {
                let (chunks, next) = self.group_chunks(peer, pool, pg, from).await?;
                let chunks = chunks.iter().map(|chunk| chunk.committed()).collect();
                Ok(MetaReply::GroupChunks { chunks, next })
            }
            MetaBody::GroupCodedChunks { pool, pg, from } => {
                let (chunks, next) = self.group_chunks(peer, pool, pg, from).await?;
                Ok(MetaReply::GroupCodedChunks { chunks, next })
            }
        }
    }

    /// Changes something, and returns when all who had it cached were told, or their watches have ended: whoever hears of the
    /// change from who made it sees it, wherever it is.
    async fn mutate_and_invalidate(
        self: &Arc<Self>,
        peer: &Peer,
        mutation: Mutation,
        watched: &mut Option<Watched>,
    ) -> Result<Reply> {
        let (request, watch) = ((mutation.session, mutation.number), peer.watch());
        let op = watch.map(|_| mutation.op.clone());
        self.invalidations.table().begin(watch, request);
        let reply = match self.check_lock(request, &mutation.op).await {
            Ok(()) => self.mutate_anywhere(peer, mutation).await,
            Err(refused) => Err(refused),
        };
        let told = self.invalidations.table().told(request);
        if let Some(mut told) = told {
            let _timer = trace::phase(Phase::Invalidate);
            while told.changed().await.is_ok() {}
        }
        let (mut shown, mut after) = (Vec::new(), Vec::new());
        if let (Some(op), Ok(Reply::Op(reply))) = (&op, &reply) {
            shown = shown_by_op(op, reply);
            // Of a state after the change: what others have changed since the answer says.
            let changed = self.invalidations.table().changed_here(request);
            match read::attrs(&*self.kv.view(), &changed) {
                Ok(attrs) => after = attrs,
                // They are asked for then, and the state will not be served for long.
                Err(error) => tracing::warn!(%error, "cannot read the changed inodes"),
            }
            // Who has removed something does not want to hear of its end.
            after.retain(|attr| attr.links > 0);
        }
        shown.extend(
            after
                .iter()
                .map(|attr| Shown::Inode(attr.inode, Some(attr))),
        );
        let known = self.invalidations.table().finish(request, &shown);
        let known = known.map(|known| Watched { after, ..known });
        // What was refused has changed nothing, whenever that was.
        let is_refused = reply
            .as_ref()
            .is_err_and(|error| error.code != Code::UnknownOutcome);
        if !is_refused || known.is_some() {
            *watched = known;
        }
        reply
    }

    /// The version that a client claims to have seen, capped at this shard's newest. A client sends each shard only that
    /// shard's versions, so a greater one is false, and would move the time of all later changes ahead.
    fn seen(&self, claimed: Version) -> Result<Version> {
        let last = lookup::number(&*self.kv, SystemKey::LastVersion)?;
        Ok(claimed.min(Version(last)))
    }

    /// Adds what the state machine leaves out of replies: the right to write a range, or what was made.
    fn complete(&self, peer: &Peer, reply: OpReply) -> Result<OpReply> {
        Ok(match reply {
            OpReply::Range(RangeGrant { range, .. }) => {
                let key = self.capability_key()?;
                let last = ChunkId(range.first.0 + u64::from(range.count.max(1)) - 1);
                let chunks = range.first..=last;
                let capability = Capability::issue(
                    &key,
                    &peer.certificate,
                    Access::Write,
                    range.pool,
                    chunks,
                    self.capability_expiry(),
                );
                OpReply::Range(RangeGrant { range, capability })
            }
            OpReply::List(replies) => {
                let replies = replies.into_iter().map(|reply| self.complete(peer, reply));
                OpReply::List(replies.collect::<Result<_>>()?)
            }
            OpReply::Delegation(reply) => OpReply::Delegation(self.sign_openings(peer, reply)),
            OpReply::Made { attr, opening } => OpReply::Made {
                attr,
                opening: self.sign(peer, opening),
            },
            other => other,
        })
    }

    /// Whether a pool can be written, and whether this is the first time. Before a pool is in use its members are placed
    /// anew with every dataserver that comes; afterwards they stay. So the first chunk waits until all that are expected
    /// have come.
    pub(in crate::serve) fn check_grant(&self, id: PoolId) -> Result<bool> {
        let map = self.map();
        let pool = map.pool(id)?;
        if pool.in_use {
            let least = pool.redundancy.min_members();
            let rows = map.rows.get(&id).map_or(&[][..], Vec::as_slice);
            return match rows.iter().any(|row| row.present() < least) {
                true => Err(grant_range::too_few(&map.topology, pool)),
                false => Ok(false),
            };
        }
        let removed = crate::state::map_state::retirement::removed_servers(&*self.kv)?;
        let here = map.topology.servers.len() + removed.len();
        if here >= self.settings.dataservers_wanted {
            return Ok(true);
        }
        let text = format!(
            "only {here} of {} dataservers have registered: start the others before writing the first file",
            self.settings.dataservers_wanted
        );
        Err(Error::new(Code::TooFewDisks, text))
    }

    /// The expiry time of a capability that is issued now.
    pub(in crate::serve) fn capability_expiry(&self) -> u64 {
        self.clock.latest().seconds() + CAPABILITY_LIFE.as_secs()
    }
}
