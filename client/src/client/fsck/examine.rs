//! Checks a batch of chunks on their disks.
//!
//! Files are deleted and placement groups move during a check, so one bad answer proves nothing. A finding counts only
//! if the disks give it twice, and each time the leader confirms afterwards that the chunk is still referenced, with the
//! same length and CRC, and that its row has not changed.

use super::FsckOptions;
use super::disks::{Disks, Location, PoolAccess};
use super::judge::{Finding, Verdicts, expected_locations, fallback_locations};
use crate::client::Client;
use crate::meta::expect_reply;
use quarry_common::error::{Error, Result};
use quarry_common::ids::{ChunkId, PoolId, ShardId};
use quarry_common::map::DiskState;
use quarry_common::wire::data::inspect::{CHECK_CHUNKS_MAX, Verdict};
use quarry_common::wire::meta::CommittedChunk;
use quarry_common::wire::meta::fsck::{ChunkPage, FsckOp, FsckReply};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinSet};

/// How many times in a row a finding must be seen.
const SIGHTINGS: u32 = 2;

/// The limit on attempts to confirm a finding, and the pause between those that a change has made necessary.
const ATTEMPTS_MAX: u32 = 30;
const PAUSE: Duration = Duration::from_millis(200);

/// The limit on the bytes of a batch of a deep check, so that progress is reported and the map stays recent.
const DEEP_BATCH_LEN_MAX: u64 = 1 << 30;

/// The result for a batch.
pub struct Examined {
    pub pool: PoolId,
    pub chunks: u64,
    pub bytes: u64,
    pub findings: Vec<Finding>,
}

/// The state that the tasks of one check share.
pub struct Checker {
    pub client: Client,
    pub disks: Disks,
    deep: bool,
    repair: bool,
}

/// A chunk that is not known to be clean.
struct Suspect {
    chunk: CommittedChunk,
    verdicts: Verdicts,
    sightings: u32,
}

impl Suspect {
    fn new(chunk: CommittedChunk) -> Suspect {
        Suspect {
            chunk,
            verdicts: Verdicts::new(),
            sightings: 0,
        }
    }
}

/// For each location, the chunks to ask it about, each with its position in the caller's list.
type Questions = BTreeMap<Location, Vec<(usize, CommittedChunk)>>;

pub fn task_failed(error: JoinError) -> Error {
    Error::bug(format!("a task failed: {error}"))
}

impl Checker {
    pub fn new(client: Client, options: &FsckOptions) -> Checker {
        Checker {
            disks: Disks::new(Arc::clone(&client.context.shared.data.transport)),
            client,
            deep: options.deep,
            repair: options.repair,
        }
    }

    /// Sends a request that is answered with chunks.
    pub async fn page(&self, shard: ShardId, op: FsckOp) -> Result<ChunkPage> {
        let reply = self.client.fsck_request(shard, op).await?;
        expect_reply!(reply, FsckReply::Chunks(page) => page, "a page of chunks")
    }

    /// Returns the subset of `chunks` that is referenced now, and a map that is at least as new as that answer.
    pub async fn lookup(
        &self,
        pool: PoolId,
        chunks: Vec<ChunkId>,
    ) -> Result<(PoolAccess, Vec<CommittedChunk>)> {
        // Only the shard that granted a chunk's id knows its references.
        let mut by_shard: BTreeMap<ShardId, Vec<ChunkId>> = BTreeMap::new();
        for chunk in chunks {
            by_shard.entry(chunk.shard()).or_default().push(chunk);
        }
        let (shard, chunks) = by_shard.pop_first().unwrap_or((ShardId::FIRST, Vec::new()));
        let mut page = self.page(shard, FsckOp::Lookup { pool, chunks }).await?;
        for (shard, chunks) in by_shard {
            let more = self.page(shard, FsckOp::Lookup { pool, chunks }).await?;
            page.chunks.extend(more.chunks);
            page.fragment_crcs.extend(more.fragment_crcs);
            page.epoch = page.epoch.max(more.epoch);
        }
        Ok((self.access(pool, &page).await?, page.chunks))
    }

    /// The capability of a page, and a map that is at least as new as the page.
    pub async fn access(&self, pool: PoolId, page: &ChunkPage) -> Result<PoolAccess> {
        let mut map = self.client.map_with_rows(page.epoch).await?;
        while map.epoch < page.epoch {
            map = self.client.update_map().await?;
        }
        let ids = page.chunks.iter().map(|chunk| chunk.chunk);
        let settings = map.topology.pools.get(&pool);
        Ok(PoolAccess {
            pool,
            scheme: settings.and_then(|settings| settings.redundancy.scheme()),
            fragment_crcs: Arc::new(ids.zip(page.fragment_crcs.iter().cloned()).collect()),
            capability: page.capability.clone(),
            map,
        })
    }

    /// Checks chunks in batches, repairs them if that was asked for, and sends the results.
    pub async fn check(
        self: &Arc<Self>,
        access: &PoolAccess,
        mut chunks: &[CommittedChunk],
        results: &mpsc::Sender<Examined>,
    ) -> Result<()> {
        while !chunks.is_empty() {
            let mut count = 0;
            let mut bytes = 0;
            while count < chunks.len().min(CHECK_CHUNKS_MAX)
                && (!self.deep || bytes < DEEP_BATCH_LEN_MAX)
            {
                bytes += u64::from(chunks[count].len);
                count += 1;
            }
            let (batch, rest) = chunks.split_at(count);
            chunks = rest;
            let mut findings = self.examine(access.clone(), batch, self.deep).await?;
            if self.repair {
                Box::pin(self.repair_all(access.pool, &mut findings)).await?;
            } else if self.deep {
                Box::pin(self.report_losses(access, &findings)).await?;
            }
            let examined = Examined {
                pool: access.pool,
                chunks: count as u64,
                bytes,
                findings,
            };
            let abandoned = |_| Error::bug("the results of a check have no receiver");
            results.send(examined).await.map_err(abandoned)?;
        }
        Ok(())
    }

    /// Returns a finding for each chunk that is not clean.
    pub async fn examine(
        self: &Arc<Self>,
        mut access: PoolAccess,
        chunks: &[CommittedChunk],
        deep: bool,
    ) -> Result<Vec<Finding>> {
        let pool = access.pool;
        let mut suspects: Vec<Suspect> = chunks.iter().copied().map(Suspect::new).collect();
        let mut findings = Vec::new();
        for attempt in 0..ATTEMPTS_MAX {
            if attempt >= SIGHTINGS {
                tokio::time::sleep(PAUSE).await;
            }
            let seen = self.ask_groups(&access, suspects, deep).await?;
            suspects = Vec::new();
            if seen.is_empty() {
                break;
            }
            let ids = seen.iter().map(|(suspect, _)| suspect.chunk.chunk);
            let (newer, referenced) = self.lookup(pool, ids.collect()).await?;
            let referenced = referenced.into_iter().map(|chunk| (chunk.chunk, chunk));
            let referenced: BTreeMap<ChunkId, CommittedChunk> = referenced.collect();
            for (mut suspect, finding) in seen {
                let id = suspect.chunk.chunk;
                let Some(&now) = referenced.get(&id) else {
                    continue;
                };
                let has_moved = access.map.locate(pool, id)?.1 != newer.map.locate(pool, id)?.1;
                suspect.sightings += 1;
                if now != suspect.chunk || has_moved {
                    suspects.push(Suspect::new(now));
                } else if suspect.sightings < SIGHTINGS {
                    suspects.push(suspect);
                } else {
                    findings.push(finding);
                }
            }
            // Fragments never change, and earlier findings still need their CRCs.
            access = PoolAccess {
                fragment_crcs: access.fragment_crcs,
                ..newer
            };
            if suspects.is_empty() {
                break;
            }
        }
        self.search_outside(&access, &mut findings, deep).await?;
        findings.extend(suspects.into_iter().map(|suspect| Finding {
            is_unsettled: true,
            ..Finding::new(pool, access.scheme, suspect.chunk)
        }));
        Ok(findings)
    }

    /// Asks the members and holders that have not shown a good replica yet, and returns the chunks that are not clean.
    async fn ask_groups(
        self: &Arc<Self>,
        access: &PoolAccess,
        mut suspects: Vec<Suspect>,
        deep: bool,
    ) -> Result<Vec<(Suspect, Finding)>> {
        for suspect in &mut suspects {
            let verdicts = &mut suspect.verdicts;
            verdicts.retain(|_, verdict| *verdict == Verdict::Good);
        }
        for is_fallback in [false, true] {
            let mut questions = Questions::new();
            for (at, suspect) in suspects.iter().enumerate() {
                let (_, row) = access.map.locate(access.pool, suspect.chunk.chunk)?;
                let mut locations = if is_fallback {
                    fallback_locations(row, access.scheme, &suspect.verdicts)
                } else {
                    expected_locations(row, access.scheme)
                };
                locations.retain(|location| !suspect.verdicts.contains_key(location));
                for location in locations {
                    let expected = access.expected(suspect.chunk, location.1)?;
                    questions.entry(location).or_default().push((at, expected));
                }
            }
            let record = |at: usize, location: Location, verdict: Option<Verdict>| {
                let answer = verdict.map(|verdict| (location, verdict));
                suspects[at].verdicts.extend(answer);
            };
            self.ask(access, questions, deep, record).await?;
        }
        let mut seen = Vec::new();
        for suspect in suspects {
            let (_, row) = access.map.locate(access.pool, suspect.chunk.chunk)?;
            let finding = Finding::new(access.pool, access.scheme, suspect.chunk);
            let finding = finding.judge(row, &suspect.verdicts);
            if !finding.is_clean() {
                seen.push((suspect, finding));
            }
        }
        Ok(seen)
    }

    /// Asks all other disks for the replicas and fragments that placement groups lack.
    async fn search_outside(
        self: &Arc<Self>,
        access: &PoolAccess,
        findings: &mut [Finding],
        deep: bool,
    ) -> Result<()> {
        let disks = &access.map.topology.disks;
        let mut questions = Questions::new();
        for (at, finding) in findings.iter().enumerate() {
            for fragment in finding.to_search() {
                let expected = access.expected(finding.chunk, fragment)?;
                let (_, row) = access.map.locate(access.pool, finding.chunk.chunk)?;
                let inside = row.sources();
                for &disk in disks.keys().filter(|disk| !inside.contains(disk)) {
                    questions
                        .entry((disk, fragment))
                        .or_default()
                        .push((at, expected));
                }
            }
        }
        let record = |at: usize, location: Location, verdict: Option<Verdict>| {
            // A disk that is out and outside the group is not expected to answer.
            if verdict.is_some() || disks[&location.0].state != DiskState::Out {
                findings[at].add_outsider(location, verdict);
            }
        };
        self.ask(access, questions, deep, record).await
    }

    /// Asks the disks concurrently, and passes each verdict or its absence to `record`.
    async fn ask(
        self: &Arc<Self>,
        access: &PoolAccess,
        questions: Questions,
        deep: bool,
        mut record: impl FnMut(usize, Location, Option<Verdict>),
    ) -> Result<()> {
        let mut requests = JoinSet::new();
        for (location, asked) in questions {
            let checker = Arc::clone(self);
            let access = access.clone();
            requests.spawn(async move {
                let (places, chunks): (Vec<usize>, Vec<CommittedChunk>) = asked.into_iter().unzip();
                let verdicts = checker.disks.check(&access, location, &chunks, deep).await;
                (location, places, verdicts)
            });
        }
        while let Some(answer) = requests.join_next().await {
            let (location, places, verdicts) = answer.map_err(task_failed)?;
            for (index, at) in places.into_iter().enumerate() {
                record(at, location, verdicts.get(index).copied());
            }
        }
        Ok(())
    }
}
