//! Group commit of independent mutations. Those that one user submits to one shard at about the same time travel as
//! one [`Op::List`], which costs the cluster one request, one command and one reply.
//!
//! A list is atomic, so a refusal says that nothing was applied. Each mutation is then sent alone, and gets the result
//! that it would have had without the group.

use super::{RequestContext, shard_of};
use crate::meta::shards::{SHARD_COUNT_MAX, valid};
use crate::meta::unexpected;
use quarry_common::error::{Code, Error, Kind, Result};
use quarry_common::ids::ShardId;
use quarry_common::limits::{INLINE_LEN_MAX, LIST_OPS_MAX, MUTATION_LEN_MAX, PATH_LEN_MAX};
use quarry_common::sync::lock;
use quarry_common::task;
use quarry_common::wire::meta::object::ObjectOp;
use quarry_common::wire::meta::op::OpFlag;
use quarry_common::wire::meta::{Caller, Contents, Op, OpReply};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};

/// The most mutations in a group. A full group is sent at once.
const GROUP_MAX: usize = 128;

/// How long a group that is not full waits for the reply to the previous one. This bounds the added latency on a long
/// link, and behind a group that is held up.
const HOLD_MAX: Duration = Duration::from_millis(10);

/// A file with more extents, or more bytes of extended attributes, is published alone.
const EXTENTS_MAX: usize = 4;
const XATTRS_LEN_MAX: usize = 1 << 10;

const _: () = {
    assert!(GROUP_MAX <= LIST_OPS_MAX);
    let op_len_max = 2 * PATH_LEN_MAX + 2 * XATTRS_LEN_MAX + EXTENTS_MAX * 2 * INLINE_LEN_MAX;
    assert!(GROUP_MAX * op_len_max < MUTATION_LEN_MAX);
};

/// The groups of one connection, by shard.
pub(crate) struct CommitGroups(Box<[ShardGroups]>);

impl Default for CommitGroups {
    fn default() -> CommitGroups {
        CommitGroups(
            (0..SHARD_COUNT_MAX)
                .map(|_| ShardGroups::default())
                .collect(),
        )
    }
}

impl CommitGroups {
    fn of(&self, shard: ShardId) -> &ShardGroups {
        &self.0[valid(shard).0 as usize]
    }
}

/// The members of a group act as the same user, and are limited to the same incarnation.
type GroupKey = (Option<Arc<Caller>>, Option<u16>);

#[derive(Default)]
struct ShardGroups {
    /// The groups that still accept members.
    open: Mutex<HashMap<GroupKey, Arc<Group>>>,
    /// Held by a group in flight, so that the next one fills meanwhile.
    turn: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Group {
    members: Mutex<Vec<Member>>,
    full: Notify,
}

struct Member {
    op: Op,
    reply: oneshot::Sender<Result<OpReply>>,
}

fn has_few_extents(contents: &Contents) -> bool {
    match contents {
        Contents::Extents { extents, .. } => extents.len() <= EXTENTS_MAX,
        Contents::Shared(_) => true,
        Contents::Unnamed(_) => false,
    }
}

/// Whether a mutation is small, and does not depend on the client's locks.
pub(super) fn is_groupable(op: &Op) -> bool {
    if !op.has(OpFlag::Groupable) {
        return false;
    }
    match op {
        Op::Publish(file) | Op::PublishPath(file) => {
            let xattrs = file.xattrs.iter();
            let xattrs_len: usize = xattrs.map(|(name, value)| name.len() + value.len()).sum();
            has_few_extents(&file.contents) && xattrs_len <= XATTRS_LEN_MAX
        }
        Op::Object(ObjectOp::Put(put) | ObjectOp::PutWithAccess(put, _)) => {
            let xattrs_len = put.digest.len() + put.metadata.len() + put.tags.len();
            has_few_extents(&put.contents) && xattrs_len <= XATTRS_LEN_MAX
        }
        _ => true,
    }
}

/// Whether an error proves that the state machine has not applied a list, and may be due to only one of its operations.
fn is_refusal(error: &Error) -> bool {
    match error.code {
        Code::Io | Code::Configuration => false,
        Code::Changed | Code::NotYet | Code::TooFewDisks | Code::BadReceipt | Code::OldReceipt => {
            true
        }
        _ => matches!(error.kind(), Kind::Posix(_)),
    }
}

impl RequestContext {
    /// Like [`RequestContext::submit`], but may share a request with other mutations that are in progress.
    ///
    /// The mutation is submitted by the call, not by polling the result. Mutations in progress have no order.
    pub(crate) fn mutate_grouped(&self, op: Op) -> impl Future<Output = Result<OpReply>> + use<> {
        let (reply, replied) = oneshot::channel();
        let is_plain = self.snapshot_view.is_none() && self.tokens.all().is_empty();
        if is_plain && is_groupable(&op) {
            self.join_group(Member { op, reply })
        } else {
            self.spawn_alone(Member { op, reply })
        }
        async {
            let lost = |error| Error::bug("a commit task failed").with_source(error);
            replied.await.map_err(lost)?
        }
    }

    fn join_group(&self, member: Member) {
        let shard = shard_of(&member.op);
        let mut open = lock(&self.shared.commit_groups.of(shard).open);
        let key = (self.act_as.clone(), self.incarnation);
        let group = Arc::clone(open.entry(key.clone()).or_default());
        let mut members = lock(&group.members);
        members.push(member);
        let count = members.len();
        if count == GROUP_MAX {
            open.remove(&key);
            group.full.notify_one();
        }
        drop((members, open));
        if count == 1 {
            task::spawn(Box::pin(self.clone().lead(shard, group)));
        }
    }

    /// Lets a group fill, and sends it.
    async fn lead(self, shard: ShardId, group: Arc<Group>) {
        let groups = self.shared.commit_groups.of(shard);
        // One reply from a dataserver wakes many writers.
        tokio::task::yield_now().await;
        let turn = tokio::select! {
            biased;
            turn = groups.turn.lock() => Some(turn),
            () = group.full.notified() => None,
            () = tokio::time::sleep(HOLD_MAX) => None,
        };
        let members = {
            let mut open = lock(&groups.open);
            open.retain(|_, other| !Arc::ptr_eq(other, &group));
            std::mem::take(&mut *lock(&group.members))
        };
        self.send_group(members, turn).await;
    }

    /// Sends mutations and delivers their results. `turn` is released first, so that a caller's next mutation does not
    /// wait for it.
    async fn send_group(&self, mut members: Vec<Member>, turn: impl Sized) {
        members.retain(|member| !member.reply.is_closed());
        let op = match &members[..] {
            [] => return,
            [one] => one.op.clone(),
            several => Op::List {
                expectations: Vec::new(),
                ops: several.iter().map(|member| member.op.clone()).collect(),
            },
        };
        let abandoned = async {
            for member in &mut members {
                member.reply.closed().await;
            }
        };
        let result = tokio::select! {
            biased;
            result = self.submit(op) => result,
            () = abandoned => return,
        };
        drop(turn);
        let results = match result {
            result if members.len() == 1 => vec![result],
            Ok(OpReply::List(replies)) if replies.len() == members.len() => {
                replies.into_iter().map(Ok).collect()
            }
            Ok(_) => vec![Err(unexpected("the results of a batch")); members.len()],
            Err(error) if is_refusal(&error) => {
                tracing::debug!(%error, "a group was refused, sending its mutations separately");
                return members.into_iter().for_each(|one| self.spawn_alone(one));
            }
            Err(error) => vec![Err(error); members.len()],
        };
        for (member, result) in members.into_iter().zip(results) {
            let _abandoned = member.reply.send(result);
        }
    }

    fn spawn_alone(&self, Member { op, mut reply }: Member) {
        let context = self.clone();
        task::spawn(Box::pin(async move {
            let result = tokio::select! {
                biased;
                () = reply.closed() => return,
                result = context.submit(op) => result,
            };
            let _abandoned = reply.send(result);
        }));
    }
}
