//! Confirms outdated receipts before a commit. If a receipt was signed by former members of its placement group, the
//! leader has the current members confirm the chunk before it proposes the command. [`receipts`] makes the final
//! decision when the command is applied.

use super::delegations::MUTATION_WAIT;
use crate::serve::ShardService;
use quarry_common::fair_queue::ClientId;
use quarry_common::identity::PeerName;
use quarry_common::ids::{DiskId, RequestNumber, SessionId, Version};
use quarry_common::map::ClusterMap;
use quarry_common::net::Peer;
use quarry_common::token::receipt::Durable;
use quarry_common::token::{MemberMac, Receipt};
use quarry_common::trace::{self, Phase};
use quarry_common::wire::data::{DataReply, DataRequest};
use quarry_common::wire::meta::delegation::DelegationOp;
use quarry_common::wire::meta::{Caller, Op};
use quarry_common::{Code, Error, Result, codec};
use quarry_metaserver_state::contents::receipts;
use quarry_metaserver_state::format::reply::Reply;
use quarry_metaserver_state::machine::command::Action;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// How long members have to confirm chunks, which they may need to fetch first. Unfinished fetches continue, and the
/// client, whose attempts last five seconds, retries.
const CONFIRM_WITHIN: Duration = Duration::from_secs(4);

/// The limit on concurrent confirmations per request: half of a dataserver's limit on concurrent copies.
const CONFIRMS_AT_ONCE: usize = 16;

/// The members can change during a confirmation. The leader makes this many attempts before it asks the client to
/// retry.
const ATTEMPTS: u32 = 4;

/// The pause between attempts, which lets the membership change be applied.
const PAUSE: Duration = Duration::from_millis(20);

/// A client's mutation, as it is proposed.
#[derive(Clone)]
pub(in crate::serve) struct Mutation {
    pub seen: Version,
    pub session: SessionId,
    pub number: RequestNumber,
    pub answered_below: RequestNumber,
    pub caller: Caller,
    pub op: Op,
    /// The client whose share of the mutation queue it uses, and the number of slots.
    pub share: (ClientId, usize),
}

impl ShardService {
    /// Proposes a change, and proposes it again once the delegations in its way have been returned.
    ///
    /// # Errors
    /// Those of [`ShardService::confirm_and_propose`]; `Overloaded` while a holder has not returned a delegation.
    pub(in crate::serve) async fn propose_after_recalls(
        self: &Arc<Self>,
        mut mutation: Mutation,
    ) -> Result<Reply> {
        let recalls = &self.invalidations.recalls;
        if let Some(dir) = mutation.op.snapshot_dir() {
            self.recall_below(dir).await?;
        }
        let mut until = None;
        loop {
            // Most changes need no copy. If one of them is blocked after all, the client resends it.
            let may_be_blocked = !matches!(mutation.op, Op::Delegation(DelegationOp::Batch(_)))
                && recalls.applied().is_some();
            let copy = may_be_blocked.then(|| mutation.clone());
            let roots = match self.confirm_and_propose(mutation).await? {
                Reply::Recall(roots) => roots,
                reply => return Ok(reply),
            };
            let until = *until.get_or_insert_with(|| Instant::now() + MUTATION_WAIT);
            let _timer = trace::phase(Phase::Recall);
            let are_back = recalls.recall_all(&roots, until).await;
            match copy.filter(|_| are_back && Instant::now() < until) {
                Some(copy) => mutation = copy,
                None => return Err(self.recall_pending(&roots)?),
            }
        }
    }

    /// Proposes a mutation. If former members signed any of its receipts, the current members confirm those chunks
    /// first.
    ///
    /// # Errors
    /// Those of the operation. `NotYet` if current members have not confirmed: the client must send a new request
    /// later.
    async fn confirm_and_propose(self: &Arc<Self>, mutation: Mutation) -> Result<Reply> {
        let (client, cost) = mutation.share;
        let refusal = match &mutation.op {
            Op::Delegation(DelegationOp::Adopt { dir, .. }) => {
                let request = (mutation.session, mutation.number);
                Box::pin(self.admit_adoption(request, &mutation.caller, *dir)).await?
            }
            op => self.admit_staged(op)?,
        };
        if refusal.is_some() || mutation.op.receipts().next().is_none() {
            let _permit = self.handlers.queues.mutation(client, cost).await?;
            return self
                .propose(mutation.seen, mutation.action(refusal.map(Err)))
                .await;
        }
        if !self.is_first() && self.lacks_records_for(&mutation.op)? {
            Box::pin(self.catch_up()).await?;
        }
        let mut attempt = 1;
        loop {
            let map = self.map();
            let old = old_receipts(&mutation.op, &map);
            let confirmed =
                if old.is_empty() { None } else { Some(self.confirm_in_time(&map, old).await) };
            let action = mutation.clone().action(confirmed);
            // Take the slots only after the confirmation, which may wait for dataservers.
            let permit = self.handlers.queues.mutation(client, cost).await?;
            let reply = self.propose(mutation.seen, action).await;
            drop(permit);
            match reply {
                // The members changed once more.
                Err(error) if error.code == Code::OldReceipt && attempt < ATTEMPTS => {
                    attempt += 1;
                    tokio::time::sleep(PAUSE).await;
                    self.load_map()?;
                }
                Err(error) if error.code == Code::OldReceipt => {
                    return Err(Error::new(Code::Overloaded, error.text));
                }
                other => return other,
            }
        }
    }

    /// Collects the current members' receipts, with a timeout.
    ///
    /// # Errors
    /// `BadReceipt` if confirmation can never succeed, otherwise `NotYet`. Both are stored in the reply cache. A
    /// session's window of unanswered requests is bounded, so a request that stayed open throughout a dataserver outage
    /// would block all later ones.
    async fn confirm_in_time(
        self: &Arc<Self>,
        map: &Arc<ClusterMap>,
        old: Vec<Receipt>,
    ) -> Result<Vec<Receipt>> {
        let _timer = trace::phase(Phase::Confirm);
        match tokio::time::timeout(CONFIRM_WITHIN, self.confirm(map, old)).await {
            Ok(Err(error)) if error.code != Code::BadReceipt => {
                Err(Error::new(Code::NotYet, error.text))
            }
            Ok(known) => known,
            Err(_) => {
                let text = "the chunks' placement groups have new members, which are still fetching the \
                     chunks to confirm them: try again";
                Err(Error::new(Code::NotYet, text))
            }
        }
    }

    /// Returns a new receipt for each chunk, signed by the current members.
    ///
    /// # Errors
    /// `BadReceipt` if a retry cannot help: dataservers did not issue the old receipt, or a member cannot fetch the
    /// chunk from any replica. All other errors are transient.
    async fn confirm(
        self: &Arc<Self>,
        map: &Arc<ClusterMap>,
        old: Vec<Receipt>,
    ) -> Result<Vec<Receipt>> {
        let mut asked = Vec::new();
        let mut confirmed = Vec::with_capacity(old.len());
        for receipt in old {
            let (pg, row) = map.locate(receipt.pool, receipt.chunk)?;
            self.check_own_signatures(map, &receipt)?;
            tracing::debug!(pool = %receipt.pool, %pg, chunk = %receipt.chunk, "a receipt was signed by former members");
            let durable = Durable {
                epoch: row.epoch,
                ..receipt.durable()
            };
            asked.extend(row.chain().map(|disk| (confirmed.len(), disk, durable)));
            confirmed.push(durable.receipt(Vec::new()));
        }
        let mut in_flight = JoinSet::new();
        let mut failed = None;
        let mut rest = asked.into_iter();
        loop {
            while in_flight.len() < CONFIRMS_AT_ONCE
                && let Some((at, disk, durable)) = rest.next()
            {
                let service = Arc::clone(self);
                let map = Arc::clone(map);
                in_flight.spawn(async move {
                    let signature = service.ask_member(&map, disk, durable).await;
                    (at, disk, signature)
                });
            }
            match in_flight.join_next().await {
                None => break,
                Some(Ok((at, _, Ok(signature)))) => confirmed[at].macs.push(signature),
                // Let the other members continue, so that a retry need not fetch their chunks again.
                Some(Ok((at, disk, Err(error)))) => {
                    let error = refused(&confirmed[at], disk, error);
                    if error.code == Code::BadReceipt || failed.is_none() {
                        failed = Some(error);
                    }
                }
                Some(Err(error)) => return Err(Error::bug(format!("a task failed: {error}"))),
            }
        }
        failed.map_or(Ok(confirmed), Err)
    }

    /// Obtains and verifies a member's signature that it stores a chunk. The member fetches the chunk if necessary.
    pub(in crate::serve) async fn ask_member(
        &self,
        map: &ClusterMap,
        disk: DiskId,
        durable: Durable,
    ) -> Result<MemberMac> {
        let request = |_: &Peer| {
            Ok(DataRequest::Confirm {
                disk,
                pool: durable.pool,
                chunk: durable.chunk,
                epoch: durable.epoch,
                len: durable.len,
                crc: durable.crc,
            })
        };
        let reply = self.ask_disk(map, disk, request, CONFIRM_WITHIN).await?;
        let DataReply::Written { macs } = reply else {
            return Err(Error::malformed("a dataserver sent an unexpected reply"));
        };
        let signature = macs.into_iter().find(|signature| signature.disk == disk);
        let signature = signature.ok_or_else(|| {
            Error::malformed("the reply lacks the signature of the requested disk")
        })?;
        self.check_signature(map, disk, durable, &signature)?;
        Ok(signature)
    }

    /// Sends a request to a disk's dataserver, and reports the server as a suspect if it is unreachable.
    pub(in crate::serve) async fn ask_disk(
        &self,
        map: &ClusterMap,
        disk: DiskId,
        request: impl FnOnce(&Peer) -> Result<DataRequest>,
        within: Duration,
    ) -> Result<DataReply> {
        let (known, server) = map.disk(disk)?;
        self.ask_dataserver((known.server, &server.address).into(), request, within)
            .await
    }

    /// Like [`ShardService::ask_disk`], but keeps no map in memory while it waits.
    pub(in crate::serve) async fn ask_dataserver(
        &self,
        server: quarry_common::ids::ServerAddress,
        request: impl FnOnce(&Peer) -> Result<DataRequest>,
        within: Duration,
    ) -> Result<DataReply> {
        let name = PeerName::dataserver(self.map().topology.cluster, server.server);
        let asked = async {
            let peer = self.dial.get(&name, &server.address).await?;
            let request = codec::encode(&request(&peer)?);
            let answer = peer.requests.call(request.into(), within).await?;
            codec::decode::<Result<DataReply>>("a dataserver's reply", &answer)?
        };
        asked.await.inspect_err(|error| {
            if matches!(
                error.code,
                Code::Unreachable | Code::OtherServer | Code::Disconnected
            ) {
                let map = self.map();
                self.health().handle_suspect(&map, server.server);
            }
        })
    }

    /// Checks that `signature` is the signature of `disk` over `durable`.
    ///
    /// # Errors
    /// `Malformed`.
    pub(in crate::serve) fn check_signature(
        &self,
        map: &ClusterMap,
        disk: DiskId,
        durable: Durable,
        signature: &MemberMac,
    ) -> Result<()> {
        let receipt = durable.receipt(vec![signature.clone()]);
        receipts::check_signatures(&*self.kv.view(), &map.topology, &receipt, &[disk])?
            .map_err(|error| Error::malformed(error.text))
    }

    /// Checks that dataservers issued a receipt, so that none is made to search for a chunk that a client invented.
    ///
    /// One signature proves that. `min_members` may have been raised since the write, and applies to the confirmation.
    fn check_own_signatures(&self, map: &ClusterMap, receipt: &Receipt) -> Result<()> {
        let disks: BTreeSet<DiskId> = receipt.macs.iter().map(|mac| mac.disk).collect();
        let disks: Vec<DiskId> = disks.into_iter().collect();
        if disks.is_empty() {
            let text = format!(
                "the receipt for chunk {} of pool {} has no signature: write the data again to a new chunk",
                receipt.chunk, receipt.pool
            );
            return Err(Error::new(Code::BadReceipt, text));
        }
        let view = self.kv.view();
        receipts::check_signatures(&*view, &map.topology, receipt, &disks)?
    }
}

/// Classifies a member's error as permanent (`BadReceipt`) or transient (`NotYet`).
fn refused(receipt: &Receipt, disk: DiskId, error: Error) -> Error {
    let (pool, chunk) = (receipt.pool, receipt.chunk);
    match error.code {
        Code::ChunkMissing | Code::ChecksumMismatch => {
            let text = format!(
                "the members for chunk {chunk} of pool {pool} have changed, and disk {disk} \
                 cannot fetch it from any replica ({error}): write the data again to a new chunk"
            );
            Error::new(Code::BadReceipt, text)
        }
        _ => {
            let text = format!(
                "the members for chunk {chunk} of pool {pool} have changed, and disk {disk} has \
                 not confirmed it yet: {error}"
            );
            Error::new(Code::NotYet, text)
        }
    }
}

impl Mutation {
    fn action(self, confirmed: Option<Result<Vec<Receipt>>>) -> Action {
        let Mutation {
            session,
            number,
            answered_below,
            caller,
            op,
            ..
        } = self;
        match confirmed {
            None => Action::Mutate {
                session,
                number,
                answered_below,
                caller,
                op,
            },
            Some(confirmed) => Action::MutateConfirmed {
                session,
                number,
                answered_below,
                caller,
                op,
                confirmed,
            },
        }
    }
}

/// The distinct receipts of an operation whose epoch is older than that of their placement group.
fn old_receipts(op: &Op, map: &ClusterMap) -> Vec<Receipt> {
    let mut old: Vec<Receipt> = Vec::new();
    let mut seen = BTreeSet::new();
    for receipt in op.receipts() {
        // The state machine rejects a receipt whose chunk cannot be located.
        if let Ok((_, row)) = map.locate(receipt.pool, receipt.chunk)
            && receipt.epoch < row.epoch
            && seen.insert((receipt.pool, receipt.chunk, receipt.len, receipt.crc.0))
        {
            old.push(receipt.clone());
        }
    }
    old
}
