//! Each disk's budget for background work that can wait: moves, merging and conversion.
//!
//! A job asks every disk that it will read or write for admission, and then runs at full speed. The disks measure the
//! time of its transfers themselves, so a job that dies holds nothing.

mod disk;

pub use disk::DiskBudget;

use crate::node::Node;
use crate::node::caller::Caller;
use quarry_common::computer::Computer;
use quarry_common::ids::DiskId;
use quarry_common::sync::lock;
use quarry_common::wire::data::{BudgetClaim, DataReply};
use quarry_common::wire::meta::workers::SharedUsage;
use quarry_common::{Code, Error, Result};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};

/// A claim that may wait is answered after about this long, so that its sender notices a new pace.
const CLAIM_WAIT: Duration = Duration::from_secs(2);

/// The assumed time for each byte of a short-circuit read: 250 MB/s.
const LOCAL_READ_PER_BYTE: Duration = Duration::from_nanos(4);

/// The budgets of a dataserver's disks.
pub(crate) struct Budgets {
    began: Instant,
    disks: Mutex<BTreeMap<DiskId, DiskBudget>>,
}

/// A request or a transfer, which occupies its disk until it is dropped.
pub(crate) struct Busy<'a> {
    budgets: &'a Budgets,
    disk: DiskId,
    /// `None` if the disk is unknown.
    work: Option<Work>,
}

#[derive(Clone, Copy)]
enum Work {
    Request,
    Transfer { charged: u32 },
}

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        self.budgets.with(self.disk, |budget, now| match self.work {
            Some(Work::Request) => budget.end_request(now),
            Some(Work::Transfer { charged }) => budget.end_transfer(charged, now),
            None => {}
        });
    }
}

impl Budgets {
    pub fn of(disks: impl Iterator<Item = DiskId>) -> Budgets {
        Budgets {
            began: Instant::now(),
            disks: Mutex::new(disks.map(|disk| (disk, DiskBudget::default())).collect()),
        }
    }

    /// Creates the budget of a further disk.
    pub fn add(&self, disk: DiskId) {
        lock(&self.disks).entry(disk).or_default();
    }

    fn with<T>(
        &self,
        disk: DiskId,
        work: impl FnOnce(&mut DiskBudget, Duration) -> T,
    ) -> Option<T> {
        let now = self.began.elapsed();
        lock(&self.disks)
            .get_mut(&disk)
            .map(|budget| work(budget, now))
    }

    /// Begins a client's request.
    pub fn request(&self, disk: DiskId) -> Busy<'_> {
        let work = self
            .with(disk, DiskBudget::begin_request)
            .map(|()| Work::Request);
        Busy {
            budgets: self,
            disk,
            work,
        }
    }

    /// Begins a transfer of `len` bytes for background work.
    pub fn transfer(&self, disk: DiskId, len: u32) -> Busy<'_> {
        let charged = self.with(disk, |budget, now| budget.begin_transfer(len, now));
        let work = charged.map(|charged| Work::Transfer { charged });
        Busy {
            budgets: self,
            disk,
            work,
        }
    }

    /// Begins a read, which is background work if a dataserver asks for it.
    pub fn read(&self, caller: Caller, disk: DiskId, len: u32) -> Busy<'_> {
        match caller {
            Caller::Dataserver(..) => self.transfer(disk, len),
            Caller::Client(_) | Caller::Metaserver(_) => self.request(disk),
        }
    }

    /// Records that a client will read `len` bytes directly from a chunk's file.
    pub fn note_local_read(&self, disk: DiskId, len: u32) {
        self.with(disk, |budget, now| {
            budget.add_load(LOCAL_READ_PER_BYTE * len, now)
        });
    }

    /// Admits a job, or returns the delay after which to ask again.
    pub fn admit(&self, claim: BudgetClaim) -> Result<(), Duration> {
        let admitted = self.with(claim.disk, |budget, now| {
            budget.admit(claim.len, claim.pace, now)
        });
        admitted.unwrap_or(Ok(()))
    }

    /// Takes back an admission.
    pub fn cancel(&self, claim: BudgetClaim) {
        self.with(claim.disk, |budget, _| budget.cancel(claim.len));
    }
}

/// Answers a [`DataRequest::Budget`](quarry_common::wire::data::DataRequest::Budget).
///
/// # Errors
/// `WrongRole` if a client asks; `NotMember`, `DiskFailed` or `Overloaded` if the disk cannot do the job.
pub(crate) async fn answer(node: &Node, caller: Caller, claim: BudgetClaim) -> Result<DataReply> {
    if matches!(caller, Caller::Client(_)) {
        let text = "only a server may claim a disk's time for background work";
        return Err(Error::new(Code::WrongRole, text));
    }
    node.disks.find(claim.disk)?.check_responsive()?;
    let began = Instant::now();
    loop {
        match node.budgets.admit(claim) {
            Err(delay) if claim.may_wait && began.elapsed() < CLAIM_WAIT => {
                tokio::time::sleep(delay).await
            }
            outcome => return Ok(DataReply::Budget(outcome.err())),
        }
    }
}

/// The key of a device of this computer, or of the computer itself. Containers have the boot id of their host.
fn key_of(device: Option<u64>) -> u64 {
    static COMPUTER: LazyLock<Vec<u8>> = LazyLock::new(|| {
        // Without the id, this process counts as a computer of its own.
        std::fs::read("/proc/sys/kernel/random/boot_id")
            .unwrap_or_else(|_| rand::random::<[u8; 16]>().into())
    });
    let mut hasher = DefaultHasher::new();
    (&*COMPUTER, device).hash(&mut hasher);
    hasher.finish()
}

/// Each disk, with the keys of its device and of the computer.
fn keys(node: &Node) -> impl Iterator<Item = (DiskId, [u64; 2])> {
    node.disks.list().into_iter().filter_map(|disk| {
        let device = disk.volume()?.file_system;
        Some((disk.identity().disk, [Some(device), None].map(key_of)))
    })
}

/// This dataserver's usage of its devices and its computer.
pub(crate) fn usage(node: &Node) -> Vec<SharedUsage> {
    let mut sums: BTreeMap<u64, SharedUsage> = BTreeMap::new();
    for (disk, keys) in keys(node) {
        let parts = node
            .budgets
            .with(disk, |budget, now| keys.map(|key| budget.usage(key, now)));
        for part in parts.into_iter().flatten() {
            sums.entry(part.key)
                .and_modify(|sum| sum.include(part))
                .or_insert(part);
        }
    }
    sums.into_values().collect()
}

/// Takes the usage of these devices and this computer by all dataservers.
pub(crate) fn set_usage(node: &Node, totals: &[SharedUsage]) {
    let total = |key| {
        totals
            .iter()
            .find(|total| total.key == key)
            .copied()
            .unwrap_or_default()
    };
    let cores = Computer::current().cores;
    for (disk, keys) in keys(node) {
        let [device, computer] = keys.map(total);
        node.budgets
            .with(disk, |budget, _| budget.set_shared(device, computer, cores));
    }
}
