//! No read, cached or not, shows a state older than a change that had returned before the read began.
//!
//! Every client inspects its cache at the instant when any change returns, or as soon as it resumes.

use super::member::{Member, read_number};
use crate::world::lock;
use quarry_client::Client;
use quarry_common::error::{Code, Result};
use quarry_common::ids::{InodeId, Uid};
use quarry_common::wire::meta::{DirEntry, RenameMode, SetAttr};
use quarry_simulator::now;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Something that clients cache. The number selects the directory.
#[derive(Clone, Copy, Debug)]
pub enum Item {
    Owner(usize),
    Contents(usize),
    /// The name of a file that is renamed from 0 to 1, 2 and so on, and changes its directory at every other step.
    Name,
}

impl Item {
    pub const ALL: [Item; 5] = [
        Item::Owner(0),
        Item::Owner(1),
        Item::Contents(0),
        Item::Contents(1),
        Item::Name,
    ];
}

/// When the write of each value began and returned. A failed write never returns, since it may take effect at any time.
struct Register(Mutex<Vec<(Duration, Duration)>>);

impl Default for Register {
    fn default() -> Register {
        Register(Mutex::new(vec![Default::default()]))
    }
}

impl Register {
    fn begin_write(&self) -> u64 {
        let (began, mut writes) = (now(), lock(&self.0));
        writes.push((began, Duration::MAX));
        writes.len() as u64 - 1
    }

    fn end_write(&self, value: u64) {
        lock(&self.0)[value as usize].1 = now();
    }

    /// Returns the check for a read that begins now.
    fn begin_read(&self) -> impl Fn(&str, u64) {
        let newest = lock(&self.0)
            .iter()
            .rposition(|(_, returned)| *returned < Duration::MAX)
            .unwrap();
        move |what: &str, value: u64| {
            let writes = lock(&self.0);
            let (began, returned) = writes[newest];
            let is_current = writes
                .get(value as usize)
                .is_some_and(|(_, ended)| *ended >= began);
            assert!(
                is_current,
                "stale {what}: it shows {value}, but the write of {newest} returned at {returned:?}"
            );
        }
    }
}

/// The greatest names of the moving file.
#[derive(Clone, Copy, Default)]
struct Moves {
    returned: u64,
    applied: u64,
    begun: u64,
}

pub struct Coherence {
    files: [InodeId; 2],
    owners: [Register; 2],
    contents: [Register; 2],
    moves: Mutex<Moves>,
}

impl Coherence {
    pub async fn create(admin: &Client, dirs: [InodeId; 2]) -> Coherence {
        let create =
            async |dir, name: &[u8]| admin.create_in(dir, name, 0o644, true).await.unwrap().inode;
        create(dirs[0], b"0").await;
        Coherence {
            files: [
                create(dirs[0], b"file").await,
                create(dirs[1], b"file").await,
            ],
            owners: Default::default(),
            contents: Default::default(),
            moves: Mutex::default(),
        }
    }
}

impl Member {
    pub async fn change(self, item: Item) -> Result<()> {
        let (state, client) = (&self.shared.coherence, &self.client);
        tracing::debug!("changing {item:?}");
        let value = match item {
            Item::Owner(side) => {
                let value = state.owners[side].begin_write();
                let set = SetAttr {
                    uid: Some(Uid(value as u32)),
                    ..SetAttr::default()
                };
                client.set_attr_inode(state.files[side], set).await?;
                state.owners[side].end_write(value);
                value
            }
            Item::Contents(side) => {
                let (file, _) = client.open_shared(state.files[side]).await?;
                let value = state.contents[side].begin_write();
                file.write_at(0, self.record(value)).await?;
                file.sync().await?;
                state.contents[side].end_write(value);
                value
            }
            Item::Name => self.rename().await?,
        };
        tracing::debug!("changed {item:?} to {value}");
        self.shared.world.count("changes-of-cached-items");
        for member in self.shared.members() {
            member.start(|member| async move {
                member.inspect_cache();
                // This reads the cached attributes and extents, if there are any.
                if let Item::Contents(side) = item {
                    member.read_contents(side).await?;
                }
                Ok(())
            });
        }
        Ok(())
    }

    fn place(&self, number: u64) -> (InodeId, Vec<u8>) {
        (
            self.shared.dirs[number as usize / 2 % 2],
            number.to_string().into_bytes(),
        )
    }

    fn moves(&self) -> Moves {
        *lock(&self.shared.coherence.moves)
    }

    /// Like a consumer of a queue, finds out without the cache whether a rename in progress has been applied.
    pub async fn follow_rename(self) -> Result<()> {
        let begun = self.moves().begun;
        let (dir, name) = self.place(begun);
        let page = self.client.list_page(dir, None, 100, false).await?;
        if page.entries.iter().any(|entry| entry.name == name) {
            let mut moves = lock(&self.shared.coherence.moves);
            moves.applied = moves.applied.max(begun);
        }
        self.change(Item::Name).await
    }

    async fn rename(&self) -> Result<u64> {
        let (moves, next) = (&self.shared.coherence.moves, self.moves().applied + 1);
        lock(moves).begun = next;
        let (from, to) = (self.place(next - 1), self.place(next));
        let renamed = self
            .client
            .rename_in((from.0, &from.1), (to.0, &to.1), RenameMode::Replace)
            .await;
        let mut moves = lock(moves);
        match renamed {
            Ok(()) => moves.returned = moves.returned.max(next),
            // Another call has renamed it, and may not have returned yet.
            Err(error) if error.code == Code::NotFound => {}
            Err(error) => return Err(error),
        }
        moves.applied = moves.applied.max(next);
        Ok(moves.returned)
    }

    /// Reads an item, which also caches it.
    pub async fn read(self, item: Item) -> Result<()> {
        let (state, client, oldest) = (&self.shared.coherence, &self.client, self.moves().returned);
        match item {
            Item::Owner(side) => {
                let check = state.owners[side].begin_read();
                check(
                    "stat",
                    client.stat_inode(state.files[side]).await?.uid.0.into(),
                );
            }
            Item::Contents(side) => self.read_contents(side).await?,
            Item::Name => {
                let number = oldest + self.shared.world.number(0..2);
                let (dir, name) = self.place(number);
                if self.shared.world.chance(50) {
                    client.stat_inode(dir).await?;
                    let page = client.list_page(dir, None, 100, true).await?;
                    self.check_listing("listing", oldest, dir, &page.entries);
                } else {
                    match client.lookup(dir, &name).await {
                        Err(error) if error.code != Code::NotFound => return Err(error),
                        found => self.check_lookup("lookup", oldest, number, found.is_ok()),
                    }
                }
            }
        }
        self.inspect_cache();
        Ok(())
    }

    async fn read_contents(&self, side: usize) -> Result<()> {
        let state = &self.shared.coherence;
        let check = state.contents[side].begin_read();
        let (file, _) = self.client.open_shared(state.files[side]).await?;
        check("read after open", read_number(&file).await?);
        self.shared.world.count("reads-after-open");
        // The next open finds the extents cached for as long as the file stays open.
        self.machine.spawn(async move {
            tokio::time::sleep(Duration::from_secs(5)).await;
            drop(file);
        });
        Ok(())
    }

    /// Checks every answer that a mount would give from the cache.
    fn inspect_cache(&self) {
        let (state, world) = (&self.shared.coherence, &self.shared.world);
        for (side, dir) in self.shared.dirs.into_iter().enumerate() {
            let (check, oldest) = (state.owners[side].begin_read(), self.moves().returned);
            let (cache, now) = (self.client.metadata_cache_of(dir), Instant::now());
            if let Some(attr) = cache.attr(state.files[side], now) {
                check("cached stat", attr.uid.0.into());
                world.count("cached-stats");
            }
            if let Some(entries) = cache.entries(dir, 100, now) {
                self.check_listing("cached listing", oldest, dir, &entries);
                world.count("cached-listings");
            }
            for number in oldest.saturating_sub(3)..oldest + 2 {
                let (parent, name) = self.place(number);
                let found = cache
                    .name(dir, &name, now)
                    .or(cache.is_complete(dir, now).then_some(None));
                if let Some(found) = found.filter(|_| parent == dir) {
                    self.check_lookup("cached lookup", oldest, number, found.is_some());
                    world.count(found.map_or("cached-negative-lookups", |_| "cached-lookups"));
                }
            }
        }
    }

    fn check_lookup(&self, what: &str, oldest: u64, number: u64, exists: bool) {
        let possible = oldest..=self.moves().begun;
        let fits = possible.clone().any(|name| (name == number) == exists);
        assert!(
            fits,
            "stale {what} of {number} (exists: {exists}): the name is in {possible:?}"
        );
    }

    fn check_listing(&self, what: &str, oldest: u64, dir: InodeId, entries: &[DirEntry]) {
        let number = |entry: &DirEntry| String::from_utf8_lossy(&entry.name).parse().ok();
        let shown: Vec<u64> = entries.iter().filter_map(number).collect();
        let possible = oldest..=self.moves().begun;
        let fits = |name| shown == (self.place(name).0 == dir).then_some(name).as_slice();
        assert!(
            possible.clone().any(fits),
            "stale {what} of {dir}: it shows {shown:?}, but the name is in {possible:?}"
        );
    }
}
