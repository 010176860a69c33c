//! A disk that was stopped and dropped can be opened again at once, however its threads are scheduled.

use super::*;
use std::sync::Barrier;
use std::task::{Context, Wake, Waker};

/// Pauses the thread that wakes it, from one meeting at the barrier to the next.
struct Pause(Barrier);

impl Wake for Pause {
    fn wake(self: Arc<Self>) {
        self.0.wait();
        self.0.wait();
    }
}

#[tokio::test]
async fn a_writer_that_has_acknowledged_its_seal_no_longer_locks_the_disk() {
    let dir = formatted();
    let disk = open(&dir);
    let pause = Arc::new(Pause(Barrier::new(2)));
    let waker = Waker::from(Arc::clone(&pause));
    let data = bytes(1, 100_000);
    // A seal that finishes before its first poll returns wakes no task, so it takes another chunk.
    for chunk in 1.. {
        let writer = disk.create_chunk(POOL, ChunkId(chunk), 100_000).unwrap();
        append(&writer, 0, data.clone()).await.unwrap();
        let sealing = tokio::task::unconstrained(writer.seal(100_000, Crc::of(&data)));
        let mut sealing = std::pin::pin!(sealing);
        if sealing
            .as_mut()
            .poll(&mut Context::from_waker(&waker))
            .is_pending()
        {
            pause.0.wait();
            sealing.await.unwrap();
            break;
        }
    }
    disk.stop().unwrap();
    drop(disk);
    same(read(&open(&dir), 1).unwrap(), &data);
    pause.0.wait();
}

#[test]
fn stopping_waits_for_a_thread_that_has_released_only_its_chunk() {
    let dir = formatted();
    let disk = open(&dir);
    let shared = Arc::clone(&disk.0.shared);
    let thread = std::thread::spawn(move || {
        std::thread::sleep(STOP_WAIT / 10);
        drop(shared);
    });
    disk.stop().unwrap();
    drop(disk);
    open(&dir);
    thread.join().unwrap();
}
