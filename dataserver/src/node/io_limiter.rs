//! Limits concurrent blocking IO per disk, so that a hung disk cannot starve the others of threads, and shares it
//! fairly among the connections and the server's background work.

use super::overload::{REQUEST_WAIT, Requester, WAITING_MAX};
use crate::disk::Disk;
use quarry_common::fair_queue::{Capacity, FairQueue, Refusals};
use quarry_common::ids::DiskId;
use quarry_common::sync::lock;
use quarry_common::task;
use quarry_common::trace::{self, Phase};
use quarry_common::{Code, Error, Result};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Limit on concurrent operations per disk. Others queue.
const WORK_MAX: usize = 64;

/// The timeout of an operation, including its time in the queue. After it, the disk counts as hung
/// and the caller tries another.
const WORK_WAIT: Duration = Duration::from_secs(30);

/// A small request that takes this long has waited for the device, so bulk writes should leave its queue shorter.
const DELAYED_AFTER: Duration = Duration::from_millis(5);

/// Limits concurrent blocking operations on each disk.
pub struct DiskIoLimiter {
    disks: Mutex<BTreeMap<DiskId, FairQueue>>,
    refusals: Refusals,
}

impl DiskIoLimiter {
    /// Creates a queue for each disk.
    pub fn of(disks: impl Iterator<Item = DiskId>) -> DiskIoLimiter {
        let limiter = DiskIoLimiter {
            disks: Mutex::default(),
            refusals: Refusals::default(),
        };
        disks.for_each(|disk| limiter.add(disk));
        limiter
    }

    /// Creates the queue of a further disk.
    pub(super) fn add(&self, disk: DiskId) {
        let capacity = Capacity {
            slots: WORK_MAX,
            waiting: WAITING_MAX,
        };
        let queue = FairQueue::new(
            &format!("disk {disk}"),
            "requests",
            capacity,
            &self.refusals,
        );
        lock(&self.disks).insert(disk, queue);
    }

    /// The count of the dataserver's refusals.
    pub fn refusals(&self) -> &Refusals {
        &self.refusals
    }

    /// Waits for one of the disk's IO slots, and runs `work` on a blocking thread. Once started, the work runs to
    /// completion even if the future is dropped.
    ///
    /// # Errors
    /// `Overloaded` if the disk does not answer in time; those of the work.
    pub async fn take<T: Send + 'static>(
        &self,
        disk: &Disk,
        work: impl FnOnce(&Disk) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.take_many(disk, 1, work).await
    }

    /// [`DiskIoLimiter::take`] for work that loads the disk like `cost` operations.
    pub(crate) async fn take_many<T: Send + 'static>(
        &self,
        disk: &Disk,
        cost: usize,
        work: impl FnOnce(&Disk) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let id = disk.identity().disk;
        let own = disk.clone();
        let is_small = Requester::current().is_brief && cost == 1;
        let working = self.take_within(WORK_WAIT, id, cost, move || {
            let began = Instant::now();
            let done = work(&own);
            if is_small && began.elapsed() >= DELAYED_AFTER {
                own.small_work().note_served();
            }
            done
        });
        disk.unless_hung(Box::pin(working)).await
    }

    async fn take_within<T: Send + 'static>(
        &self,
        wait: Duration,
        disk: DiskId,
        cost: usize,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let unknown = || Error::bug(format!("disk {disk} has no IO queue"));
        let queue = lock(&self.disks).get(&disk).cloned().ok_or_else(unknown)?;
        let Requester { client, is_brief } = Requester::current();
        let queue_wait = if is_brief { REQUEST_WAIT } else { wait };
        let working = async {
            let turn = queue.admit(client, cost, queue_wait).await?;
            // The thread holds the slot until the work ends, even if the caller times out. The slots therefore bound
            // the number of threads.
            let work = move || {
                let _turn = turn;
                work()
            };
            let _timer = trace::phase(Phase::Disk);
            let done = task::spawn_blocking(work).await;
            done.unwrap_or_else(|error| Err(Error::bug(format!("a disk task failed: {error}"))))
        };
        in_time(wait, disk, working).await
    }
}

/// Applies the disk operation timeout to work that runs on its own thread. A timeout does not cancel the work.
///
/// # Errors
/// `Overloaded` if the disk does not answer in time; those of the work.
pub async fn wait_for<T>(disk: DiskId, working: impl Future<Output = Result<T>>) -> Result<T> {
    let _timer = trace::phase(Phase::Disk);
    in_time(WORK_WAIT, disk, working).await
}

async fn in_time<T>(
    wait: Duration,
    disk: DiskId,
    working: impl Future<Output = Result<T>>,
) -> Result<T> {
    let late = |_| {
        let text = format!("disk {disk} is not responding");
        Err(Error::new(Code::Overloaded, text))
    };
    let done = tokio::time::timeout(wait, working).await;
    done.unwrap_or_else(late)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::fair_queue::ClientId;
    use std::sync::{Arc, mpsc};

    #[tokio::test]
    async fn a_hung_disk_uses_bounded_threads_and_blocks_no_other_disk() {
        let (bad, good) = (DiskId(1), DiskId(2));
        let turns = DiskIoLimiter::of([bad, good].into_iter());
        let (release, hanging) = mpsc::channel::<()>();
        let hanging = Arc::new(Mutex::new(hanging));
        let soon = Duration::from_millis(10);
        for _ in 0..WORK_MAX {
            let hanging = Arc::clone(&hanging);
            let hang = move || Ok(hanging.lock().unwrap().recv().is_ok());
            let hung = turns.take_within(soon, bad, 1, hang).await;
            assert_eq!(hung.unwrap_err().code, Code::Overloaded);
        }
        // Without a free slot, the work never starts.
        let hopeless = turns.take_within(soon, bad, 1, || panic!("it has no slot"));
        let refused: Result<()> = hopeless.await;
        assert_eq!(refused.unwrap_err().code, Code::Overloaded);
        let long = Duration::from_secs(60);
        assert_eq!(turns.take_within(long, good, 1, || Ok(7)).await.unwrap(), 7);
        let other = Requester {
            client: ClientId::unique(),
            is_brief: true,
        };
        let beside = other.scope(turns.take_within(long, bad, 1, || Ok(9)));
        assert_eq!(
            beside.await.unwrap(),
            9,
            "one requester cannot take every thread"
        );
        drop(release);
        assert_eq!(turns.take_within(long, bad, 1, || Ok(8)).await.unwrap(), 8);
    }
}
