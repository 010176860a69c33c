//! Plans one transaction: repeats the dry run until it lacks nothing, and turns its result into parts.

use super::facts::Facts;
use super::fetch::{Copies, Want, Wants, last_version};
use super::hints::hints;
use super::ids::{Blocks, Pool};
use super::leader::Mutation;
use super::message::{self, Request};
use super::view::{Reads, View};
use crate::shards::link::Host;
use quarry_common::ids::{Gid, InodeId, ShardId, Uid, Version};
use quarry_common::wire::meta::{Caller, Op, OpReply, Outcome};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::dispatch::{self, dismantling, lowering};
use quarry_metaserver_state::engine::callers;
use quarry_metaserver_state::engine::sharding::recorder::{self, Recorder};
use quarry_metaserver_state::engine::txn::{Actor, Txn};
use quarry_metaserver_state::format::keys::{self, SystemKey};
use quarry_metaserver_state::format::op_error::{OpError, OpResult};
use quarry_metaserver_state::format::records::{Record, UsageRecord};
use quarry_metaserver_state::format::step::{self, Step, TreeChange, Update};
use quarry_metaserver_state::shards::prepared::{self, Fact, Part};
use quarry_metaserver_store::{Family, KvRead, blocking};
use std::collections::BTreeMap;

/// The limit on the dry runs of one plan. A path needs one for each of its names in another shard.
const RUNS_MAX: usize = 512;

/// Up to this many operations are planned on the thread of the runtime.
const LIGHT_OPS_MAX: usize = 16;

/// The purpose of a transaction.
#[derive(Clone, Copy)]
pub(super) enum Job<'a> {
    /// A client's request.
    Request(&'a Mutation<'a>),
    /// The run of a directory's schedule.
    Schedule(InodeId, Version, &'a step::Run),
    /// The next steps of taking a condemned directory apart.
    Dismantle(InodeId),
}

/// The result of planning.
pub(super) enum Planned {
    /// The part of each participant.
    Parts(BTreeMap<ShardId, Part>),
    /// The job fails with this error or reply, and changes nothing.
    Failed(Result<OpReply>),
}

/// The result of one dry run.
struct DryRun {
    result: OpResult<OpReply>,
    recorder: Recorder,
    reads: Reads,
    /// The shards in which it created more inodes than it has ids for, and how many.
    lacks_ids: Vec<(ShardId, u64)>,
}

/// Plans a job that this shard coordinates. It reads from other shards and locks nothing.
///
/// # Errors
/// `TooBig`, and `Stale` for an inode of a shard that does not exist. After any other error a later plan may succeed.
pub(super) async fn plan(host: &dyn Host, pool: &Pool, job: Job<'_>) -> Result<Planned> {
    let (shard, local) = (host.shard(), host.view());
    let (user, mut wants) = match job {
        Job::Request(mutation) => {
            let record = callers::find(&*local, mutation.session)?;
            let user = record.map(|record| record.user).unwrap_or_default();
            let wants = hints(&*local, shard, &user, mutation.op)?;
            (user, wants)
        }
        Job::Schedule(..) | Job::Dismantle(_) => (String::new(), Wants::new()),
    };
    let mut copies = Copies::default();
    let mut ids = Blocks::default();
    for _ in 0..RUNS_MAX {
        copies.fetch(host, wants).await?;
        let mut run = dry_run(shard, &*local, &copies, &ids, job)?;
        wants = std::mem::take(&mut run.reads.wants);
        measure_trees(
            (shard, &*local),
            &copies,
            &mut run.recorder.steps,
            &mut wants,
        )?;
        if !wants.is_empty() {
            continue;
        }
        if run.lacks_ids.is_empty() {
            return conclude(host, job, user, run).await;
        }
        for needed in run.lacks_ids {
            pool.take(host, needed, &mut ids).await?;
        }
    }
    let text = format!(
        "the change needs more than {RUNS_MAX} rounds of reads from other metadata shards: split it, or use \
         shorter paths"
    );
    Err(Error::new(Code::TooBig, text))
}

/// Fills in the bytes that removed trees have below their shadows, or adds the records for that to `wants`.
fn measure_trees(
    (own, local): (ShardId, &dyn KvRead),
    copies: &Copies,
    steps: &mut [Step],
    wants: &mut Wants,
) -> Result<()> {
    for step in steps {
        let Step::Tree {
            target,
            change: TreeChange::Hide {
                bytes_elsewhere, ..
            },
        } = step
        else {
            continue;
        };
        let key = keys::inode(target.inode);
        let mut bytes = 0u128;
        for shard in target.shadows.iter() {
            let known = if shard == own {
                Some(local.get(Family::Usage, &key)?)
            } else {
                copies
                    .of(shard)
                    .and_then(|copy| copy.get(Family::Usage, &key))
            };
            match known {
                Some(Some(value)) => {
                    let usage = UsageRecord::from_bytes(&value)?;
                    bytes = bytes.saturating_add(usage.bytes.saturating_add(usage.removed));
                }
                Some(None) => {}
                None => {
                    let want = Want::Key(Family::Usage, key.clone().into());
                    wants.entry(shard).or_default().insert(want);
                }
            }
        }
        *bytes_elsewhere = u64::try_from(bytes).unwrap_or(u64::MAX);
    }
    Ok(())
}

fn dry_run(
    shard: ShardId,
    local: &dyn KvRead,
    copies: &Copies,
    ids: &Blocks,
    job: Job<'_>,
) -> Result<DryRun> {
    let version = last_version(local)?.max(copies.version());
    let run = |local: &dyn KvRead| -> Result<DryRun> {
        let view = View::new(shard, local, copies, ids);
        let mut txn = Txn::new(&view);
        txn.load_level()?;
        txn.load_shard()?;
        txn.begin(Version(version.0.saturating_add(1)));
        let recorder = Recorder {
            is_incomplete: view.is_incomplete.clone(),
            holders: copies.holders(),
            ..Recorder::default()
        };
        let (result, recorder) = txn.plan(recorder, |txn| job.run(txn));
        let reads = view.take_reads();
        let mut lacks_ids = Vec::new();
        // A run that has failed creates nothing.
        for shard in reads.allocating.iter().filter(|_| result.is_ok()) {
            let next = txn.number(SystemKey::NextInode(shard.slot()))?;
            let count = next.saturating_sub(ids.first(*shard));
            if !ids.has(*shard, count) {
                lacks_ids.push((*shard, count));
            }
        }
        Ok(DryRun {
            result,
            recorder,
            reads,
            lacks_ids,
        })
    };
    let run = if job.is_light() {
        prepared::unless_changing(local, run)
    } else {
        blocking(|| prepared::unless_changing(local, run))
    };
    run?.ok_or_else(prepared::locked)
}

/// Turns a complete dry run into a plan.
async fn conclude(host: &dyn Host, job: Job<'_>, user: String, run: DryRun) -> Result<Planned> {
    let mut facts = Facts::of_reads(&run.reads, &run.recorder)?;
    facts.add_conditions(&run.reads, &run.recorder);
    let failure = match run.result {
        Ok(reply) if !is_aborted(&reply) => {
            facts.add_expectations(&run.recorder);
            let parts = job.parts(host.shard(), user, facts, run.recorder.steps, reply);
            parts.values().try_for_each(Part::check_len)?;
            return Ok(Planned::Parts(parts));
        }
        Ok(aborted) => Ok(aborted),
        Err(OpError::Refused(error)) => Err(error),
        // Records of different moments need not fit together.
        Err(OpError::Broken(error)) => return Err(Error::new(Code::Changed, error.text)),
    };
    // The failure is real only if all that led to it was true at one moment.
    facts.add_met_expectations(&run.reads, &run.recorder);
    facts.add_ancestors(&run.reads);
    let mut requests = Vec::new();
    for (shard, facts) in facts.0 {
        requests.push((shard, Request::Verify(facts)));
    }
    message::call_all(host, requests).await?;
    Ok(Planned::Failed(failure))
}

fn is_aborted(reply: &OpReply) -> bool {
    match reply {
        OpReply::Transacted(Outcome::Aborted { .. }) => true,
        OpReply::List(replies) => replies.iter().any(is_aborted),
        _ => false,
    }
}

impl Job<'_> {
    fn is_light(self) -> bool {
        let Job::Request(mutation) = self else {
            return matches!(self, Job::Schedule(..));
        };
        match mutation.op {
            Op::List { ops, .. } => ops.len() <= LIGHT_OPS_MAX,
            // One step may remove a tree.
            Op::Transact(_) | Op::Once { .. } => false,
            _ => true,
        }
    }

    fn run(self, txn: &mut Txn<'_>) -> OpResult<OpReply> {
        match self {
            Job::Request(mutation) => {
                let actor = Actor {
                    caller: mutation.caller,
                    session: mutation.session,
                    confirmed: &[],
                };
                dispatch::run(txn, &actor, mutation.op)
            }
            Job::Dismantle(dir) => {
                let steps = dismantling::next_steps(txn, dir)?;
                recorder::record(txn, |recorder| recorder.steps = steps);
                Ok(OpReply::Nothing)
            }
            Job::Schedule(dir, number, run) => {
                let steps = lowering::lower_schedule(txn, (dir, number), run)?;
                recorder::record(txn, |recorder| recorder.steps = steps);
                Ok(OpReply::Nothing)
            }
        }
    }

    fn parts(
        self,
        coordinator: ShardId,
        user: String,
        mut facts: Facts,
        steps: Vec<Step>,
        reply: OpReply,
    ) -> BTreeMap<ShardId, Part> {
        let Job::Request(mutation) = self else {
            return distribute(coordinator, &system_part(), facts, steps);
        };
        for step in &steps {
            if let Step::Update(Update::Call(shard, key)) = step {
                facts.add(*shard, Fact::NewCall(mutation.caller.uid, *key));
            }
        }
        let empty = Part {
            request: Some(mutation.request()),
            user,
            caller: mutation.caller.clone(),
            ..system_part()
        };
        let mut parts = distribute(coordinator, &empty, facts, steps);
        parts.entry(coordinator).or_insert(empty).reply = Some(reply);
        parts
    }
}

/// An empty part of a transaction that no client has requested.
pub(super) fn system_part() -> Part {
    Part {
        request: None,
        user: String::new(),
        caller: Caller {
            uid: Uid(0),
            gids: vec![Gid(0)],
            superuser: true,
            opened: Vec::new(),
        },
        facts: Vec::new(),
        steps: Vec::new(),
        reply: None,
    }
}

/// Gives each shard its facts and steps. The coordinator takes part even if it has none.
pub(super) fn distribute(
    coordinator: ShardId,
    empty: &Part,
    facts: Facts,
    steps: Vec<Step>,
) -> BTreeMap<ShardId, Part> {
    let mut parts = BTreeMap::from([(coordinator, empty.clone())]);
    for (shard, facts) in facts.0 {
        parts.entry(shard).or_insert_with(|| empty.clone()).facts = facts;
    }
    for step in steps {
        for shard in step.shards().iter() {
            let part = parts.entry(shard).or_insert_with(|| empty.clone());
            part.steps.push(step.clone());
        }
    }
    parts
}
