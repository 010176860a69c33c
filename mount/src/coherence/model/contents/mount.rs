//! The mount around the real core: its request handlers, its driver, and the leader's invalidations.
//!
//! A write reaches the cluster at once, unless it is a buffered append, and `fsync` waits for the other mount's acknowledgement.

use super::kernel::Interrupted;
use super::{Cell, Computer, PAGE_CELLS, Setup};
use crate::coherence::call::Verdict;
use crate::coherence::driver::calls::{Calls, FileHost};
use crate::coherence::file::ranges::{Serial, page_len};
use crate::coherence::file::{
    Action, ContentVersion, Current, Event, Need, PageState, ProbeAction, ProbeEvent, WritePath,
    WriteRequest,
};
use crate::coherence::model::schedule::{
    LEASE, check, now, one_in, preempt, sleep_ms, spawn, trace,
};
use quarry_common::ids::Version;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use tokio::time::{sleep_until, timeout};

fn bytes(cells: usize) -> u64 {
    cells as u64 * page_len() / PAGE_CELLS as u64
}

fn cells(bytes: u64) -> usize {
    (bytes / self::bytes(1)) as usize
}

impl FileHost for Rc<Computer> {
    fn calls(&self) -> &Arc<Calls> {
        &self.calls
    }

    fn step(&self, event: Event<'_>) -> bool {
        self.trace(|| match &event {
            Event::WriteBegun(call, write) => format!(
                "{call:?} {:?} {}+{}",
                write.path,
                write.offset,
                write.data.len()
            ),
            other => format!("{other:?}"),
        });
        let actions = self.core.borrow_mut().step(event, now());
        for action in actions {
            self.trace(|| format!("    {action:?}"));
            match action {
                Action::Answer(call, verdict) => self.calls.answer(call, verdict),
                Action::InvalidateAttributes => self.inode.invalidate_attributes(),
                action => drop(spawn(self.clone().perform(action))),
            }
        }
        true
    }
}

impl Computer {
    pub fn trace(&self, line: impl FnOnce() -> String) {
        trace(|| format!("{} (size {}): {}", self.name, self.inode.size.get(), line()));
    }

    pub fn current(&self) -> Current {
        let history = self.cluster.history.borrow();
        let version = Version(history.version() as u64);
        Current {
            contents: ContentVersion { version, losses: 0 },
            size: bytes(history.last().len()),
            is_appending: !self.appended.borrow().is_empty(),
        }
    }

    async fn fetch(&self) -> Current {
        preempt().await;
        self.wait_for_leader().await;
        let current = self.current();
        self.wait_for_leader().await;
        preempt().await;
        current
    }

    async fn wait_for_leader(&self) {
        if self.setup.stalls_leader && one_in(10) {
            sleep_ms(20..600).await;
        }
    }

    async fn perform(self: Rc<Self>, action: Action) {
        let event = match action {
            Action::DropPages(serial, ranges) => {
                for range in ranges {
                    self.inode.invalidate_attributes();
                    self.drop_pages(cells(range.start) / PAGE_CELLS..cells(range.end) / PAGE_CELLS)
                        .await;
                }
                Event::Notified(serial)
            }
            Action::Grow(serial, range) => {
                self.inode
                    .grow(cells(range.start) / PAGE_CELLS, cells(range.end))
                    .await;
                Event::Notified(serial)
            }
            Action::Fetch(serial) => {
                let was_appending = self.current().is_appending;
                let mut current = self.fetch().await;
                current.is_appending = was_appending || self.current().is_appending;
                Event::Fetched(serial, Some(current))
            }
            Action::Probe(probe, action) => match self.run_probe(probe, action).await {
                Some(event) => Event::Probe(probe, event),
                None => return,
            },
            Action::WakeAt(at) => {
                sleep_until(at.into()).await;
                Event::Deadline
            }
            Action::Answer(..) | Action::InvalidateAttributes => unreachable!(),
        };
        preempt().await;
        self.step(event);
    }

    async fn run_probe(self: &Rc<Self>, probe: Serial, action: ProbeAction) -> Option<ProbeEvent> {
        let measure = || bytes(self.inode.size.get());
        let kernel_size = measure();
        let lookup = self.update_attributes(async {
            let mut size = self.fetch().await.size;
            let asked = |call| {
                Event::Probe(
                    probe,
                    ProbeEvent::Asked {
                        call,
                        size,
                        kernel_size,
                    },
                )
            };
            match self.begin().ask(asked).await {
                Verdict::ReplyWithSize(lower) => size = lower,
                _ => self.inode.invalidate_attributes(),
            }
            (cells(size), false)
        });
        match action {
            ProbeAction::Open if self.setup.is_detached => Some(ProbeEvent::Failed),
            ProbeAction::Open => {
                lookup.await;
                Some(ProbeEvent::Opened)
            }
            ProbeAction::Lock => {
                self.inode.yield_to_later(&self.inode.lock).await;
                let _locked = self.inode.lock.lock().await;
                preempt().await;
                self.begin()
                    .ask(|call| Event::Probe(probe, ProbeEvent::Locked(call)))
                    .await;
                None
            }
            ProbeAction::LookUp(serial) => {
                preempt().await;
                lookup.await;
                preempt().await;
                Some(ProbeEvent::Returned(serial, measure()))
            }
            ProbeAction::Measure(serial) => Some(ProbeEvent::Measured(serial, kernel_size)),
            ProbeAction::Close => None,
        }
    }

    pub async fn revalidate(self: &Rc<Self>, need: Need) -> Current {
        if matches!(need, Need::Size | Need::Growth) {
            self.place_appended().await;
        }
        let current = self.fetch().await;
        self.begin()
            .ask(|call| Event::Revalidate(call, current, need))
            .await;
        preempt().await;
        current
    }

    pub async fn handle_getattr(self: &Rc<Self>) -> (usize, bool) {
        let current = self.revalidate(Need::Size).await;
        self.core.borrow_mut().raise_size_bound(current.size);
        (
            cells(current.size),
            current.contents == self.current().contents,
        )
    }

    pub async fn handle_read(
        self: &Rc<Self>,
        range: Range<usize>,
    ) -> Result<Vec<Cell>, Interrupted> {
        let attempt = |_| async {
            preempt().await;
            if self.cluster.history.borrow().last().len() < range.end {
                self.place_appended().await;
            }
            let file = self.cluster.history.borrow().last().clone();
            let data = Vec::from_iter(file.into_iter().take(range.end).skip(range.start));
            self.wait_for_dataserver().await;
            let end = bytes(range.start + data.len());
            Ok((data, end))
        };
        self.begin()
            .read(bytes(range.start)..bytes(range.end), attempt)
            .await?
            .ok_or(Interrupted)
    }

    async fn wait_for_dataserver(&self) {
        if self.setup.stalls_dataservers && one_in(8) {
            sleep_ms(20..1_500).await;
        }
        preempt().await;
    }

    /// Commits the buffered appends. Returns the version of their last commit.
    pub async fn place_appended(self: &Rc<Self>) -> usize {
        if !self.setup.buffers_appends {
            return 0;
        }
        let computer = self.clone();
        // A read that starts again does not cancel the commit.
        let commit = spawn(async move {
            let mut placed = computer.placed.lock().await;
            let data = computer.appended.borrow().clone();
            if !data.is_empty() {
                sleep_ms(1..100).await;
                *placed = computer.commit(true, |file| file.extend(&data)).await;
                computer.appended.borrow_mut().drain(..data.len());
            }
        });
        commit.await.ok();
        *self.placed.lock().await
    }

    /// Changes the file in the cluster, and starts the other mount's invalidation.
    async fn commit(
        self: &Rc<Self>,
        is_buffered_append: bool,
        change: impl FnOnce(&mut Vec<Cell>),
    ) -> usize {
        let version = self.cluster.history.borrow_mut().change(change);
        self.trace(|| {
            format!(
                "version {version} is {:?}",
                self.cluster.history.borrow().last()
            )
        });
        let other = self.other.borrow().upgrade().unwrap();
        spawn(other.handle_invalidation());
        preempt().await;
        let mut core = self.core.borrow_mut();
        if is_buffered_append {
            core.mark_stale();
        }
        core.handle_own_change(Version(version as u64 - 1), Version(version as u64));
        let needs_refresh = core.is_shared && core.pages() == PageState::Mixed;
        drop(core);
        self.inode.invalidate_attributes();
        if needs_refresh {
            self.step(Event::RevalidateLater);
        }
        version
    }

    async fn handle_invalidation(self: Rc<Self>) {
        let _in_order = self.stream.lock().await;
        if self.setup.stops_mounts && one_in(4) {
            sleep_ms(1_500..2_000).await;
        }
        let version = self.cluster.history.borrow().version();
        if *self.acknowledged.borrow() < version {
            self.core.borrow_mut().is_shared = true;
            let current = self.revalidate(Need::Acknowledgement).await;
            if self.inode.size.get() <= cells(current.size) || self.setup.is_exact {
                self.applied.set(version);
            }
            self.inode.invalidate_attributes();
            self.acknowledged.send_replace(version);
        }
    }

    /// Waits for the leader's reply to a change.
    pub async fn wait_for_reply(&self, version: usize) {
        let mut other = self
            .other
            .borrow()
            .upgrade()
            .unwrap()
            .acknowledged
            .subscribe();
        if self.setup.stalls_leader {
            // The mount needs the leader for an acknowledgement, so this setup cannot check the lease.
            other.wait_for(|known| *known >= version).await.ok();
            return;
        }
        let Setup {
            stops_mounts,
            stalls_dataservers,
            ..
        } = self.setup;
        // The stream may be busy with an earlier change.
        let limit = if stalls_dataservers { 2 * LEASE } else { LEASE };
        let is_in_time = timeout(limit, other.wait_for(|known| *known >= version))
            .await
            .is_ok();
        check(is_in_time || stops_mounts, || {
            format!("version {version} was not acknowledged within the lease")
        });
    }

    pub async fn handle_write(
        self: &Rc<Self>,
        path: WritePath,
        is_append: bool,
        start: usize,
        data: &[Cell],
    ) -> Result<usize, Interrupted> {
        let expanded =
            Vec::from_iter(data.iter().map(|cell| vec![*cell; bytes(1) as usize])).concat();
        let request = WriteRequest {
            path,
            offset: bytes(start),
            data: &expanded,
            is_append,
            may_be_mapped: self.setup.is_mappable,
        };
        preempt().await;
        let call = self.begin();
        let verdict = call.ask(|call| Event::WriteBegun(call, request)).await;
        if verdict == Verdict::Refuse {
            return Err(Interrupted);
        }
        check(path == WritePath::Mapped || !data.contains(&0), || {
            format!("a write was zeroed: {data:?}")
        });
        // The client cannot buffer every append. The others wait for their commit.
        let is_awaited = is_append && one_in(2);
        let network = async || {
            if is_awaited {
                sleep_ms(1..20).await;
            }
        };
        if is_append {
            self.core.borrow_mut().mark_stale();
        }
        if is_append && !is_awaited && self.setup.buffers_appends {
            self.appended.borrow_mut().extend(data);
            let computer = self.clone();
            spawn(async move { computer.place_appended().await });
            if self.core.borrow().is_shared {
                self.revalidate(Need::Growth).await;
            }
            call.ask(Event::WriteStored).await;
            preempt().await;
            return Ok(0);
        }
        self.place_appended().await;
        network().await;
        self.wait_for_dataserver().await;
        let store = |file: &mut Vec<Cell>| {
            let start = if is_append { file.len() } else { start };
            file.resize(file.len().max(start + data.len()), 0);
            for (at, cell) in (start..).zip(data) {
                match &verdict {
                    Verdict::ProceedWith(kept)
                        if !kept.iter().any(|range| range.contains(&bytes(at))) => {}
                    _ => file[at] = *cell,
                }
            }
        };
        let version = self.commit(is_append && !is_awaited, store).await;
        network().await;
        if is_append && self.core.borrow().is_shared {
            self.wait_for_reply(version).await;
            self.revalidate(Need::Growth).await;
        }
        preempt().await;
        call.ask(Event::WriteStored).await;
        preempt().await;
        Ok(version)
    }

    /// Returns the size in the reply, and the new version. The model's truncations make no holes.
    pub async fn handle_truncate(self: &Rc<Self>, size: usize) -> (usize, usize) {
        let call = self.begin();
        call.report(Event::TruncationBegun);
        preempt().await;
        self.place_appended().await;
        self.wait_for_leader().await;
        let version = self.commit(false, |file| file.truncate(size)).await;
        self.wait_for_reply(version).await;
        call.ask(Event::TruncationCommitted).await;
        preempt().await;
        let size = self.cluster.history.borrow().states[version].len();
        let mut reply = self.current();
        reply.size = bytes(size);
        reply.contents.version = Version(version as u64);
        (cells(call.size_for_reply(reply)), version)
    }
}
