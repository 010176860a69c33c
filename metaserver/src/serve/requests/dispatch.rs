//! Decodes one request, dispatches it and encodes the reply.

use super::caller::Peer;
use super::publishing::Mutation;
use super::{auditing, locks, overload};
use crate::serve::{ShardService, lookup};
use crate::session::LockRequest;
use bytes::Bytes;
use quarry_common::identity::Role;
use quarry_common::ids::Version;
use quarry_common::limits::MUTATION_LEN_MAX;
use quarry_common::wire::Revision;
use quarry_common::wire::meta::dashboard::DashboardOp;
use quarry_common::wire::meta::recovery::RecoveryOp;
use quarry_common::wire::meta::{
    AdminOp, MetaAnswer, MetaBody, MetaReply, MetaRequest, Op, Watched,
};
use quarry_common::{Code, Error, Result, codec, trace};
use quarry_metaserver_state::format::keys::SystemKey;
use quarry_metaserver_state::format::reply::Reply;
use quarry_metaserver_state::machine::command::Action;
use std::sync::Arc;
use std::time::Instant;

impl ShardService {
    /// Answers one request of a peer, within a [`trace::scope`].
    pub(super) async fn handle(self: &Arc<Self>, peer: &Peer, bytes: Bytes) -> Bytes {
        // The default for replies that contain nothing cacheable.
        let mut watched = peer.watch().map(|_| Watched::default());
        let decode = || {
            let request = codec::decode::<MetaRequest>("a request", &bytes);
            request.inspect(|request| trace::describe_meta(&request.body))
        };
        let request = decode();
        let counted_from = self.handlers.activity.is_counting().then(Instant::now);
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
        if let Some(error) = auditing::refusal(&result)
            && let Ok(request) = decode()
        {
            Box::pin(self.audit_refusal(peer, request, error)).await;
        }
        if let Some(began) = counted_from
            && let Ok(request) = decode()
        {
            self.count_activity(peer, request, result.as_ref().ok(), began);
        }
        // The version is read after the reply was built, so it may differ from that of the state that the reply shows.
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
        self.request_metrics
            .record(&trace::finish(&peer.connection));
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
                "a join token can only enrol a server or a machine",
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
            if let Err(redirect) = self.check_leading() {
                if let (MetaBody::Heartbeat(_), Some(cluster)) = (&request.body, self.cluster()) {
                    cluster.handle_redirected(peer.dataserver()?);
                }
                return Err(redirect);
            }
            self.check_follows(peer, &request.body)?;
            if self.lacks_user(peer)? {
                Box::pin(self.catch_up()).await?;
            }
            self.check_machine(peer, &request.body)?;
            peer.count_request();
        }
        // The first request of a client and of a dataserver.
        if matches!(
            request.body,
            MetaBody::Map { .. } | MetaBody::MapDiff(_) | MetaBody::Register(_)
        ) && let Some(cluster) = self.cluster()
        {
            cluster.note_certificate(peer)?;
        }
        match request.body {
            MetaBody::Read(read) => {
                self.note_reader(peer.connection.revision());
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
                let wanted = match op {
                    Op::Lock { inode, lock, .. } => Some(LockRequest {
                        session,
                        inode,
                        lock,
                    }),
                    _ => None,
                };
                let wanted = wanted.map(|wanted| (caller.clone(), wanted));
                let mutation = Mutation {
                    share: (
                        peer.client.of_user(caller.uid),
                        overload::cost(len, op.change_count()),
                    ),
                    seen: self.seen(request.seen)?,
                    session,
                    number,
                    answered_below,
                    caller,
                    op,
                };
                let reply = self.mutate_and_invalidate(peer, mutation, watched).await;
                if is_first_grant {
                    // The first grant marks the pool as in use, which changes the map.
                    self.load_map()?;
                }
                let reply = reply.map_err(|error| self.name_holder(peer, wanted, error))?;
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
        let cluster = || self.require_cluster();
        match request.body {
            MetaBody::Read(_) | MetaBody::Mutate { .. } => Err(Error::bug(
                "a read or mutation reached the dispatcher for other requests",
            )),
            MetaBody::AwaitRecall(poll) => self.await_recall(peer, poll).await,
            MetaBody::Shard(call) => self.handle_call(peer, &call).await.map(MetaReply::Shard),
            MetaBody::Release(step) => self.release_registrations(peer, &step),
            MetaBody::OpenSession => self.open_session(peer).await,
            MetaBody::AwaitContention(poll) => self.await_contention(peer, poll).await,
            MetaBody::InheritSession { from, to } => self.inherit_session(peer, from, to).await,
            MetaBody::RenewSession(renewal) => self.renew_session(peer, renewal).await,
            MetaBody::WaitForLock(wait) => self.wait_for_lock(peer, wait).await,
            MetaBody::CloseSession(session) => self.close_session(peer, session).await,
            MetaBody::Map { since, from } => {
                self.consensus.read_barrier().await?;
                self.map_update(peer, since, from).await.map(MetaReply::Map)
            }
            MetaBody::MapDiff(query) => {
                self.consensus.read_barrier().await?;
                self.map_diff(peer, &query).await.map(MetaReply::MapDiff)
            }
            MetaBody::Admin(op) => {
                let event = self.audit_admin(peer, &op).await;
                let reply = self.admin(peer, request.act_as, op).await;
                if let (Some(event), Err(error)) = (event, &reply) {
                    self.audit_admin_failure(event, error).await;
                }
                reply.map(MetaReply::Admin)
            }
            MetaBody::Introduce { address, process } => {
                cluster()?.introduce(peer, address, process).await
            }
            MetaBody::Register(registration) => cluster()?.register(peer, registration).await,
            MetaBody::Heartbeat(heartbeat) => cluster()?.heartbeat(peer, heartbeat).await,
            MetaBody::Due { disk, from } => cluster()?.due(peer, disk, from).await,
            MetaBody::Gone { disk, chunks } => cluster()?.note_gone(peer, disk, chunks).await,
            MetaBody::Has { disk, chunks } => cluster()?.handle_has(peer, disk, chunks).await,
            MetaBody::Unconfirmed { disk, chunks } => {
                cluster()?.handle_unconfirmed(peer, disk, chunks).await
            }
            MetaBody::Poll(reports) => cluster()?.answer_poll(peer, reports).await,
            MetaBody::Goodbye => cluster()?.goodbye(peer),
            MetaBody::Suspect(server) => cluster()?.suspect(peer, server),
            MetaBody::ReportComplete(reports) => cluster()?.report_complete(peer, reports).await,
            MetaBody::Accessed(read) => {
                let caller = self.caller(peer, request.act_as, &request.opened)?;
                let cost = overload::cost(len, read.len());
                let share = peer.client.of_user(caller.uid);
                let _admitted = self.handlers.queues.mutation(share, cost).await?;
                let note = Action::NoteRead { caller, read };
                match self.propose(Version::default(), note).await? {
                    Reply::Read(changed) => {
                        let by = peer.watch();
                        let now = Instant::now();
                        self.invalidations.table().handle_read(by, &changed, now);
                        Ok(MetaReply::Noted)
                    }
                    other => Err(Error::bug(format!(
                        "unexpected reply to `NoteRead`: {other:?}"
                    ))),
                }
            }
            MetaBody::GroupChunks { pool, pg, from } => {
                let (chunks, next) = cluster()?.group_chunks(peer, pool, pg, from).await?;
                let chunks = chunks.iter().map(|chunk| chunk.committed()).collect();
                Ok(MetaReply::GroupChunks { chunks, next })
            }
            MetaBody::GroupCodedChunks { pool, pg, from } => {
                let (chunks, next) = cluster()?.group_chunks(peer, pool, pg, from).await?;
                Ok(MetaReply::GroupCodedChunks { chunks, next })
            }
        }
    }
}
