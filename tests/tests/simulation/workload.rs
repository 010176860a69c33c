//! Runs random calls through the real client library, and records their history.

use crate::generator::Generator;
use crate::history::{Event, Outcome};
use crate::model::{Call, Name, Place, Step, Tag, Tree};
use crate::trees::{contents, read_tree};
use crate::world::{World, lock};
use quarry_client::{Client, Piece, PublishOptions, Source, Upload};
use quarry_common::Result;
use quarry_common::ids::{InodeId, Uid};
use quarry_common::wire::meta::{
    Destination, Op, OpReply, Removal, SetAttr, Snapshot, SnapshotChange,
};
use std::sync::{Arc, Mutex};

/// The history of all clients.
#[derive(Default)]
pub struct Recorder {
    pub events: Vec<Event>,
    /// Counts the starts and ends of calls.
    clock: u64,
    /// Numbers tags, owners and snapshots.
    numbers: u16,
}

impl Recorder {
    pub fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// Notes what a snapshot shows. It must show the same whenever it is read.
    pub fn note_snapshot(&mut self, number: u16, shown: Tree) {
        for event in &mut self.events {
            if let Call::Snapshot(_, taken, tree) = &mut event.call
                && *taken == number
            {
                assert!(
                    tree.is_empty() || *tree == shown,
                    "snapshot {number} has changed"
                );
                tree.clone_from(&shown);
            }
        }
    }
}

/// One client, which makes one call at a time.
pub struct Worker {
    pub world: Arc<World>,
    pub client: Client,
    pub recorder: Arc<Mutex<Recorder>>,
    /// The snapshots that it has taken and not tried to delete.
    pub snapshots: Vec<(u16, Snapshot)>,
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
    fn number(&self) -> u16 {
        let mut recorder = lock(&self.recorder);
        recorder.numbers += 1;
        recorder.numbers
    }

    fn begin(&self) -> u64 {
        lock(&self.recorder).tick()
    }

    fn record<T>(&self, start: u64, call: Call, result: &Result<T>) {
        let error = result.as_ref().err();
        self.world
            .trace(format_args!("{start}: {call:?}: {error:?}"));
        let Some(outcome) = error.map_or(Some(Outcome::Done), Outcome::of_error) else {
            self.world.count("calls-without-effect");
            return;
        };
        self.world.count(match outcome {
            Outcome::Done => "calls-done",
            Outcome::Refused(_) => "calls-refused",
            Outcome::Unknown => "calls-unknown",
        });
        let mut recorder = lock(&self.recorder);
        let end = recorder.tick();
        recorder.events.push(Event {
            start,
            end,
            call,
            outcome,
        });
    }

    /// Makes this many calls, most of them in quick succession.
    pub async fn run(&mut self, calls: u32) {
        let world = Arc::clone(&self.world);
        for _ in 0..calls {
            world
                .pause(if world.chance(25) { 20..600 } else { 0..4 })
                .await;
            match world.number(0..100) {
                0..47 => Box::pin(self.change()).await,
                47..53 => Box::pin(self.change_in_list()).await,
                53..62 => Box::pin(self.change_in_transaction()).await,
                62..70 => Box::pin(self.set_owner()).await,
                70..74 => Box::pin(self.undelete()).await,
                74..76 => Box::pin(self.set_policy()).await,
                76..82 => Box::pin(self.take_snapshot()).await,
                82..85 => Box::pin(self.delete_snapshot()).await,
                _ => Box::pin(self.read()).await,
            };
        }
    }

    /// Creates a directory somewhere.
    pub async fn mkdir(&self) -> Option<()> {
        let place = Generator::new(&self.world).any_place()?;
        self.apply(Step::Create(place, Tag::new(self.number(), true)))
            .await
    }

    async fn change(&self) -> Option<()> {
        let step = Generator::new(&self.world).step(self.number())?;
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
                Box::pin(published).await.map(drop)
            }
            step => Box::pin(self.client.mutate(self.op(step)?)).await.map(drop),
        };
        self.record(start, Call::Change(vec![step]), &result);
        Some(())
    }

    /// The operation for a step that needs no data.
    fn op(&self, step: &Step) -> Option<Op> {
        Some(match step {
            Step::Create(place, tag) if tag.is_directory() => {
                let ((parent, name), mode) = (parts(place), tag.0.into());
                match self.world.chance(75) {
                    true => Op::MkdirInShard {
                        parent,
                        name,
                        mode,
                        shard: self.world.any_shard(),
                    },
                    false => Op::Mkdir { parent, name, mode },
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
        let generator = Generator::new(&self.world);
        let steps = vec![
            generator.step(self.number())?,
            generator.step(self.number())?,
        ];
        let list = Op::List {
            expectations: Vec::new(),
            ops: steps
                .iter()
                .map(|step| self.op(step))
                .collect::<Option<_>>()?,
        };
        let start = self.begin();
        let result = self.client.mutate(list).await;
        self.record(start, Call::Change(steps), &result);
        Some(())
    }

    async fn change_in_transaction(&self) -> Option<()> {
        let mut generator = Generator::new(&self.world);
        generator.uses_paths = true;
        let (mut transaction, mut steps) = (self.client.transaction(), Vec::new());
        for _ in 0..self.world.number(1..4) {
            let step = generator.step(self.number())?;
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
        Some(())
    }

    async fn set_owner(&self) -> Option<()> {
        let inode = Generator::new(&self.world).entry()?.inode;
        self.apply(Step::SetOwner(inode, self.number().into()))
            .await
    }

    async fn undelete(&self) -> Option<()> {
        let generator = Generator::new(&self.world);
        let (removed, at) = generator.removed()?;
        let place = generator.any_place()?;
        let (to, to_name) = parts(&place);
        let undelete = Op::Undelete {
            dir: removed.dir,
            name: bytes(removed.name),
            at,
            to,
            to_name,
        };
        let start = self.begin();
        let result = self.client.mutate(undelete).await;
        let step = Step::Undelete(removed.inode, place);
        self.record(start, Call::Change(vec![step]), &result);
        Some(())
    }

    /// The model does not know policies. The shadows of the directory must agree with it in the end.
    async fn set_policy(&self) -> Option<()> {
        let dir = Generator::new(&self.world).directory();
        let seconds = Some(self.world.number(0..6) as u32);
        let error = self
            .client
            .mutate(Op::SetUndelete { dir, seconds })
            .await
            .err()?;
        Outcome::of_error(&error).map(drop)
    }

    async fn take_snapshot(&mut self) -> Option<()> {
        let dir = match self.world.chance(40) {
            true => InodeId::ROOT,
            false => Generator::new(&self.world).directory(),
        };
        let (number, start) = (self.number(), self.begin());
        let name = number.to_string().into_bytes();
        let result = self.client.mutate(Op::TakeSnapshot { dir, name }).await;
        self.record(start, Call::Snapshot(dir, number, Tree::new()), &result);
        if let Ok(OpReply::Snapshot(snapshot)) = result {
            self.world.count("snapshots");
            self.snapshots.push((number, snapshot));
        }
        Some(())
    }

    async fn delete_snapshot(&mut self) -> Option<()> {
        let (number, snapshot) = self.snapshots.pop()?;
        let past = self.client.in_snapshot(&snapshot, b"/");
        match Box::pin(read_tree(&self.world, &past, snapshot.dir)).await {
            Ok((tree, _)) => lock(&self.recorder).note_snapshot(number, tree),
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

    async fn read(&self) -> Option<()> {
        let entry = Generator::new(&self.world).entry()?;
        let start = self.begin();
        match self.world.number(0..3) {
            0 => {
                let result = self.client.lookup(entry.dir, &bytes(entry.name)).await;
                let found = result.as_ref().ok().map(|attr| attr.inode);
                let place = Place::In(entry.dir, entry.name);
                self.record(start, Call::Lookup(place, found), &result);
            }
            1 => {
                let result = self.client.list_page(entry.dir, None, 100, false).await;
                let entries = result.iter().flat_map(|page| &page.entries);
                let listed = entries.map(|entry| (Name::from(entry.name[0]), entry.inode));
                self.record(start, Call::List(entry.dir, listed.collect()), &result);
            }
            _ => {
                let result = self.client.stat_inode(entry.inode).await;
                let owner = result.as_ref().map_or(0, |attr| attr.uid.0);
                self.record(start, Call::Owner(entry.inode, owner), &result);
            }
        }
        Some(())
    }
}
