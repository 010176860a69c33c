//! Programs on two computers replace, remove and look up the names of one directory. Each must find a file that the name has
//! had since the last change that returned, and every call must end.

use super::schedule::{
    LEASE, always, check, draw, now, one_in, preempt, sleep_ms, sometimes, spawn, trace,
};
use super::{History, KERNELS, Linux};
use crate::coherence::call::Verdict;
use crate::coherence::directory::{Action, Batch, Directories, Event, Wait};
use crate::coherence::driver::calls::{Call, Calls};
use quarry_common::ids::InodeId;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::RwLock;
use tokio::time::{sleep_until, timeout};

const DIR: InodeId = InodeId::ROOT;
const NAMES: usize = 2;

/// The number of the file that has a name, if any.
type Target = Option<usize>;

#[derive(Clone, Copy, Default)]
struct Setup {
    /// Only one computer changes names.
    has_one_writer: bool,
    /// Both computers have just changed the directory.
    is_contended: bool,
    starves_callers: bool,
    /// Whether a lookup, but not an open, may be stale after a late acknowledgement.
    allows_late: bool,
}

struct Dentry {
    target: Target,
    has_ttl: Cell<bool>,
    /// The count of late acknowledgements at its last lookup.
    late_count: Cell<u32>,
}

struct Computer {
    name: char,
    setup: Setup,
    linux: Linux,
    history: Rc<RefCell<History<[Target; NAMES]>>>,
    dentries: RefCell<[Option<Rc<Dentry>>; NAMES]>,
    directory_lock: RwLock<()>,
    core: RefCell<Directories>,
    calls: Arc<Calls>,
    /// As in `CachedNames`, a counter is odd while its dentry may have a long TTL.
    leases: [Cell<u64>; NAMES],
}

/// The mount.
impl Computer {
    fn step(self: &Rc<Self>, event: Event) {
        trace(|| format!("{}: {event:?}", self.name));
        let actions = self.core.borrow_mut().step(DIR, event, now());
        for action in actions {
            trace(|| format!("{}:     {action:?}", self.name));
            let computer = self.clone();
            match action {
                Action::Answer(call, verdict) => self.calls.answer(call, verdict),
                Action::EndLeases => self.end_leases(),
                Action::Notify(batch) => drop(spawn(computer.notify(batch))),
                Action::WakeAt(at) => drop(spawn(async move {
                    sleep_until(at.into()).await;
                    computer.step(Event::Deadline);
                })),
            }
        }
    }

    fn is_leased(&self, name: usize) -> bool {
        self.leases[name].get() % 2 == 1
    }

    fn batch(&self, name: usize, is_removal: bool) -> (Call, Batch) {
        let call = self.calls.begin();
        let names = vec![[name as u8].into()];
        let batch = Batch {
            call: call.id,
            names,
            is_removal,
        };
        (call, batch)
    }

    fn end_leases(self: &Rc<Self>) {
        for name in (0..NAMES).filter(|name| self.is_leased(*name)) {
            self.step(Event::Expire(self.batch(name, false).1, Wait::UntilSent));
        }
    }

    async fn notify(self: Rc<Self>, batch: Batch) {
        let name = usize::from(batch.names[0][0]);
        let lease = self.leases[name].get();
        self.invalidate_dentry(name, batch.is_removal).await;
        preempt().await;
        self.leases[name].update(|current| current.max(lease.next_multiple_of(2)));
        self.step(Event::Notified(batch.call));
    }

    /// The dentry for a reply. It gets a TTL only if no change has overtaken the reply.
    fn reply(&self, name: usize, target: Target) -> Dentry {
        let core = self.core.borrow();
        let is_current = self.history.borrow().last()[name] == target;
        let has_ttl = self.linux >= Linux::V6_2 && is_current && core.allows_leases(DIR, now());
        if has_ttl {
            self.leases[name].update(|lease| (lease + 1) | 1);
        }
        Dentry {
            target,
            has_ttl: has_ttl.into(),
            late_count: core.late_count().into(),
        }
    }

    async fn handle_lookup(&self, name: usize) -> Dentry {
        preempt().await;
        let target = self.history.borrow().last()[name];
        preempt().await;
        self.reply(name, target)
    }

    async fn handle_invalidation(self: &Rc<Self>, name: usize) {
        preempt().await;
        if self.linux >= Linux::V6_2 {
            let (call, batch) = self.batch(name, true);
            self.step(Event::ChangedElsewhere {
                batch,
                is_leased: self.is_leased(name),
            });
            if call.verdict().await == Verdict::Late {
                self.end_leases();
            }
        }
    }
}

/// The kernel, after fs/fuse/dir.c.
impl Computer {
    /// `fuse_reverse_inval_entry`
    async fn invalidate_dentry(&self, name: usize, is_removal: bool) {
        check(is_removal || self.linux >= Linux::V6_2, || {
            "an expiry has detached the mounts below a name".into()
        });
        let _locked = self.directory_lock.write().await;
        let dentry = &mut self.dentries.borrow_mut()[name];
        dentry.take_if(|_| is_removal);
        if let Some(dentry) = dentry {
            dentry.has_ttl.set(false);
        }
    }

    async fn look_up(&self, name: usize, trusts_ttl: bool) -> Rc<Dentry> {
        let cached = self.dentries.borrow()[name].clone();
        if let Some(dentry) = cached {
            if trusts_ttl && dentry.has_ttl.get() {
                return dentry;
            }
            // `fuse_dentry_revalidate` takes no lock, so an expiry can overtake its reply.
            let reply = self.handle_lookup(name).await;
            if self.setup.starves_callers {
                sleep_ms(1..20).await;
            }
            if reply.target == dentry.target {
                dentry.has_ttl.swap(&reply.has_ttl);
                dentry.late_count.swap(&reply.late_count);
                return dentry;
            }
        }
        let _locked = self.directory_lock.read().await;
        let dentry = Rc::new(self.handle_lookup(name).await);
        preempt().await;
        self.dentries.borrow_mut()[name].insert(dentry).clone()
    }

    /// With `O_CREAT`, even a negative dentry leads to a request.
    async fn open(&self, name: usize) -> Rc<Dentry> {
        let dentry = self.look_up(name, true).await;
        preempt().await;
        let gets_estale = self
            .core
            .borrow()
            .may_be_stale_since(dentry.late_count.get());
        if gets_estale { self.look_up(name, false).await } else { dentry }
    }

    async fn change(self: &Rc<Self>, name: usize, other: &Rc<Computer>) {
        let _locked = self.directory_lock.write().await;
        preempt().await;
        self.step(Event::Locked);
        preempt().await;
        let target = (!one_in(3)).then(|| self.history.borrow().version());
        let version = self
            .history
            .borrow_mut()
            .change(|names| names[name] = target);
        trace(|| format!("{}: version {version} has {target:?} at {name}", self.name));
        let is_in_time = timeout(LEASE, other.handle_invalidation(name))
            .await
            .is_ok();
        check(is_in_time, || {
            "a change was not acknowledged within the lease".into()
        });
        preempt().await;
        self.step(Event::Unlocked);
        let dentry = self.reply(name, target);
        preempt().await;
        self.dentries.borrow_mut()[name] = Some(Rc::new(dentry));
        self.history.borrow_mut().handle_returned(version);
    }
}

async fn run_program(computer: Rc<Computer>, other: Rc<Computer>) {
    let setup = computer.setup;
    let is_writer = one_in(2) && (computer.name == 'a' || !setup.has_one_writer);
    for _ in 0..30 {
        let name = draw(0..NAMES);
        if is_writer && one_in(3) {
            computer.change(name, &other).await;
        } else if !is_writer && one_in(8) {
            sleep_ms(490..510).await;
        }
        preempt().await;
        let horizon = computer.history.borrow().horizon();
        let is_open = one_in(3);
        let may_be_stale = !is_open && setup.allows_late && computer.core.borrow().is_stale(DIR);
        let found = if is_open {
            computer.open(name).await
        } else {
            computer.look_up(name, true).await
        };
        let is_right = computer.history.borrow().states[horizon..]
            .iter()
            .any(|names| names[name] == found.target);
        check(is_right || may_be_stale, || {
            format!(
                "{}: name {name} is stale, since version {horizon}",
                computer.name
            )
        });
    }
}

async fn race(setup: Setup) {
    let history = Rc::new(RefCell::new(History::new([None; NAMES])));
    let [a, b] = ['a', 'b'].map(|name| {
        let expired = || Dentry {
            target: None,
            has_ttl: false.into(),
            late_count: 0.into(),
        };
        Rc::new(Computer {
            name,
            setup,
            linux: KERNELS[draw(0..KERNELS.len())],
            history: history.clone(),
            dentries: RefCell::new(std::array::from_fn(|_| Some(Rc::new(expired())))),
            directory_lock: RwLock::default(),
            core: RefCell::default(),
            calls: Arc::default(),
            leases: Default::default(),
        })
    });
    if setup.is_contended {
        a.change(0, &b).await;
        b.change(1, &a).await;
        sleep_ms(20..21).await;
    }
    let programs = [(&a, &b), (&b, &a)].repeat(4).into_iter();
    for program in
        Vec::from_iter(programs.map(|(one, other)| spawn(run_program(one.clone(), other.clone()))))
    {
        program.await.ok();
    }
    sleep_ms(1_000..1_001).await;
    for computer in [a, b] {
        let core = computer.core.borrow();
        check(!core.is_stale(DIR) && !core.is_locked(DIR), || {
            format!("work is left: {core:?}")
        });
        check(setup.allows_late || core.late_count() == 0, || {
            "an acknowledgement was late".into()
        });
    }
}

#[test]
fn one_computers_changes_are_visible_when_they_return() {
    always(|| {
        race(Setup {
            has_one_writer: true,
            ..Setup::default()
        })
    });
}

#[test]
fn a_directory_that_both_computers_change_is_never_stale() {
    always(|| {
        race(Setup {
            is_contended: true,
            ..Setup::default()
        })
    });
}

#[test]
fn crossing_changes_end_and_misdirect_no_open() {
    always(|| {
        race(Setup {
            allows_late: true,
            ..Setup::default()
        })
    });
}

#[test]
fn counterexample_crossing_changes_leave_a_stale_name() {
    sometimes("is stale", 2, || race(Setup::default()));
}

#[test]
fn counterexample_a_starved_caller_undoes_an_expiry() {
    sometimes("is stale", 1077, || {
        race(Setup {
            starves_callers: true,
            allows_late: true,
            ..Setup::default()
        })
    });
}
