//! Programs on two computers share one open file. Each cell and size that they see must be one that the file has had since
//! the last change that returned, and every call must end.

mod kernel;
mod mount;

use super::schedule::{always, check, draw, one_in, preempt, replay, sleep_ms, sometimes, spawn};
use super::{History, KERNELS, Linux};
use crate::coherence::driver::calls::Calls;
use crate::coherence::file::{FileState, Need};
use kernel::{Inode, Interrupted};
use std::cell::{Cell as Shared, RefCell};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use tokio::sync::{Mutex, watch};

/// A part of a page. It holds the number of the write that filled it, and no program writes zero.
type Cell = u8;

const PAGE_CELLS: usize = 4;
const PAGES: usize = 32;
const FIRST_LEN: usize = 2 * PAGE_CELLS;
const PROGRAMS_PER_COMPUTER: usize = 3;
const CALLS_PER_PROGRAM: usize = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Call {
    Read,
    Splice,
    Fstat,
    SeekEnd,
    BufferedWrite,
    DirectWrite,
    AsyncWrite,
    Append,
    Truncate,
}

const READS: &[Call] = &[
    Call::Read,
    Call::Read,
    Call::Splice,
    Call::Splice,
    Call::Fstat,
    Call::SeekEnd,
];
const CHANGES: &[Call] = &[
    Call::BufferedWrite,
    Call::DirectWrite,
    Call::AsyncWrite,
    Call::Append,
    Call::Truncate,
];

const IMPLY_A_SIZE: &[Call] = &[Call::Append, Call::AsyncWrite, Call::Truncate];

#[derive(Clone, Copy, Default)]
struct Setup {
    linux: Linux,
    changes: &'static [Call],
    /// Changes are made under a lock, and reads with or without it.
    uses_lock: bool,
    /// All programs run on one computer, whose mount never learns of a change elsewhere.
    is_unshared: bool,
    /// All truncations are to this size, which is not above the first.
    truncates_to: Option<usize>,
    /// Appends that the client can buffer are committed in the background.
    buffers_appends: bool,
    /// The file is open for reading and writing, so it may have a shared mapping.
    is_mappable: bool,
    /// The mounts have continued after a crash, and know no bound on the kernel's size.
    is_inherited: bool,
    stalls_dataservers: bool,
    stalls_leader: bool,
    stops_mounts: bool,
    starves_callers: bool,
    preempts_before_size_check: bool,
    /// A probe's threads can be overtaken at a lock, and programs repeat an interrupted write at once.
    has_unfair_locks: bool,
    is_detached: bool,
    /// The checks allow nothing for the limits that the manual states.
    is_exact: bool,
}

struct Cluster {
    history: RefCell<History<Vec<Cell>>>,
    file_lock: Mutex<()>,
    changes: RefCell<Vec<Change>>,
    /// Counts the changes that have returned.
    clock: Shared<usize>,
}

/// A call that changes the file.
struct Change {
    computer: char,
    call: Call,
    cell: Cell,
    returned_at: usize,
}

struct Computer {
    name: char,
    setup: Setup,
    cluster: Rc<Cluster>,
    other: RefCell<Weak<Computer>>,
    inode: Inode,
    core: RefCell<FileState>,
    calls: Arc<Calls>,
    /// The appends that are not committed.
    appended: RefCell<Vec<Cell>>,
    /// The version of the last commit of those, which holds this lock.
    placed: Mutex<usize>,
    stream: Mutex<()>,
    acknowledged: watch::Sender<usize>,
    /// The last version that the mount has acknowledged without leaving a higher size in the kernel.
    applied: Shared<usize>,
}

fn start(setup: Setup) -> [Rc<Computer>; 2] {
    let cluster = Rc::new(Cluster {
        history: RefCell::new(History::new(vec![Cell::MAX; FIRST_LEN])),
        file_lock: Mutex::default(),
        changes: RefCell::default(),
        clock: Shared::default(),
    });
    let computers = ['a', 'b'].map(|name| {
        Rc::new(Computer {
            name,
            setup: Setup {
                linux: KERNELS[draw(0..KERNELS.len())],
                ..setup
            },
            cluster: cluster.clone(),
            other: RefCell::default(),
            inode: Inode::default(),
            core: RefCell::default(),
            calls: Arc::default(),
            appended: RefCell::default(),
            placed: Mutex::default(),
            stream: Mutex::default(),
            acknowledged: watch::Sender::new(0),
            applied: Shared::default(),
        })
    });
    for (computer, other) in computers.iter().zip(computers.iter().rev()) {
        computer.other.replace(Rc::downgrade(other));
        computer.inode.size.set(FIRST_LEN);
        computer.inode.has_unfair_locks.set(setup.has_unfair_locks);
        let mut core = computer.core.borrow_mut();
        if setup.is_inherited {
            *core = FileState::inherited();
        }
        core.raise_size_bound(computer.current().size);
        core.handle_opened(computer.current().contents, false);
    }
    computers
}

impl Computer {
    /// Whether one of these calls has run on this computer since `time`.
    fn has_run(&self, calls: &[Call], time: usize) -> bool {
        let changes = self.cluster.changes.borrow();
        let mut recent = changes.iter().filter(|change| change.returned_at > time);
        recent.any(|change| change.computer == self.name && calls.contains(&change.call))
    }

    fn check_interruption(&self, call: Call, began_at: usize) {
        let Setup {
            uses_lock,
            is_exact,
            changes,
            ..
        } = self.setup;
        let is_race = !uses_lock
            && changes.contains(&Call::Truncate)
            && (self.has_run(&[Call::BufferedWrite], began_at)
                || self.setup.truncates_to.is_none() && self.has_run(&[Call::Truncate], began_at));
        let is_cached = matches!(call, Call::Read | Call::Splice | Call::BufferedWrite);
        check(is_race && is_cached && !is_exact, || {
            format!("{call:?} was interrupted")
        });
    }

    /// Repeats a buffered write while it is interrupted, and checks that each such attempt races with a truncation.
    async fn write_until_stored(self: &Rc<Self>, data: &[Cell]) -> usize {
        loop {
            let applied = self.applied.get();
            if let Ok(version) = self.buffered_write(data).await {
                return version;
            }
            let states = &self.cluster.history.borrow().states[applied..];
            check(!states.is_sorted_by_key(Vec::len), || {
                "a write was interrupted by an acknowledged truncation".into()
            });
        }
    }

    async fn change(self: &Rc<Self>, call: Call) {
        let cluster = &self.cluster;
        let began_at = cluster.clock.get();
        let number = cluster.changes.borrow().len();
        let cell = number as Cell + 1;
        let change = Change {
            computer: self.name,
            call,
            cell,
            returned_at: usize::MAX,
        };
        cluster.changes.borrow_mut().push(change);
        let data =
            vec![cell; draw(1..if call == Call::Append { PAGE_CELLS } else { 3 * PAGE_CELLS })];
        self.trace(|| format!("{call:?} {data:?}"));
        let result = match call {
            Call::BufferedWrite if self.setup.has_unfair_locks => {
                Ok(self.write_until_stored(&data).await)
            }
            Call::BufferedWrite => self.buffered_write(&data).await,
            Call::DirectWrite | Call::AsyncWrite => {
                self.direct_write(Some(0), &data, call == Call::AsyncWrite)
                    .await
            }
            Call::Append => self.direct_write(None, &data, false).await,
            _ => Ok(self
                .truncate(
                    self.setup
                        .truncates_to
                        .unwrap_or_else(|| draw(0..FIRST_LEN)),
                )
                .await),
        };
        if let Ok(version) = result {
            if call == Call::Append && self.setup.buffers_appends && self.setup.uses_lock {
                let found = self.splice().await.unwrap_or_default();
                check(found.ends_with(&data), || {
                    format!("a writer cannot read its append: {found:?}")
                });
            }
            // `fsync` holds the file's lock.
            let _locked = self.inode.lock.lock().await;
            let version = version.max(self.place_appended().await);
            self.wait_for_reply(version).await;
            // Without a lock, the size that these imply can last until a revalidation.
            if call == Call::Append
                || IMPLY_A_SIZE.contains(&call) && !(self.setup.uses_lock || self.setup.is_exact)
            {
                self.revalidate(Need::Size).await;
            }
            cluster.history.borrow_mut().handle_returned(version);
        } else {
            self.check_interruption(call, began_at);
        }
        self.trace(|| format!("{call:?} {cell} has returned"));
        cluster.clock.update(|time| time + 1);
        cluster.changes.borrow_mut()[number].returned_at = cluster.clock.get();
    }

    async fn observe(self: &Rc<Self>, call: Call) {
        let began_at = self.cluster.clock.get();
        let horizon = self.cluster.history.borrow().horizon();
        self.trace(|| format!("{call:?} since version {horizon}"));
        let mut size = match call {
            Call::SeekEnd => self.seek_end().await,
            Call::Splice => 0,
            _ => self.fstat().await,
        };
        let mut data = Vec::new();
        let is_read = matches!(call, Call::Read | Call::Splice);
        if is_read {
            match self.splice().await {
                Ok(found) => data = found,
                Err(Interrupted) => return self.check_interruption(call, began_at),
            }
            size = data.len();
        }
        let history = self.cluster.history.borrow();
        let states = &history.states[horizon..];
        let describe = |defect| {
            format!(
                "{}: {call:?} has {defect}: {size} {data:?}, since version {horizon} {states:?}",
                self.name
            )
        };
        for (at, cell) in data.iter().enumerate() {
            let changes = self.cluster.changes.borrow();
            let is_being_written = changes
                .iter()
                .any(|change| change.cell == *cell && change.returned_at > began_at);
            // As on a local disk, a truncation clears the rest of its page under a reader.
            let is_cleared = *cell == 0 && self.has_run(&[Call::Truncate], began_at);
            let is_right = is_being_written
                || is_cleared
                || states.iter().any(|state| state.get(at) == Some(cell));
            check(is_right, || {
                describe(if *cell == 0 { "zeros" } else { "old data" })
            });
        }
        // The end of the file may be before the reader's position.
        let is_right = states
            .iter()
            .any(|state| state.len() == size || is_read && state.len() < size);
        let is_implied = self.has_run(IMPLY_A_SIZE, began_at);
        let may_lag = call == Call::Splice && (self.setup.stalls_dataservers || is_implied);
        check(is_right || may_lag && !self.setup.is_exact, || {
            describe("a wrong size")
        });
    }

    async fn run_program(self: Rc<Self>) {
        for _ in 0..CALLS_PER_PROGRAM {
            if one_in(3) {
                sleep_ms(1..30).await;
            }
            if one_in(2) {
                self.observe(READS[draw(0..READS.len())]).await;
                continue;
            }
            let mut _held = None;
            if self.setup.uses_lock {
                _held = Some(self.cluster.file_lock.lock().await);
                self.revalidate(Need::Lock).await;
                self.observe(READS[draw(0..READS.len())]).await;
            }
            self.change(self.setup.changes[draw(0..self.setup.changes.len())])
                .await;
        }
    }
}

async fn race(setup: Setup) {
    let computers = start(setup);
    let used = computers.iter().take(if setup.is_unshared { 1 } else { 2 });
    let programs = used.cycle().take(2 * PROGRAMS_PER_COMPUTER);
    for program in Vec::from_iter(programs.map(|computer| spawn(computer.clone().run_program()))) {
        program.await.ok();
    }
    sleep_ms(10_000..10_001).await;
    for computer in &computers {
        check(computer.core.borrow().is_idle(), || {
            format!("work is left: {:?}", computer.core)
        });
        for call in [Call::Splice, Call::SeekEnd, Call::Read] {
            computer.observe(call).await;
        }
    }
}

fn with(changes: &'static [Call]) -> Setup {
    Setup {
        changes,
        ..Setup::default()
    }
}

#[test]
fn a_change_is_visible_when_its_call_returns() {
    always(|| race(with(CHANGES)));
}

#[test]
fn the_programs_of_one_computer_see_each_others_changes() {
    always(|| {
        race(Setup {
            is_unshared: true,
            ..with(CHANGES)
        })
    });
}

#[test]
fn a_lock_holder_sees_the_last_change_and_no_call_fails() {
    always(|| {
        race(Setup {
            uses_lock: true,
            ..with(CHANGES)
        })
    });
}

#[test]
fn a_lock_holder_reads_its_appends_before_they_are_committed() {
    always(|| async {
        let setup = Setup {
            uses_lock: true,
            buffers_appends: true,
            is_unshared: one_in(2),
            ..with(&[Call::Append, Call::Append, Call::Truncate])
        };
        race(setup).await
    });
}

#[test]
fn buffered_appends_hide_no_other_change() {
    always(|| {
        race(Setup {
            buffers_appends: true,
            ..with(CHANGES)
        })
    });
}

#[test]
fn buffered_appends_need_no_bound_on_an_inherited_size() {
    always(|| {
        race(Setup {
            buffers_appends: true,
            is_inherited: true,
            ..with(&[Call::Append])
        })
    });
}

#[test]
fn no_call_fails_with_direct_writes_and_truncations_to_one_size() {
    let changes = &[
        Call::DirectWrite,
        Call::AsyncWrite,
        Call::Append,
        Call::Truncate,
    ];
    for stalls_dataservers in [false, true] {
        always(|| {
            race(Setup {
                truncates_to: Some(1),
                stalls_dataservers,
                ..with(changes)
            })
        });
    }
}

#[test]
fn a_truncation_that_has_lowered_the_size_interrupts_no_later_write() {
    let setup = Setup {
        has_unfair_locks: true,
        ..with(&[Call::BufferedWrite, Call::Truncate])
    };
    always(|| race(setup));
}

#[test]
fn no_call_fails_without_truncations() {
    always(|| {
        race(with(&[
            Call::BufferedWrite,
            Call::DirectWrite,
            Call::AsyncWrite,
            Call::Append,
        ]))
    });
}

#[test]
fn stalled_dataservers_leave_no_old_page_and_no_hung_call() {
    always(|| {
        race(Setup {
            stalls_dataservers: true,
            ..with(CHANGES)
        })
    });
}

#[test]
fn a_slow_leader_leaves_no_old_page_and_fails_no_call() {
    let setup = Setup {
        stalls_dataservers: true,
        stalls_leader: true,
        ..with(CHANGES)
    };
    always(|| race(setup));
    // Here a direct write follows a lookup that waits for a stalled read.
    replay(1_859, || race(setup));
}

/// These schedules are too rare for the default number of seeds.
#[test]
fn a_held_read_neither_delays_a_write_past_its_zeros_nor_hangs() {
    for seed in [592, 4_787, 11_173] {
        replay(seed, || {
            race(Setup {
                stalls_dataservers: true,
                ..with(CHANGES)
            })
        });
    }
    replay(661, || {
        race(Setup {
            buffers_appends: true,
            ..with(CHANGES)
        })
    });
}

#[test]
fn a_dirty_page_undoes_no_direct_write() {
    always(|| async {
        let [computer, _other] = start(Setup::default());
        let mapper = computer.clone();
        let stores = spawn(async move {
            for at in (0..FIRST_LEN).step_by(2) {
                assert!(mapper.store(at, 1).await.is_ok());
                preempt().await;
            }
        });
        for at in (1..FIRST_LEN).step_by(2) {
            assert!(
                computer
                    .direct_write(Some(at), &[2], one_in(2))
                    .await
                    .is_ok()
            );
        }
        stores.await.ok();
        computer.drop_pages(0..PAGES).await;
        let file = computer.cluster.history.borrow().last().clone();
        check(file == [1, 2].repeat(FIRST_LEN / 2), || {
            format!("a write is lost: {file:?}")
        });
    });
}

#[test]
fn a_dirty_page_undoes_no_append() {
    const RECORDS: usize = 6;
    always(|| async {
        let [computer, _other] = start(Setup {
            is_mappable: true,
            buffers_appends: one_in(2),
            ..Setup::default()
        });
        let extend = async |end| {
            let has_offset = !computer.setup.buffers_appends && one_in(2);
            let written = computer.direct_write(has_offset.then_some(end), &[2], one_in(2));
            assert!(written.await.is_ok());
        };
        extend(FIRST_LEN).await;
        let is_done = Rc::new(Shared::new(false));
        let programs = [false, true].map(|writes_back| {
            let mapper = computer.clone();
            let is_done = is_done.clone();
            spawn(async move {
                for _ in (0..20 * RECORDS).take_while(|_| !is_done.get()) {
                    assert!(mapper.store(FIRST_LEN, 1).await.is_ok());
                    preempt().await;
                    if writes_back {
                        mapper.write_back().await;
                    } else {
                        mapper.fstat().await;
                    }
                    if one_in(3) {
                        sleep_ms(1..10).await;
                    }
                }
            })
        });
        for record in 1..=RECORDS {
            extend(FIRST_LEN + record).await;
        }
        is_done.set(true);
        for program in programs {
            program.await.ok();
        }
        computer.place_appended().await;
        computer.drop_pages(0..PAGES).await;
        let file = computer.cluster.history.borrow().last().clone();
        check(file[FIRST_LEN + 1..] == [2; RECORDS], || {
            format!("a record is lost: {file:?}")
        });
    });
}

#[test]
fn an_early_growth_shows_no_zeros_and_fails_no_call() {
    always(|| async {
        let setup = Setup {
            is_mappable: true,
            is_unshared: one_in(2),
            uses_lock: one_in(2),
            ..with(CHANGES)
        };
        race(setup).await
    });
}

#[test]
fn counterexample_a_stopped_mount_shows_the_old_state() {
    sometimes("old data", 1681, || {
        race(Setup {
            stops_mounts: true,
            ..with(CHANGES)
        })
    });
}

#[test]
fn counterexample_a_starved_caller_raises_the_size_over_padding() {
    sometimes("zeros", 2562, || {
        race(Setup {
            starves_callers: true,
            ..with(CHANGES)
        })
    });
}

#[test]
fn counterexample_a_splice_ends_early_behind_a_stalled_read() {
    let setup = Setup {
        stalls_dataservers: true,
        is_exact: true,
        uses_lock: true,
        ..with(&[Call::DirectWrite, Call::Truncate])
    };
    sometimes("Splice has a wrong size", 5506, || race(setup));
}

#[test]
fn counterexample_a_splice_ends_at_the_size_that_a_local_call_implies() {
    sometimes("Splice has a wrong size", 151, || {
        race(Setup {
            is_exact: true,
            ..with(&[Call::AsyncWrite, Call::Truncate])
        })
    });
}

#[test]
fn counterexample_a_buffered_write_races_with_a_truncation() {
    let setup = Setup {
        is_exact: true,
        ..with(&[Call::BufferedWrite, Call::Truncate])
    };
    sometimes("BufferedWrite was interrupted", 28, || race(setup));
}

#[test]
fn counterexample_a_local_call_delays_a_truncation_past_its_acknowledgement() {
    let setup = Setup {
        has_unfair_locks: true,
        is_exact: true,
        ..with(&[Call::BufferedWrite, Call::Truncate])
    };
    sometimes("an acknowledged truncation", 6_296, || race(setup));
}

#[test]
fn counterexample_a_read_races_with_truncations_on_two_computers() {
    sometimes("Read was interrupted", 0, || {
        race(Setup {
            is_exact: true,
            ..with(&[Call::Truncate])
        })
    });
}

#[test]
fn counterexample_a_read_takes_the_last_page_before_an_append() {
    sometimes("zeros", 22, || {
        race(Setup {
            preempts_before_size_check: true,
            ..with(&[Call::Append])
        })
    });
}

#[test]
fn counterexample_a_detached_mount_cannot_lower_the_size() {
    sometimes("zeros", 10, || {
        race(Setup {
            is_detached: true,
            ..with(CHANGES)
        })
    });
}
