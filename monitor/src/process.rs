//! The metrics of the process as a whole, with the names that Prometheus's own client libraries use.

use crate::{Series, catalog};
use quarry_common::time::Nanos;
use quarry_common::version::Build;
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

/// Writes the metrics. Those that need `/proc` are left out where it is not mounted.
pub(crate) fn collect(out: &mut Series<'_>, started_at: Nanos) {
    out.with("version", Build::current().version)
        .set(&catalog::BUILD_INFO, true);
    out.set(
        &catalog::SLOW_REQUESTS,
        quarry_common::trace::slow_requests(),
    );
    out.set(&catalog::PROCESS_START_TIME, started_at.seconds());
    let cpu = clock_gettime(ClockId::ProcessCPUTime);
    let cpu = cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9;
    out.set(&catalog::PROCESS_CPU, cpu);
    if let Some(limit) = getrlimit(Resource::Nofile).current {
        out.set(&catalog::PROCESS_MAX_FDS, limit);
    }
    if let Ok(descriptors) = std::fs::read_dir("/proc/self/fd") {
        out.set(&catalog::PROCESS_OPEN_FDS, descriptors.count());
    }
    if let Some(bytes) = resident_bytes() {
        out.set(&catalog::PROCESS_RESIDENT_MEMORY, bytes);
    }
}

fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let value = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kibibytes: u64 = value.split_whitespace().next()?.parse().ok()?;
    Some(kibibytes << 10)
}
