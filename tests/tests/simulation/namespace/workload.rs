//! Runs random calls through the real client library, and records their history.

use crate::cluster::Machine;
use crate::namespace::generator::Generator;
use crate::namespace::history::Outcome;
use crate::namespace::model::{Call, Name, Place, Step, Tree};
use crate::namespace::recorder::Recorder;
use crate::namespace::trees::{contents, read_snapshot};
use crate::world::{World, lock};
use quarry_client::{Client, Piece, PublishOptions, Source, Upload};
use quarry_common::ids::{InodeId, Uid};
use quarry_common::wire::meta::{
    Destination, Op, OpReply, Read, ReadReply, Removal, SetAttr, SnapshotChange,
};
use quarry_common::{Code, Result};
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::RwLock;
use tokio::task::JoinHandle;

/// The longest undelete period, in seconds.
pub const UNDELETE_MAX: u32 = 20;

/// One client.
#[derive(Clone)]
pub struct Worker {
    pub world: Arc<World>,
    pub machine: Machine,
    pub client: Client,
    pub recorder: Arc<Mutex<Recorder>>,
    pub generator: Arc<Mutex<Generator>>,
    /// Calls share it, and a read of everything excludes them.
    pub gate: Arc<RwLock<()>>,
}

/// A task for a client.
#[derive(Clone, Copy)]
pub enum Job {
    Random,
    /// Creates a directory somewhere.
    Mkdir,
    SetOwner(InodeId),
    ReadOwner(InodeId),
}

/// The contents of a file in one piece.
pub struct Whole(pub Option<Vec<u8>>);

impl Source for Whole {
    async fn next(&mut self) -> Result<Option<Piece>> {
        Ok(self.0.take().map(|bytes| Piece::Data(bytes.into())))
    }
}

fn bytes(name: Name) -> Vec<u8> {
    vec![name as u8]
}

fn parts(place: &Place) -> (InodeId, Vec<u8>) {
    match place {
        Place::In(dir, name) => (*dir, bytes(*name)),
        Place::Path(_) => unreachable!("operations name directories by inode"),
    }
}

fn path(place: &Place) -> Vec<u8> {
    match place {
        Place::Path(names) => names.iter().flat_map(|name| [b'/', *name as u8]).collect(),
        Place::In(..) => unreachable!("transactions name paths"),
    }
}

impl Worker {
    pub fn generator(&self) -> MutexGuard<'_, Generator> {
        lock(&self.generator)
    }

    fn begin(&self) -> u64 {
        lock(&self.recorder).tick()
    }

    fn record<T>(&self, start: u64, call: Call, result: &Result<T>) {
        let error = result.as_ref().err();
        tracing::info!("call {start}: {call:?}: {error:?}");
        let Some(outcome) = error.map_or(Some(Outcome::Done), Outcome::of_error) else {
            self.world.count("calls-without-effect");
            return;
        };
        self.world.count(match outcome {
            Outcome::Done => "calls-done",
            Outcome::Refused(_) => "calls-refused",
            Outcome::Unknown => "calls-unknown",
        });
        lock(&self.recorder).add(start, call, outcome);
    }

    /// Starts a job on the client's host.
    pub fn start(&self, job: Job) -> JoinHandle<()> {
        let worker = self.clone();
        self.machine.spawn(async move {
            let _shared = worker.gate.read().await;
            match job {
                Job::Random => worker.any_call().await,
                Job::Mkdir => Box::pin(worker.mkdir()).await,
                Job::SetOwner(inode) => Box::pin(worker.set_owner(inode)).await,
                Job::ReadOwner(inode) => Box::pin(worker.read_owner(inode)).await,
            };
        })
    }

    pub async fn run(&self, job: Job) {
        self.start(job).await.unwrap();
    }

    /// Like the functions that it calls, returns `None` if it finds nothing to do.
    async fn any_call(&self) -> Option<()> {
        let ((dir, name), inode) = {
            let generator = self.generator();
            (generator.read_key(), generator.inode())
        };
        match self.world.number(0..100) {
            0..42 => Box::pin(self.change()).await,
            42..49 => Box::pin(self.change_in_list()).await,
            49..58 => Box::pin(self.change_in_transaction()).await,
            58..65 => Box::pin(self.set_owner(inode?)).await,
            65..71 => Box::pin(self.undelete()).await,
            71..73 => Box::pin(self.set_policy(dir)).await,
            73..77 => Box::pin(self.take_snapshot(dir)).await,
            77..80 => Box::pin(self.delete_snapshot()).await,
            80..87 => Box::pin(self.lookup(dir, name)).await,
            87..95 => Box::pin(self.list(dir)).await,
            _ => Box::pin(self.read_owner(inode?)).await,
        }
    }

    async fn mkdir(&self) -> Option<()> {
        let step = self.generator().mkdir()?;
        self.apply(step).await
    }

    async fn change(&self) -> Option<()> {
        let step = self.generator().step(true)?;
        self.apply(step).await
    }

    async fn apply(&self, step: Step) -> Option<()> {
        let start = self.begin();
        let result = match &step {
            Step::Create(place, tag) if !tag.is_directory() => {
                let (dir, name) = parts(place);
                let options = PublishOptions {
                    mode: tag.0.into(),
                    ..PublishOptions::default()
                };
                let source = Whole(Some(contents(*tag)));
                let published = self.client.publish_at(dir, &name, source, &options);
                Box::pin(published).await.map(OpReply::Attr)
            }
            step => Box::pin(self.client.mutate(self.op(step)?)).await,
        };
        if let Ok(reply) = &result {
            self.generator().handle_done(&step, reply);
        }
        self.record(start, Call::Change(vec![step]), &result);
        Some(())
    }

    /// The operation for a step that needs no data.
    fn op(&self, step: &Step) -> Option<Op> {
        Some(match step {
            Step::Create(place, tag) if tag.is_directory() => {
                let ((parent, name), mode) = (parts(place), tag.0.into());
                if self.world.chance(75) {
                    Op::MkdirInShard {
                        parent,
                        name,
                        mode,
                        shard: self.generator().shard(),
                    }
                } else {
                    Op::Mkdir { parent, name, mode }
                }
            }
            Step::Unlink(place) => {
                let (parent, name) = parts(place);
                Op::Unlink { parent, name }
            }
            Step::Rmdir(place) => {
                let (parent, name) = parts(place);
                Op::Rmdir { parent, name }
            }
            Step::Rename(from, to, mode) => {
                let ((from, from_name), (to, to_name)) = (parts(from), parts(to));
                Op::Rename {
                    from,
                    from_name,
                    to,
                    to_name,
                    mode: *mode,
                }
            }
            Step::SetOwner(inode, owner) => Op::SetAttr {
                inode: *inode,
                set: SetAttr {
                    uid: Some(Uid(*owner)),
                    ..SetAttr::default()
                },
            },
            Step::Create(..) | Step::Undelete(..) | Step::DeleteSnapshot(..) => return None,
        })
    }

    async fn change_in_list(&self) -> Option<()> {
        let next = || self.generator().step(true);
        let steps = vec![next()?, next()?];
        let list = Op::List {
            expectations: Vec::new(),
            ops: steps
                .iter()
                .map(|step| self.op(step))
                .collect::<Option<_>>()?,
        };
        let start = self.begin();
        let result = self.client.mutate(list).await;
        if let Ok(OpReply::List(replies)) = &result {
            self.world.count("lists");
            for (step, reply) in steps.iter().zip(replies) {
                self.generator().handle_done(step, reply);
            }
        }
        self.record(start, Call::Change(steps), &result);
        Some(())
    }

    async fn change_in_transaction(&self) -> Option<()> {
        let (mut transaction, mut steps, mut intended) =
            (self.client.transaction(), Vec::new(), Vec::new());
        for _ in 0..self.world.number(1..4) {
            let by_inode = self.generator().step(false)?;
            let step = self.generator().by_path(&by_inode)?;
            intended.push(by_inode);
            match &step {
                Step::Create(place, tag) if tag.is_directory() => {
                    transaction.mkdir(&path(place), tag.0)
                }
                Step::Create(place, tag) => {
                    let to = Destination {
                        path: path(place),
                        name_in_directory: None,
                    };
                    transaction.upload(to, Upload::Bytes(contents(*tag).into(), tag.0.into()))
                }
                Step::Unlink(place) => transaction.remove(&path(place), Removal::File),
                Step::Rmdir(place) => transaction.remove(&path(place), Removal::EmptyDirectory),
                Step::Rename(from, to, _) => transaction.rename(&path(from), &path(to)),
                other => unreachable!("{other:?} is not generated"),
            };
            steps.push(step);
        }
        let start = self.begin();
        let result = Box::pin(transaction.commit()).await;
        let result = result.map_err(|failure| failure.error);
        self.record(start, Call::Change(steps), &result);
        result.ok()?;
        self.world.count("transactions");
        for step in intended {
            self.generator().handle_done(&step, &OpReply::Nothing);
            if let Step::Create(Place::In(dir, name), _) = step {
                Box::pin(self.lookup(dir, name)).await;
            }
        }
        Some(())
    }

    async fn set_owner(&self, inode: InodeId) -> Option<()> {
        let owner = lock(&self.recorder).number();
        self.apply(Step::SetOwner(inode, owner.into())).await
    }

    async fn undelete(&self) -> Option<()> {
        let dir = self.generator().last_removal?;
        let reply = self.client.read(Read::Removed { dir, after: None }).await;
        let ReadReply::Removed(all) = unless_failed(reply)? else {
            panic!("unexpected reply to a read of removed names");
        };
        let removed = self.world.pick(&all)?;
        self.generator().handle_attr(&removed.attr);
        let place = self.generator().any_place();
        let (to, to_name) = parts(&place);
        let undelete = Op::Undelete {
            dir,
            name: removed.name,
            at: removed.at,
            to,
            to_name,
        };
        let start = self.begin();
        let result = self.client.mutate(undelete).await;
        let step = Step::Undelete(removed.attr.inode, place);
        if let Ok(reply) = &result {
            self.world.count("undeletes");
            self.generator().handle_done(&step, reply);
        }
        self.record(start, Call::Change(vec![step]), &result);
        Some(())
    }

    /// The model does not know policies. The shadows of the directory must agree with it in the end.
    async fn set_policy(&self, dir: InodeId) -> Option<()> {
        let seconds = self.world.pick(&[0, 1, 5, UNDELETE_MAX]);
        unless_failed(self.client.mutate(Op::SetUndelete { dir, seconds }).await).map(drop)
    }

    async fn take_snapshot(&self, dir: InodeId) -> Option<()> {
        let dir = if self.world.chance(30) { InodeId::ROOT } else { dir };
        let number = lock(&self.recorder).number();
        let (name, start) = (number.to_string().into_bytes(), self.begin());
        let result = self.client.mutate(Op::TakeSnapshot { dir, name }).await;
        self.record(start, Call::Snapshot(dir, number, Tree::new()), &result);
        if let Ok(OpReply::Snapshot(snapshot)) = result {
            self.world.count("snapshots");
            self.generator().snapshots.push((number, snapshot));
        }
        Some(())
    }

    async fn delete_snapshot(&self) -> Option<()> {
        let (number, snapshot) = self.generator().snapshots.pop()?;
        match Box::pin(read_snapshot(&self.client, &snapshot)).await {
            Ok(tree) => lock(&self.recorder).note_snapshot(number, tree),
            // No replica has answered in time. The final check reads the snapshot again.
            Err(error) if error.code == Code::Io => return None,
            Err(error) => {
                assert!(
                    Outcome::of_error(&error).is_none(),
                    "snapshot {number}: {error}"
                );
                return None;
            }
        }
        let start = self.begin();
        let result = self
            .client
            .change_snapshot(&snapshot, SnapshotChange::Delete)
            .await;
        let step = Step::DeleteSnapshot(snapshot.dir, number);
        self.record(start, Call::Change(vec![step]), &result);
        Some(())
    }

    async fn lookup(&self, dir: InodeId, name: Name) -> Option<()> {
        let start = self.begin();
        let result = self.client.lookup(dir, &bytes(name)).await;
        let found = result.as_ref().ok().map(|attr| attr.inode);
        self.record(start, Call::Lookup(Place::In(dir, name), found), &result);
        self.generator().handle_entry(dir, name, &result.ok()?);
        Some(())
    }

    async fn list(&self, dir: InodeId) -> Option<()> {
        let start = self.begin();
        let result = self.client.list_page(dir, None, 100, false).await;
        let entries = result.iter().flat_map(|page| &page.entries);
        let listed: Vec<_> = entries
            .map(|entry| (Name::from(entry.name[0]), entry.inode))
            .collect();
        self.record(start, Call::List(dir, listed.clone()), &result);
        result.ok()?;
        let new_names = self.generator().handle_list(dir, &listed);
        for name in new_names {
            self.lookup(dir, name).await;
        }
        Some(())
    }

    async fn read_owner(&self, inode: InodeId) -> Option<()> {
        let start = self.begin();
        let result = self.client.stat_inode(inode).await;
        let owner = result.as_ref().map_or(0, |attr| attr.uid.0);
        self.record(start, Call::Owner(inode, owner), &result);
        Some(())
    }
}

/// The result of a call that the model does not know. Its error must still be one that faults or races explain.
fn unless_failed<T>(result: Result<T>) -> Option<T> {
    result.map_err(|error| Outcome::of_error(&error)).ok()
}
