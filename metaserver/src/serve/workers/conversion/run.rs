//! Runs the jobs of a pass continuously: the scan fills the queue, and a job starts whenever another has ended.
//!
//! The cursor stays at the first job that has not ended, so a new leader skips nothing. A job that fails is left to the
//! next pass. A window is scanned again after its chunks were combined, so that the same pass converts the result.

use super::chunk::{Job, Outcome, Work};
use super::claims::Orders;
use super::queue::{BUSY_GROUPS_MAX, Popped, Queue, Slots, Waiting};
use super::{Chunk, SCAN_PAUSE};
use crate::serve::ShardService;
use crate::serve::workers::merging::replaced_by;
use crate::serve::workers::own_session::Ids;
use quarry_common::ids::{DiskId, InodeId, SessionId};
use quarry_common::map::DiskState;
use quarry_common::wire::meta::workers::TEXT_LEN_MAX;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::contents::extents::Overwritten;
use quarry_metaserver_state::contents::policies::{
    PassRecord, PoliciesRecord, Position, Selector, Survey,
};
use quarry_metaserver_state::format::span::window_start;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};

/// A page of the scan ends with this many jobs.
const PAGE_JOBS: usize = 512;

/// The number of parts of a combined chunk that take about the memory of a plain job.
const PARTS_PER_SIZE: usize = 16;

/// How many ids are tried to find a healthy placement group.
const IDS_TRIED_MAX: usize = 256;

/// A session takes new jobs for this long, or until it has used this many ids. Its chunks can be neither converted nor
/// collected before it ends.
const SESSION_FOR: Duration = Duration::from_secs(5);
const SESSION_IDS_MAX: usize = 65_536;

/// How long a disk that did not answer gets new chunks only if no group lacks it.
const AVOID_FOR: Duration = Duration::from_secs(60);

/// Identifies a job, and orders the jobs as the scan does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Ticket {
    inode: InodeId,
    offset: u64,
    number: u64,
}

impl Ticket {
    fn position(self) -> Position {
        let Ticket { inode, offset, .. } = self;
        Position { inode, offset }
    }
}

/// A session that the jobs of a few seconds share.
#[derive(Default)]
struct SharedSession {
    ids: Ids,
    ids_used: usize,
    running: usize,
    /// The new chunks of the jobs that failed.
    garbage: Vec<Chunk>,
    /// The jobs that have finished combining, and the chunks that they have replaced.
    combined: Vec<(Ticket, Overwritten)>,
}

/// The bookkeeping of a running job.
struct Started {
    ticket: Ticket,
    slots: Slots,
    /// The key of its session.
    session: Instant,
    new: Chunk,
    /// Set for a job that combines chunks.
    replaced: Option<Overwritten>,
}

/// The part of a pass that one leader runs without a pause.
pub(super) struct Run {
    service: Arc<ShardService>,
    began: Instant,
    policies: PoliciesRecord,
    pass: PassRecord,
    orders: watch::Sender<Orders>,
    /// Where and when the scan continues.
    scan_from: Option<Position>,
    scan_at: Instant,
    /// The latest combined window. Each window gets one attempt, so that neither failures nor writers stall the cursor.
    combined_until: Option<Position>,
    queue: Queue<(Ticket, Work)>,
    tickets: u64,
    /// The jobs that hold the cursor back. A conversion comes with its source and length.
    unfinished: BTreeMap<Ticket, Option<(Chunk, u32)>>,
    /// The sources of the unfinished conversions. The scan finds a shared chunk once for each file.
    sources: HashSet<Chunk>,
    /// By the time at which they were opened.
    sessions: BTreeMap<Instant, SharedSession>,
    running: JoinSet<(Started, Outcome)>,
    avoided: HashMap<DiskId, Instant>,
    failure: Option<Error>,
}

impl Run {
    /// Continues `pass` at its cursor.
    pub fn new(
        service: Arc<ShardService>,
        policies: PoliciesRecord,
        pass: PassRecord,
        orders: Orders,
    ) -> Run {
        Run {
            service,
            began: Instant::now(),
            policies,
            scan_from: pass.next,
            pass,
            orders: watch::Sender::new(orders),
            scan_at: Instant::now(),
            combined_until: None,
            queue: Queue::default(),
            tickets: 0,
            unfinished: BTreeMap::new(),
            sources: HashSet::new(),
            sessions: BTreeMap::new(),
            running: JoinSet::new(),
            avoided: HashMap::new(),
            failure: None,
        }
    }

    /// Takes new orders. A pace of 0 is final: the run ends with the jobs that their disks have admitted.
    pub fn set_orders(&self, orders: Orders) {
        if !self.is_stopping() {
            self.orders.send_replace(orders);
        }
    }

    fn is_stopping(&self) -> bool {
        self.orders.borrow().pace == 0
    }

    pub fn is_over(&self) -> bool {
        self.running.is_empty() && (self.is_stopping() || self.cursor().is_none())
    }

    fn cursor(&self) -> Option<Position> {
        let first = self
            .unfinished
            .keys()
            .next()
            .map(|ticket| ticket.position());
        first
            .into_iter()
            .chain(self.scan_from)
            .min_by_key(|at| (at.inode, at.offset))
    }

    /// The record from which another leader could continue.
    pub fn progress(&self) -> PassRecord {
        let next = self.cursor();
        PassRecord {
            next,
            due_bytes: next.map_or(0, |_| self.pass.due_bytes),
            ..self.pass.clone()
        }
    }

    /// Works until `deadline` or the end of the run. Returns the latest failure of a job in that time.
    pub async fn work_until(&mut self, deadline: Instant) -> Result<Option<Error>> {
        self.refresh_disks();
        loop {
            if self.wants_scan() && Instant::now() >= self.scan_at {
                self.scan()?;
            }
            self.start_jobs(deadline).await;
            let has_closed = self.close_idle_sessions().await;
            if self.is_over() || Instant::now() >= deadline {
                return Ok(self.failure.take());
            }
            if has_closed && self.running.is_empty() {
                // Combined chunks may be waiting.
                continue;
            }
            let wake_at = if self.wants_scan() { self.scan_at.min(deadline) } else { deadline };
            tokio::select! {
                Some(ended) = self.running.join_next() => self.handle_end(ended),
                () = tokio::time::sleep_until(wake_at.into()) => {}
            }
            while let Some(ended) = self.running.try_join_next() {
                self.handle_end(ended);
            }
        }
    }

    fn refresh_disks(&mut self) {
        let map = self.service.map();
        let disks = map
            .topology
            .disks
            .iter()
            .filter(|(_, disk)| disk.state != DiskState::Out);
        self.queue
            .set_disks(disks.map(|(id, disk)| (*id, disk.server)));
        self.avoided.retain(|_, since| since.elapsed() < AVOID_FOR);
    }

    fn wants_scan(&self) -> bool {
        self.scan_from.is_some() && self.queue.wants_more() && !self.is_stopping()
    }

    /// Queues the jobs of the next page.
    fn scan(&mut self) -> Result<()> {
        let Some(from) = self.scan_from else {
            return Ok(());
        };
        let selector = Selector::new(&self.policies, &self.pass);
        let begun = Instant::now();
        let is_full = |found: &Survey| found.page.candidates.len() + found.packs.len() >= PAGE_JOBS;
        let found = self
            .service
            .scan_due(&selector, from, self.combined_until, &is_full)?;
        self.scan_from = found.page.next;
        self.scan_at = Instant::now() + begun.elapsed() * SCAN_PAUSE;
        for pack in found.packs {
            self.combined_until = Some(pack.at);
            self.enqueue(Work::Combine(pack));
        }
        for candidate in found.page.candidates {
            self.enqueue(Work::Convert(candidate));
        }
        Ok(())
    }

    /// Queues the chunks of a window that has been combined.
    fn scan_combined(&mut self, from: Position) -> Result<()> {
        let window_of = |at: Position| (at.inode, window_start(at.offset));
        let is_inside = |at: Position| window_of(at) == window_of(from);
        let is_past = |found: &Survey| {
            !found.packs.is_empty()
                || found
                    .page
                    .candidates
                    .last()
                    .is_some_and(|last| !is_inside(last.at))
        };
        let selector = Selector::new(&self.policies, &self.pass);
        let found = self
            .service
            .scan_due(&selector, from, Some(from), &is_past)?;
        for candidate in found.page.candidates {
            if is_inside(candidate.at) {
                self.enqueue(Work::Convert(candidate));
            }
        }
        Ok(())
    }

    fn enqueue(&mut self, work: Work) {
        let (Position { inode, offset }, due) = match &work {
            Work::Convert(chunk) => (chunk.at, Some((chunk.source, chunk.location.len))),
            Work::Combine(pack) => (pack.at, None),
        };
        if due.is_some_and(|(source, _)| !self.sources.insert(source)) {
            return;
        }
        self.tickets += 1;
        let ticket = Ticket {
            inode,
            offset,
            number: self.tickets,
        };
        self.unfinished.insert(ticket, due);
        let map = self.service.map();
        let reads = work.reads();
        let longest = reads.iter().max_by_key(|(_, len)| *len);
        // A chunk without a group fails when its job runs.
        let group = longest.and_then(|((pool, chunk), _)| map.locate(*pool, *chunk).ok());
        self.queue.push(Waiting {
            source: group.and_then(|(_, row)| row.sources().first().copied()),
            is_short: work.is_short(),
            size: 1 + reads.len() / PARTS_PER_SIZE,
            since: self.began.elapsed(),
            job: (ticket, work),
        });
    }

    async fn start_jobs(&mut self, deadline: Instant) {
        while !self.is_stopping()
            && let Some(popped) = self.queue.pop(self.began.elapsed())
        {
            let waiting = match popped {
                Popped::Ready(waiting) => waiting,
                Popped::Deferred((ticket, _)) => {
                    self.retire(ticket);
                    continue;
                }
            };
            let key = self.current_session();
            match Box::pin(self.new_chunk(key, &waiting.job.1)).await {
                Ok(Some((session, new, members))) => {
                    let slots = self.queue.start(&waiting, &members);
                    self.spawn(waiting.job, slots, (key, session), new);
                }
                Ok(None) => return self.queue.put_back(waiting),
                Err(error) => {
                    self.retire(waiting.job.0);
                    self.note_failure(error);
                }
            }
            if Instant::now() >= deadline {
                return;
            }
        }
    }

    /// The key of the session for the next job.
    fn current_session(&self) -> Instant {
        match self.sessions.last_key_value() {
            Some((opened, shared))
                if opened.elapsed() < SESSION_FOR && shared.ids_used < SESSION_IDS_MAX =>
            {
                *opened
            }
            _ => Instant::now(),
        }
    }

    /// Takes an id in a placement group that is at full redundancy, and returns it with the members. `None` if such
    /// groups are busy.
    async fn new_chunk(
        &mut self,
        key: Instant,
        work: &Work,
    ) -> Result<Option<(SessionId, Chunk, Vec<DiskId>)>> {
        let pool = work.pool(&self.service.map())?;
        let shared = self.sessions.entry(key).or_default();
        let mut busy = 0;
        let mut last_resort = None;
        for _ in 0..IDS_TRIED_MAX {
            shared.ids_used += 1;
            let (session, chunk) = shared.ids.take(&self.service, pool).await?;
            match self.service.healthy_members((pool, chunk))? {
                Some(members) if members.iter().any(|disk| self.avoided.contains_key(disk)) => {
                    last_resort = Some((session, (pool, chunk), members));
                }
                Some(members) if self.queue.fits(&members) => {
                    return Ok(Some((session, (pool, chunk), members)));
                }
                Some(_) => busy += 1,
                None => {}
            }
            if busy == BUSY_GROUPS_MAX {
                break;
            }
        }
        if busy > 0 {
            return Ok(None);
        }
        if let Some(found) = last_resort {
            return Ok(self.queue.fits(&found.2).then_some(found));
        }
        let text = format!(
            "pool {pool} has no placement group whose disks are all up and complete: see 'quarry status'"
        );
        Err(Error::new(Code::TooFewDisks, text))
    }

    fn spawn(
        &mut self,
        (ticket, work): (Ticket, Work),
        slots: Slots,
        (key, session): (Instant, SessionId),
        new: Chunk,
    ) {
        self.sessions.entry(key).or_default().running += 1;
        let replaced = match &work {
            Work::Combine(pack) => Some(replaced_by(pack.at.inode, pack.file_stored, &pack.job)),
            Work::Convert(_) => None,
        };
        let started = Started {
            ticket,
            slots,
            session: key,
            new,
            replaced,
        };
        let job = Job {
            service: Arc::clone(&self.service),
            session,
            new,
            orders: self.orders.subscribe(),
            commits_from: self.began,
            commit_interval: self.queue.commit_interval(),
        };
        self.running
            .spawn(async move { (started, Box::pin(job.run(work)).await) });
    }

    fn handle_end(&mut self, ended: Result<(Started, Outcome), JoinError>) {
        let (started, outcome) = match ended {
            Ok(ended) => ended,
            Err(error) => {
                // Its slots are lost, so another run takes over at the cursor.
                self.orders.send_modify(|orders| orders.pace = 0);
                return self.note_failure(Error::bug(format!("a conversion task failed: {error}")));
            }
        };
        self.queue.finish(started.slots);
        let shared = self.sessions.entry(started.session).or_default();
        shared.running -= 1;
        let failure = match outcome {
            Outcome::Stopped => return,
            Outcome::Done => None,
            Outcome::Unavailable(disk, error) => {
                self.avoided.insert(disk, Instant::now());
                Some(error)
            }
            Outcome::Failed(error) => {
                shared.garbage.push(started.new);
                // Data that was deleted or rewritten meanwhile needs no conversion.
                Some(error).filter(|error| !matches!(error.code, Code::Changed | Code::Stale))
            }
        };
        match started.replaced {
            Some(mut replaced) => {
                replaced.chunks.push(started.new);
                shared.combined.push((started.ticket, replaced));
            }
            None => self.retire(started.ticket),
        }
        if let Some(error) = failure {
            self.note_failure(error);
        }
    }

    /// Lets the cursor pass a job.
    fn retire(&mut self, ticket: Ticket) {
        if let Some((source, len)) = self.unfinished.remove(&ticket).flatten() {
            self.sources.remove(&source);
            self.pass.due_bytes = self.pass.due_bytes.saturating_sub(len.into());
        }
    }

    fn note_failure(&mut self, error: Error) {
        self.pass.failed_chunks += 1;
        self.pass.last_error = Some(error.to_string().chars().take(TEXT_LEN_MAX).collect());
        self.failure = Some(error);
    }

    /// Ends the sessions that have no running job and will get none. Returns whether there were any.
    async fn close_idle_sessions(&mut self) -> bool {
        let kept = (!self.running.is_empty()).then(|| self.current_session());
        let idle = self
            .sessions
            .extract_if(.., |key, shared| shared.running == 0 && Some(*key) != kept);
        let idle: Vec<(Instant, SharedSession)> = idle.collect();
        let has_any = !idle.is_empty();
        for (_, shared) in idle {
            let mut tidied = shared.ids.end_session(&self.service).await;
            if !shared.garbage.is_empty() && tidied.is_ok() {
                tidied = self
                    .service
                    .doom_unreferenced(shared.garbage)
                    .await
                    .map(drop);
            }
            if let Err(error) = tidied {
                tracing::debug!(%error, "leaving unused chunks to the disks' next garbage scan");
            }
            for (ticket, replaced) in shared.combined {
                self.service.note_merged(replaced);
                if let Err(error) = self.scan_combined(ticket.position()) {
                    self.note_failure(error);
                }
                self.retire(ticket);
            }
        }
        has_any
    }
}
