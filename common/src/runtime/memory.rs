//! Sizes caches and buffers by the memory that this process may use.

use super::computer::Computer;
use std::fs;
use std::path::Path;

/// The lowest of the computer's memory, the limit of the process's cgroup, and `QUARRY_MEMORY_MIB`.
pub(super) fn limit() -> u64 {
    let computer = rustix::system::sysinfo();
    let installed = u128::from(computer.totalram) * u128::from(computer.mem_unit);
    let installed = u64::try_from(installed).unwrap_or(u64::MAX);
    let limits = [enforced_limit(), requested()];
    limits.into_iter().flatten().fold(installed, u64::min)
}

/// The memory limit of the process's cgroup, in bytes.
#[doc(hidden)]
pub fn enforced_limit() -> Option<u64> {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    cgroup_limit(Path::new("/sys/fs/cgroup"), &groups)
}

/// The memory that a scheduler has reserved without enforcing it. Kubernetes passes 0 for a pod without a request.
fn requested() -> Option<u64> {
    let text = std::env::var("QUARRY_MEMORY_MIB")
        .ok()
        .filter(|text| !text.trim().is_empty())?;
    let invalid = |_: &_| tracing::warn!("ignoring QUARRY_MEMORY_MIB={text:?}: expected a number");
    let mib = text.trim().parse::<u64>().inspect_err(invalid).ok()?;
    (mib > 0).then(|| mib.saturating_mul(1 << 20))
}

/// [`Computer::share`] of this computer.
pub fn share(wanted: u64, parts: u64) -> u64 {
    Computer::current().share(wanted, parts)
}

/// The lowest limit of the cgroups that `groups` lists, and of their ancestors. In a container, `mount` may show only
/// the last of them.
fn cgroup_limit(mount: &Path, groups: &str) -> Option<u64> {
    let mut files = Vec::new();
    for line in groups.lines() {
        let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
        let names: &[&str] = match controllers {
            "" => &["memory.max", "memory.high"],
            "memory" => &["memory.limit_in_bytes"],
            _ => continue,
        };
        for group in Path::new(group).ancestors() {
            files.extend(
                names
                    .iter()
                    .map(|name| mount.join(controllers).join(group).join(name)),
            );
        }
    }
    files
        .iter()
        .filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok())
        .min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_above_a_process_counts() {
        let mount = tempfile::tempdir().unwrap();
        for (file, value) in [
            ("pod/memory.max", "500\n"),
            ("pod/app/memory.max", "max\n"),
            ("pod/low/memory.high", "300\n"),
            ("memory/memory.limit_in_bytes", "700\n"),
        ] {
            let path = mount.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, value).unwrap();
        }
        let limit = |groups| cgroup_limit(mount.path(), groups);
        assert_eq!(limit("0::/pod/app\n"), Some(500));
        assert_eq!(limit("0::/pod/low\n"), Some(300));
        assert_eq!(
            limit("5:cpu,cpuacct:/pod\n4:memory:/docker/1f\n0::/\n"),
            Some(700)
        );
        assert_eq!(limit("0::/other\n"), None);
    }
}
