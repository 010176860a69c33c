//! The identity of this computer, and the cores and the memory that this process may use.

use super::memory;
use crate::wire::origin::host_name;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::OnceLock;
use xxhash_rust::xxh3::xxh3_64;

static CURRENT: OnceLock<Computer> = OnceLock::new();

/// Identifies a running computer. A clone of a VM shares its template's host name and `/etc/machine-id`, and a container
/// has its own, so neither would do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ComputerId {
    /// A hash that is common to all containers of one running kernel.
    pub kernel: u64,
    /// The network namespace.
    pub network: u64,
}

impl ComputerId {
    /// The computer of this process. Without `/proc`, the host name is all that is known.
    pub fn current() -> ComputerId {
        // Read once: later the process may be out of file descriptors.
        static BOOT: OnceLock<Vec<u8>> = OnceLock::new();
        let read = || boot_identity().unwrap_or_else(|| host_name().into());
        ComputerId {
            kernel: xxh3_64(BOOT.get_or_init(read)),
            network: std::fs::metadata("/proc/self/ns/net").map_or(0, |namespace| namespace.ino()),
        }
    }
}

/// The kernel's boot id. LXC and systemd-nspawn mount a random one over it, and the moment of the boot then takes its place.
fn boot_identity() -> Option<Vec<u8>> {
    let path = Path::new("/proc/sys/kernel/random/boot_id");
    let device = |path: &Path| Some(std::fs::metadata(path).ok()?.dev());
    if device(path)? == device(path.parent()?)? {
        return std::fs::read(path).ok();
    }
    let offsets = std::fs::read_to_string("/proc/self/timens_offsets").unwrap_or_default();
    Some(boot_moment(&offsets).to_le_bytes().into())
}

/// The wall clock minus the kernel's monotonic clock, in nanoseconds. Only a step of the wall clock or a suspension
/// changes it. `offsets` are those of this process's time namespace.
fn boot_moment(offsets: &str) -> i128 {
    const NANOS_PER_SECOND: i128 = 1_000_000_000;
    let read = |clock| {
        let time = clock_gettime(clock);
        i128::from(time.tv_sec) * NANOS_PER_SECOND + i128::from(time.tv_nsec)
    };
    let offset = offsets.lines().find_map(|line| {
        let mut fields = line.strip_prefix("monotonic")?.split_whitespace();
        let mut next = || fields.next()?.parse::<i128>().ok();
        Some(next()? * NANOS_PER_SECOND + next()?)
    });
    // The coarse clocks advance together, once per tick. Within a tick their difference is exact.
    loop {
        let monotonic = read(ClockId::MonotonicCoarse);
        let wall = read(ClockId::RealtimeCoarse);
        if read(ClockId::MonotonicCoarse) == monotonic {
            return wall - (monotonic - offset.unwrap_or(0));
        }
    }
}

/// The resources of a process. The state machine's rules must not depend on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Computer {
    /// At least 1.
    pub cores: usize,
    /// In bytes.
    pub memory: u64,
}

impl Computer {
    /// The small computer of tests.
    pub const SMALL: Computer = Computer {
        cores: 2,
        memory: 4 << 30,
    };

    /// The large computer of tests.
    pub const LARGE: Computer = Computer {
        cores: 64,
        memory: 512 << 30,
    };

    /// This computer, within the process's cgroup limits and CPU affinity. It is measured once.
    pub fn current() -> Computer {
        *CURRENT.get_or_init(|| Computer {
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            memory: memory::limit(),
        })
    }

    /// Fixes [`Computer::current`] unless it has been called, so that a simulation runs alike everywhere.
    pub fn assume(computer: Computer) {
        CURRENT.get_or_init(|| computer);
    }

    /// The factor for a limit that suits a laptop: one for every 8 cores with 16 GB, from 1 to 8.
    pub fn scale(self) -> usize {
        // Decimal, because the kernel reports a little less than the installed memory.
        let by_memory = (self.memory / 16_000_000_000) as usize;
        (self.cores / 8).min(by_memory).clamp(1, 8)
    }

    /// `wanted` bytes, or `1/parts` of the memory if that is less. The result is at least an eighth of `wanted`.
    pub fn share(self, wanted: u64, parts: u64) -> u64 {
        (self.memory / parts).clamp(wanted / 8, wanted)
    }

    /// Like [`Computer::share`], for transfer buffers, of which a larger computer fills more.
    pub fn buffers(self, wanted: u64, parts: u64) -> u64 {
        self.share(wanted, parts) * self.scale() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_moment_of_the_boot_is_the_same_at_any_time_and_in_any_time_namespace() {
        let first = boot_moment("");
        std::thread::sleep(std::time::Duration::from_millis(30));
        assert_eq!(boot_moment("monotonic 0 0\nboottime 7 0\n"), first);
        assert_eq!(boot_moment("monotonic  -2  5\n"), first - 1_999_999_995);
    }

    #[test]
    fn limits_grow_only_with_both_cores_and_memory() {
        for (cores, gib, scale, mib) in [
            (2, 4, 1, 256),
            (2, 512, 1, 256),
            (64, 1, 1, 128),
            (16, 31, 2, 512),
            (64, 512, 8, 2_048),
            (512, 8_192, 8, 2_048),
        ] {
            let computer = Computer {
                cores,
                memory: gib << 30,
            };
            assert_eq!(computer.scale(), scale);
            assert_eq!(computer.buffers(256 << 20, 8), mib << 20);
        }
    }
}
