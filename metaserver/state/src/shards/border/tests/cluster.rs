//! Three shards that run steps directly, without locks or a commit protocol, and are checked after every change.

use crate::dispatch;
use crate::engine::history::{self, AtSnapshot};
use crate::engine::sharding::recorder::Recorder;
use crate::engine::sharding::shard_table;
use crate::engine::txn::{Actor, Txn, load};
use crate::format::keys::{self, SystemKey};
use crate::format::op_error::OpResult;
use crate::format::records::{InodeRecord, Record, UsageRecord};
use crate::format::shard_set::ShardSet;
use crate::format::step::Step;
use crate::namespace::{hidden_directories, retired_directories};
use crate::ops::purge;
use crate::sessions::session;
use crate::shards::border;
use crate::testing::consistency::faults_of_shards;
use crate::testing::{World, dump, publish, root};
use quarry_common::ids::{InodeId, ServerId, SessionId, ShardId, Version};
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::{Op, OpReply};
use quarry_common::{Error, Result};
use quarry_metaserver_store::{Batch, Family, Kv, KvRead, Memory};

const COUNT: u32 = 3;

pub(super) struct Cluster {
    states: Vec<Box<dyn Kv>>,
    sessions: Vec<SessionId>,
    /// The version of the last change, which is also the time in microseconds.
    pub version: Version,
}

impl Cluster {
    /// Shard 0 has `/`, with undelete turned off. The other shards are empty.
    pub fn new() -> Cluster {
        let mut cluster = Cluster {
            states: vec![World::in_memory().kv],
            sessions: Vec::new(),
            version: Version(2_000_000),
        };
        for shard in (0..COUNT).map(ShardId) {
            if shard != ShardId::FIRST {
                cluster.states.push(Box::new(Memory::new()));
            }
            let begun = cluster.change(shard, |txn| {
                txn.set_number(SystemKey::FeatureLevel, FeatureLevel::V2.0.into());
                if shard != ShardId::FIRST {
                    hidden_directories::begin_shard(txn, shard)?;
                }
                for shard in (1..COUNT).map(ShardId) {
                    let on = vec![ServerId(1)];
                    shard_table::apply(txn, shard_table::Change::Add { shard, on })?;
                    shard_table::apply(txn, shard_table::Change::Activate(shard))?;
                }
                session::open(txn, "ann".to_owned(), [5; 32])
            });
            cluster.sessions.push(begun.unwrap());
        }
        cluster
    }

    pub fn state(&self, shard: u32) -> &dyn KvRead {
        &*self.states[shard as usize]
    }

    /// Calls `run` at the current version, and returns its writes.
    fn attempt<T>(
        &self,
        state: &dyn KvRead,
        run: impl FnOnce(&mut Txn<'_>) -> OpResult<T>,
    ) -> Result<(T, Batch)> {
        let mut txn = Txn::new(state);
        txn.load_level()?;
        txn.load_shard()?;
        txn.begin(self.version);
        let value = run(&mut txn)?;
        Ok((value, txn.into_batch()?))
    }

    /// Applies a command in one shard.
    pub fn change<T>(
        &mut self,
        shard: ShardId,
        run: impl FnOnce(&mut Txn<'_>) -> OpResult<T>,
    ) -> Result<T> {
        self.version.0 += 10;
        let (value, batch) = self.attempt(self.state(shard.0), run)?;
        self.states[shard.0 as usize].write(&batch)?;
        Ok(value)
    }

    /// The records of all shards as their owners have them.
    fn merged(&self) -> Memory {
        let mut batch = Batch::new();
        for (shard, state) in self.states.iter().enumerate() {
            for (family, key, value) in dump(&**state) {
                let is_copied = match family {
                    Family::Inodes => !InodeRecord::from_bytes(&value).unwrap().is_shadow(),
                    Family::Snapshots => usize::from(key[1]) == shard,
                    Family::System => key != keys::system(SystemKey::Shard),
                    _ => true,
                };
                if is_copied {
                    batch.put(family, key, value);
                }
            }
        }
        let merged = Memory::new();
        merged.write(&batch).unwrap();
        merged
    }

    /// Calls `run` as the dry run of a transaction, and returns the steps that it has recorded.
    pub fn dry_run<T>(
        &mut self,
        run: impl FnOnce(&mut Txn<'_>) -> OpResult<T>,
    ) -> Result<(T, Vec<Step>)> {
        self.version.0 += 10;
        let planned = self.attempt(&self.merged(), |txn| {
            let (value, recorder) = txn.plan(Recorder::default(), run);
            Ok((value?, recorder.steps))
        });
        // The next plan must not get the same inode id.
        for shard in (0..COUNT).map(ShardId) {
            self.change(shard, |txn| txn.new_inode_id(shard.slot()))?;
        }
        Ok(planned?.0)
    }

    fn session_for(&self, op: &Op) -> SessionId {
        let inode = op.named_inode().or(op.main_inode());
        self.sessions[inode.map_or(0, |inode| inode.shard().0 as usize)]
    }

    pub fn plan(&mut self, op: &Op) -> Result<(OpReply, Vec<Step>)> {
        let session = self.session_for(op);
        self.dry_run(|txn| as_root(session, |actor| dispatch::run(txn, actor, op)))
    }

    /// Runs the steps in all shards, or in none if one refuses.
    pub fn commit(&mut self, steps: &[Step]) -> Result<()> {
        self.version.0 += 10;
        let mut batches = Vec::new();
        for state in &self.states {
            let run = |txn: &mut Txn<'_>| {
                as_root(SessionId::NONE, |actor| border::run(txn, actor, steps))?;
                assert!(!txn.take_crossing(), "a step has left its shard");
                Ok(())
            };
            batches.push(self.attempt(&**state, run)?.1);
        }
        for (state, batch) in self.states.iter().zip(&batches) {
            state.write(batch)?;
        }
        self.check();
        Ok(())
    }

    /// Applies an operation in the shard that receives it. `None` if it needs a transaction.
    pub fn local(&mut self, op: &Op) -> Option<Result<OpReply>> {
        let shard = op.main_inode().map_or(ShardId::FIRST, InodeId::shard);
        let (session, mut crosses) = (self.session_for(op), false);
        let result = self.change(shard, |txn| {
            let result = as_root(session, |actor| dispatch::run(txn, actor, op));
            crosses = txn.take_crossing();
            result
        });
        self.check();
        (!crosses).then_some(result)
    }

    /// Applies an operation in one shard if possible, and otherwise as a transaction.
    pub fn run(&mut self, op: Op) -> Result<OpReply> {
        if let Some(result) = self.local(&op) {
            return result;
        }
        let (reply, steps) = self.plan(&op)?;
        self.commit(&steps).map(|()| reply)
    }

    /// Applies an operation that replies with attributes, and returns the inode.
    pub fn make(&mut self, op: Op) -> InodeId {
        match self.run(op).unwrap() {
            OpReply::Attr(attr) => attr.inode,
            other => panic!("{other:?} has no attributes"),
        }
    }

    pub fn mkdir(&mut self, parent: InodeId, name: &str, shard: u32) -> InodeId {
        self.make(Op::MkdirInShard {
            parent,
            name: name.into(),
            mode: 0o755.into(),
            shard: ShardId(shard),
        })
    }

    pub fn put(&mut self, parent: InodeId, name: &str, contents: &[u8]) -> InodeId {
        self.make(publish(parent, name.as_bytes(), contents))
    }

    pub fn snapshot(&mut self, dir: InodeId, name: &str) -> Version {
        let name = name.into();
        self.run(Op::TakeSnapshot { dir, name }).unwrap();
        self.version
    }

    /// Lets every shard expire removed names and purge what it can.
    pub fn purge(&mut self) {
        for shard in (0..COUNT).cycle().take(4 * COUNT as usize) {
            let keys = dump(self.state(shard)).into_iter();
            let keys = keys.filter(|(family, ..)| *family == Family::System);
            let orphans = keys.filter_map(|(_, key, _)| keys::parse_orphan(&key).ok());
            let orphans: Vec<InodeId> = orphans.map(|(_, inode)| inode).collect();
            let purged = self.change(ShardId(shard), |txn| purge::purge(txn, &orphans, 1_000, 0));
            purged.unwrap();
        }
        self.check();
    }

    /// Tries to drop the shadows of a shard's retired directories, and returns the refusals.
    pub fn drop_shadows(&mut self, shard: u32) -> Vec<Error> {
        let steps = retired_directories::retired(self.state(shard), None, 100).unwrap();
        let results = steps.into_iter().map(|step| self.commit(&[step]));
        results.filter_map(Result::err).collect()
    }

    pub fn pass_seconds(&mut self, seconds: u64) {
        self.version.0 += seconds * 1_000_000;
    }

    /// A shard's record or shadow of an inode.
    pub fn find(&self, shard: u32, inode: InodeId) -> Option<InodeRecord> {
        load(self.state(shard), Family::Inodes, &keys::inode(inode)).unwrap()
    }

    pub fn record(&self, inode: InodeId) -> InodeRecord {
        self.find(inode.shard().0, inode).unwrap()
    }

    pub fn shadowed_by(&self, dir: InodeId) -> Vec<u32> {
        let shards: ShardSet = self.record(dir).shadowed_by();
        shards.iter().map(|shard| shard.0).collect()
    }

    pub fn usage(&self, shard: u32, dir: InodeId) -> UsageRecord {
        let usage = load(self.state(shard), Family::Usage, &keys::inode(dir));
        usage.unwrap().unwrap_or_default()
    }

    /// The record that a snapshot shows of an inode, if it holds it.
    pub fn in_snapshot(&self, snapshot: (InodeId, Version), inode: InodeId) -> Option<InodeRecord> {
        let state = self.state(inode.shard().0);
        if !history::is_held(state, snapshot, inode, &mut 0).unwrap() {
            return None;
        }
        let then = AtSnapshot::new(state, snapshot.1);
        load(&then, Family::Inodes, &keys::inode(inode)).unwrap()
    }

    /// The version at which a name was removed, as the inode's shard has it.
    pub fn removed_at(&self, shard: u32, dir: InodeId, name: &str) -> Option<Version> {
        let all = dump(self.state(shard)).into_iter();
        let mut removed = all.filter(|(family, ..)| *family == Family::Removed);
        removed.find_map(|(_, key, _)| {
            let (parent, found, at) = keys::parse_removed(&key).unwrap();
            ((parent, found) == (dir, name.as_bytes())).then_some(at)
        })
    }

    fn check(&self) {
        let states: Vec<&dyn KvRead> = (0..COUNT).map(|shard| self.state(shard)).collect();
        assert_eq!(faults_of_shards(&states), Vec::<String>::new());
    }
}

fn as_root<T>(session: SessionId, run: impl FnOnce(&Actor<'_>) -> T) -> T {
    run(&Actor {
        caller: &root(),
        session,
        confirmed: &[],
    })
}
