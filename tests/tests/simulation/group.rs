//! A shard's Raft group, reduced to what it guarantees: one log, applied by the real state machine, and leaders that
//! come and go.

use crate::determinism::START;
use crate::leader::Leader;
use crate::model::Tag;
use crate::world::{World, lock};
use bytes::Bytes;
use quarry_common::ids::{ShardId, Version};
use quarry_common::wire::meta::not_leader;
use quarry_common::{Result, codec};
use quarry_metaserver::kv::{Batch, Family, Kv, Memory};
use quarry_metaserver::raft::Apply;
use quarry_metaserver::raft::entry::{Entry, decode_answers};
use quarry_metaserver::state::apply::Machine;
use quarry_metaserver::state::command::{Action, Answer, Command};
use quarry_metaserver::state::keys;
use quarry_metaserver::state::records::{InodeRecord, Record};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};

#[derive(Default)]
pub struct Group {
    /// The state after all committed entries.
    pub kv: Memory,
    state: Mutex<GroupState>,
    proposed: Notify,
}

#[derive(Default)]
struct GroupState {
    machine: Machine,
    term: u64,
    /// The leader of this term, once it serves.
    leader: Option<Arc<Leader>>,
    /// How far its clock is ahead.
    skew: Duration,
    /// The commands that are not committed yet.
    queue: Vec<(Bytes, oneshot::Sender<Answer>)>,
}

impl Group {
    pub fn leader(&self) -> Option<Arc<Leader>> {
        lock(&self.state).leader.clone()
    }

    /// Refuses the leader of an earlier term.
    pub fn check_term(&self, term: u64) -> Result<()> {
        match lock(&self.state).term == term {
            true => Ok(()),
            false => Err(not_leader(None)),
        }
    }

    pub async fn propose(&self, term: u64, seen: Version, action: Action) -> Answer {
        self.check_term(term)?;
        let (reply, answer) = oneshot::channel();
        let command = codec::encode(&Command { seen, action });
        lock(&self.state).queue.push((command.into(), reply));
        self.proposed.notify_one();
        answer.await.unwrap_or_else(|_| Err(not_leader(None)))
    }
}

impl World {
    /// Commits and applies one entry.
    fn apply(&self, shard: ShardId, commands: Vec<Bytes>) -> Vec<Answer> {
        let group = self.group(shard);
        let state = lock(&group.state);
        let time_us = (START + self.now() + state.skew).as_micros() as u64;
        let entry = Entry { time_us, commands };
        let encoded = entry.encode();
        self.note_entry(&encoded);
        if self.is_traced() {
            for command in &entry.commands {
                let command = codec::decode::<Command>("a command", command);
                self.trace(format_args!("shard {shard} applies {command:?}"));
            }
        }
        let applied = state.machine.apply(&group.kv, &encoded);
        let (batch, answers) = applied.expect("the state machine has stopped");
        group.kv.write(&batch).unwrap();
        state.machine.written();
        self.note_tags(&batch);
        let decode = |answer: &Bytes| codec::decode::<Answer>("an answer", answer).unwrap();
        let answers: Vec<Answer> = decode_answers(&answers)
            .unwrap()
            .iter()
            .map(decode)
            .collect();
        self.trace(format_args!("shard {shard} answers {answers:?}"));
        answers
    }

    /// Applies a command before the shard has a leader.
    pub fn set_up(&self, shard: ShardId, action: Action) {
        let seen = Version::default();
        let command = codec::encode(&Command { seen, action });
        self.apply(shard, vec![command.into()]).remove(0).unwrap();
    }

    fn note_tags(&self, batch: &Batch) {
        for change in &batch.changes {
            if let (Family::Inodes, Some(value)) = (change.family, &change.value) {
                let record = InodeRecord::from_bytes(value).unwrap();
                if !record.is_shadow() {
                    let inode = keys::parse_inode(&change.key).unwrap();
                    lock(&self.tags).insert(inode, Tag(record.mode));
                }
            }
        }
    }

    /// Commits a shard's proposals, several to an entry, forever.
    pub async fn run_log(self: Arc<Self>, shard: ShardId) {
        let group = self.group(shard);
        loop {
            group.proposed.notified().await;
            self.pause(if self.fault(2) { 10..300 } else { 1..4 }).await;
            let queue = std::mem::take(&mut lock(&group.state).queue);
            let (commands, replies): (Vec<_>, Vec<_>) = queue.into_iter().unzip();
            if commands.is_empty() {
                continue;
            }
            for (reply, answer) in replies.into_iter().zip(self.apply(shard, commands)) {
                // The proposer may have given up.
                reply.send(answer).ok();
            }
        }
    }

    /// Ends a leader's term, and elects another after `downtime`. Of its proposals in flight, the first few commit.
    ///
    /// A leader that has not crashed goes on for a while: it cannot read or propose, but still calls other shards.
    pub fn replace_leader(self: &Arc<Self>, shard: ShardId, has_crashed: bool, downtime: Duration) {
        self.trace(format_args!("shard {shard} has no leader for {downtime:?}"));
        let (term, deposed, mut in_flight) = {
            let mut state = lock(&self.group(shard).state);
            state.term += 1;
            (
                state.term,
                state.leader.take(),
                std::mem::take(&mut state.queue),
            )
        };
        in_flight.truncate(self.number(0..in_flight.len() as u64 + 1) as usize);
        if !in_flight.is_empty() {
            let commands = in_flight.into_iter().map(|(command, _)| command);
            self.apply(shard, commands.collect());
        }
        if let Some(deposed) = deposed {
            self.count("failovers");
            if has_crashed {
                deposed.crash();
            } else {
                let survives = self.millis(0..4_000);
                tokio::spawn(async move {
                    tokio::time::sleep(survives).await;
                    deposed.crash();
                });
            }
        }
        tokio::spawn(Arc::clone(self).elect(shard, term, downtime));
    }

    async fn elect(self: Arc<Self>, shard: ShardId, term: u64, downtime: Duration) {
        tokio::time::sleep(downtime).await;
        let group = self.group(shard);
        if group.check_term(term).is_err() {
            return;
        }
        {
            let mut state = lock(&group.state);
            (state.machine, state.skew) = (Machine::new(), self.millis(0..3_000));
        }
        let leader = Leader::new(Arc::clone(&self), shard, term);
        leader.prepare().await;
        if group.check_term(term).is_ok() {
            leader.start();
            lock(&group.state).leader = Some(leader);
        }
    }
}
