//! Recalls delegations for the reads, snapshots and mutations that wait for them, and serves the holders' polls.

use super::caller::Peer;
use super::holders::Contact;
use crate::serve::ShardService;
use crate::session::InvalidationStreamId;
use quarry_common::fair_queue::ClientId;
use quarry_common::ids::{InodeId, RequestNumber, SessionId};
use quarry_common::trace::{self, Phase};
use quarry_common::version::Feature;
use quarry_common::wire::meta::delegation::{
    DelegationReply, RECALL_POLL_WAIT, RECALL_READ_WAIT, RecallPoll,
};
use quarry_common::wire::meta::{Caller, MetaReply, Op, Read, View};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::dispatch::delegation::adoption;
use quarry_metaserver_state::engine::callers;
use quarry_metaserver_state::engine::tracked::Tracked;
use quarry_metaserver_store::KvRead;
use std::time::{Duration, Instant};

/// How long one attempt of a mutation waits for recalls. A client's attempt lasts five seconds.
pub(super) const MUTATION_WAIT: Duration = Duration::from_secs(2);

impl ShardService {
    /// Answers a read with `answer`, which gets one view of the state. If the read enters other clients' delegated
    /// trees, the leader recalls them and calls `answer` again once they are returned. Returns the last result and, for
    /// a client with an invalidation stream, the change counter from before that view.
    ///
    /// # Errors
    /// `Overloaded` while a holder has not returned a delegation.
    pub(super) async fn read_recalling<T>(
        &self,
        peer: &Peer,
        share: ClientId,
        watch: Option<InvalidationStreamId>,
        read: &Read,
        answer: impl Fn(&dyn KvRead) -> T,
    ) -> Result<(u64, T)> {
        let recalls = &self.invalidations.recalls;
        let mut until = None;
        loop {
            let thread = self.handlers.queues.scan(share, read).await?;
            let (point, result, mut entered) = {
                let point = watch.map_or(0, |_| self.invalidations.table().point());
                // The view may predate the end of a delegation, or show one that was just granted.
                let before = recalls.written();
                let mut view = Tracked::new(self.kv.view());
                if read.view() == View::Live {
                    for table in [before, recalls.applied()].into_iter().flatten() {
                        view.track(table);
                    }
                }
                let result = answer(&view);
                (point, result, view.finish())
            };
            drop(thread);
            if let Some(own) = peer.holder() {
                entered.retain(|root| recalls.holder(*root) != Some(own));
            }
            if entered.is_empty() {
                return Ok((point, result));
            }
            let until = *until.get_or_insert_with(|| Instant::now() + RECALL_READ_WAIT);
            self.await_return(&entered, until).await?;
        }
    }

    /// Recalls the delegations below a directory, for a request that covers the whole tree without reading it.
    ///
    /// # Errors
    /// Same as [`ShardService::await_return`].
    pub(in crate::serve) async fn recall_below(&self, dir: InodeId) -> Result<()> {
        let Some(table) = self.invalidations.recalls.written() else {
            return Ok(());
        };
        let roots: Vec<InodeId> = table.below(dir).collect();
        self.await_return(&roots, Instant::now() + RECALL_READ_WAIT)
            .await
    }

    /// Recalls delegations, and waits for their return.
    ///
    /// # Errors
    /// `Overloaded` at `until`, after which the client sends its request again.
    async fn await_return(&self, roots: &[InodeId], until: Instant) -> Result<()> {
        let _timer = trace::phase(Phase::Recall);
        if self.invalidations.recalls.recall_all(roots, until).await && Instant::now() < until {
            return Ok(());
        }
        Err(self.recall_pending(roots)?)
    }

    /// Why a directory should not be adopted, if there is a reason. This evicts it from other clients' caches. A client that
    /// has one of its files open fetches that again before it acknowledges, and so shows that the directory is in use.
    pub(super) async fn admit_adoption(
        &self,
        request: (SessionId, RequestNumber),
        caller: &Caller,
        dir: InodeId,
    ) -> Result<Option<Error>> {
        self.require(Feature::Adoption, "write-back in a directory that exists")?;
        if let Some(error) = adoption::objection(&*self.kv.view(), caller, dir)? {
            return Ok(Some(error));
        }
        let table = || self.invalidations.table();
        let is_used = table().is_cached_by_old_client(request, dir);
        let is_used = is_used || {
            let files = self.evict_elsewhere(request, dir).await?;
            table().is_cached_elsewhere(request, dir, &files)
        };
        Ok(is_used.then(|| adoption::declined(dir, "another client is using it")))
    }

    /// Waits until no other client has a directory cached. Returns its files.
    pub(super) async fn evict_elsewhere(
        &self,
        request: (SessionId, RequestNumber),
        dir: InodeId,
    ) -> Result<Vec<InodeId>> {
        let files = adoption::files_in(&*self.kv.view(), dir)?;
        let mut acked =
            (self.invalidations.table()).evict_elsewhere(request, (dir, &files), Instant::now());
        let _timer = trace::phase(Phase::Invalidate);
        while acked.changed().await.is_ok() {}
        Ok(files)
    }

    /// Why a request has not been answered yet. Clients of every release resend it.
    pub(super) fn recall_pending(&self, roots: &[InodeId]) -> Result<Error> {
        let recalls = &self.invalidations.recalls;
        let mut held = roots.iter().map(|root| (root, recalls.holder(*root)));
        let text = match held.find(|(_, holder)| holder.is_some()) {
            Some((_, Some(session))) => {
                let machine = self.machine_of(session)?;
                format!(
                    "a write-back mount on {machine} has not committed its changes in that directory or \
                     quota yet: try again when that mount responds or its session has expired"
                )
            }
            _ => "a write-back mount had uncommitted changes there: try again".to_owned(),
        };
        Ok(Error::new(Code::Overloaded, text))
    }

    /// Marks the connection of a session that uses delegations, so that its reads do not recall them.
    pub(super) fn note_holder(&self, peer: &Peer, session: SessionId, op: &Op) {
        if let Op::Delegation(_) = op {
            self.handle_holder(peer, session);
        }
    }

    fn handle_holder(&self, peer: &Peer, session: SessionId) {
        peer.set_holder(session);
        self.note_contact(peer, session, Contact::Holding);
    }

    /// Waits until one of a session's delegations is recalled.
    pub(super) async fn await_recall(&self, peer: &Peer, poll: RecallPoll) -> Result<MetaReply> {
        let RecallPoll { session, returning } = poll;
        self.check_session(peer, session)?;
        self.handle_holder(peer, session);
        if !self.leases().is_of(session, peer.certificate) {
            // A former leader has forgotten all leases.
            self.consensus.read_barrier().await?;
            if callers::find(&*self.kv, session)?.is_none() {
                let text = format!("session {session} has ended, and its delegations with it");
                return Err(Error::new(Code::SessionLost, text));
            }
        }
        let until = Instant::now() + RECALL_POLL_WAIT;
        let recalls = &self.invalidations.recalls;
        let recalled = recalls.poll(session, &returning, until).await;
        Ok(MetaReply::Recalled(recalled))
    }

    /// Signs the open-file tokens in a reply.
    pub(super) fn sign_openings(&self, peer: &Peer, reply: DelegationReply) -> DelegationReply {
        let DelegationReply::Applied { openings } = reply else {
            return reply;
        };
        let signed = openings.into_iter().map(|token| self.sign(peer, token));
        let openings = signed.collect();
        DelegationReply::Applied { openings }
    }
}
