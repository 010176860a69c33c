//! Mount options, from command-line flags and from the `-o` list that mount(8) passes on.

pub mod settings;
pub mod source;

use crate::coherence::ttl::Ttl;
use quarry_common::computer::Computer;
use quarry_common::duration::parse_seconds;
use quarry_common::size::parse_size;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::Duration;

/// The options of a mount.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MountOptions {
    /// The cluster directory to mount. Default: `/`.
    pub subdir: Option<Vec<u8>>,
    /// Mount read-only. Default: writable.
    pub read_only: Option<bool>,
    /// Allow other local users to access the mount.
    pub allow_other: bool,
    /// With `allow_other`: only the kernel checks permissions, so that capabilities, user
    /// namespaces and id-mapped mounts apply.
    pub containers: bool,
    /// Fail operations that wait this long for the cluster. Default: wait forever.
    pub timeout: Option<Duration>,
    /// Cache dentries and attributes for a fixed time, regardless of other clients' changes.
    /// Default: use invalidations.
    pub ttl: Option<Ttl>,
    /// The log file of a background mount. Default: the system log.
    pub log: Option<PathBuf>,
    /// The client file.
    pub cluster: Option<PathBuf>,
    /// Ignore set-user-id and set-group-id bits and file capabilities. Default: ignored.
    pub no_suid: Option<bool>,
    /// Disable device files. Default: enabled.
    pub no_dev: Option<bool>,
    /// Forbid executing programs. Default: allowed.
    pub no_exec: Option<bool>,
    /// Do not update access times.
    pub no_atime: bool,
    /// Do not update the access times of directories.
    pub no_dir_atime: bool,
    /// Make each write wait until it is durable. Default: off.
    pub sync: Option<bool>,
    /// Change the flags of an existing mount; see [`crate::remount`].
    pub remount: bool,
    /// Memory in bytes for uncommitted writes and reads in progress. Default: see
    /// [`MountOptions::memory_max`].
    pub cache: Option<u64>,
    /// A read cache on a local disk. Default: none.
    pub cache_dir: Option<CacheDir>,
}

/// The location and size of the disk cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CacheDir {
    /// The cache directory.
    pub dir: PathBuf,
    /// The size limit in bytes. Default: a tenth of the directory's file system.
    pub size: Option<u64>,
}

impl CacheDir {
    /// Parses `DIR[:SIZE]`.
    pub fn parse(text: &OsStr) -> CacheDir {
        let bytes = text.as_bytes();
        let parts = bytes
            .iter()
            .rposition(|byte| *byte == b':')
            .and_then(|colon| {
                let size = std::str::from_utf8(&bytes[colon + 1..]).ok()?;
                Some((&bytes[..colon], parse_size(size).ok()?))
            });
        let (dir, size) = match parts {
            Some((dir, size)) => (OsStr::from_bytes(dir), Some(size)),
            None => (text, None),
        };
        CacheDir {
            dir: PathBuf::from(dir),
            size,
        }
    }

    /// Like [`CacheDir::parse`], but does not take a mistyped size for part of the directory's name.
    ///
    /// # Errors
    /// The text after the last colon starts with a digit and is not a size, and no such directory
    /// exists. Or the size is too small, usually because its unit is missing.
    pub fn try_parse(text: &OsStr) -> Result<CacheDir, String> {
        let cache = CacheDir::parse(text);
        let text = text.to_string_lossy();
        if let Some((_, size)) = text.rsplit_once(':')
            && size.starts_with(|first: char| first.is_ascii_digit())
            && !size.contains('/')
            && cache.size.is_none()
            && !cache.dir.is_dir()
        {
            parse_size(size).map_err(|error| format!("cache directory '{text}': {error}"))?;
        }
        cache
            .size
            .map_or(Ok(()), quarry_client::check_disk_cache_size)?;
        Ok(cache)
    }

    /// The size limit in bytes.
    ///
    /// # Errors
    /// The directory cannot be created or inspected.
    pub fn size(&self) -> std::io::Result<u64> {
        if let Some(size) = self.size {
            return Ok(size);
        }
        std::fs::create_dir_all(&self.dir)?;
        let about = rustix::fs::statvfs(&self.dir)?;
        Ok(about.f_blocks * about.f_frsize / 10)
    }
}

/// The default memory for file data on a laptop.
const MEMORY_MAX: u64 = 256 << 20;

/// The inode cache limit with the smallest cache. `INODE_LEN` is the memory per inode, including
/// its share of snapshot inodes.
const INODES_LEAST: u64 = 1 << 18;
const INODE_LEN: u64 = 256;

/// Options of mount(8) and fstab(5) that do not concern the file system, or that always apply.
const OF_MOUNT: [&str; 22] = [
    "defaults",
    "auto",
    "noauto",
    "nouser",
    "users",
    "owner",
    "group",
    "nofail",
    "_netdev",
    "dirsync",
    "relatime",
    "norelatime",
    "nostrictatime",
    "lazytime",
    "nolazytime",
    "iversion",
    "noiversion",
    "nomand",
    "symfollow",
    "silent",
    "loud",
    "default_permissions",
];

/// The valid `-o` options, for error messages.
const KNOWN: &str = "ro, allow_other, containers, export, distant, subdir=DIR, cluster=FILE, timeout=SECONDS, strict, ttl=SECONDS, writeback[=SECONDS], cache=SIZE, \
     cache_dir=DIR[:SIZE], log=FILE, metrics_listen=ADDR, context=LABEL, suid, nodev, \
     noexec, noatime, nodiratime, sync, and the generic options of mount(8)";

/// The minimum memory: four maximum-size kernel requests, written and read at once. Less would be
/// very slow.
const MEMORY_LEAST: u64 = 8 << 20;

/// The longest timeout or TTL, about 30 years. A deadline that far away cannot overflow.
const DURATION_MAX: Duration = Duration::from_secs(1_000_000_000);

/// Parses a mount's memory limit.
///
/// # Errors
/// The size is invalid or too small, usually because its unit is missing.
pub fn parse_memory(text: &str) -> Result<u64, String> {
    match parse_size(text)? {
        size if size < MEMORY_LEAST => Err(format!(
            "cache size {text} ({size} bytes) is too small: the minimum is 8M, and 256M is recommended"
        )),
        size => Ok(size),
    }
}

impl MountOptions {
    /// Memory in bytes for uncommitted writes and reads in progress.
    pub fn memory_max(&self) -> u64 {
        self.memory_on(Computer::current())
    }

    fn memory_on(&self, computer: Computer) -> u64 {
        self.cache.unwrap_or(computer.buffers(MEMORY_MAX, 8))
    }

    /// The memory for inodes beyond [`INODES_LEAST`]: a quarter of the amount above [`MEMORY_MAX`].
    fn inodes_len(&self, computer: Computer) -> u64 {
        let len = self.memory_on(computer).saturating_sub(MEMORY_MAX) / 4;
        match self.cache {
            Some(_) => len,
            // A takeover and the loss of the cache lease take longer with every inode.
            None => len.min(INODES_LEAST * INODE_LEN),
        }
    }

    /// The memory for file data.
    pub(crate) fn bytes_max(&self) -> u64 {
        self.memory_max() - self.inodes_len(Computer::current())
    }

    /// The limit on inodes that the kernel caches.
    pub(crate) fn inodes_max(&self) -> usize {
        usize::try_from(INODES_LEAST + self.inodes_len(Computer::current()) / INODE_LEN)
            .unwrap_or(usize::MAX)
    }

    /// Applies an `-o` list, such as `ro,timeout=30`.
    ///
    /// # Errors
    /// An option is unknown or invalid. The message lists the accepted forms.
    pub fn add(&mut self, list: &str) -> Result<(), String> {
        list.split(',')
            .filter(|option| !option.is_empty())
            .try_for_each(|option| self.add_one(option))
    }

    fn add_one(&mut self, option: &str) -> Result<(), String> {
        let (name, value) = match option.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (option, None),
        };
        match (name, value) {
            ("ro", None) => self.read_only = Some(true),
            ("allow_other", None) => self.allow_other = true,
            ("containers", None) => (self.containers, self.allow_other) = (true, true),
            ("rw", None) => self.read_only = Some(false),
            ("suid", None) => self.no_suid = Some(false),
            ("nosuid", None) => self.no_suid = Some(true),
            ("dev", None) => self.no_dev = Some(false),
            ("nodev", None) => self.no_dev = Some(true),
            ("exec", None) => self.no_exec = Some(false),
            ("noexec", None) => self.no_exec = Some(true),
            ("noatime", None) => self.no_atime = true,
            ("atime" | "strictatime", None) => self.no_atime = false,
            ("nodiratime", None) => self.no_dir_atime = true,
            ("diratime", None) => self.no_dir_atime = false,
            ("async", None) => self.sync = Some(false),
            ("sync", None) => self.sync = Some(true),
            ("remount", None) => self.remount = true,
            ("subdir", Some(dir)) => self.set_subdir(dir.as_bytes())?,
            ("cluster", Some(file)) => self.cluster = Some(PathBuf::from(file)),
            ("log", Some(file)) => self.log = Some(PathBuf::from(file)),
            ("timeout", Some(text)) => self.timeout = Some(seconds(option, text)?),
            ("cache", Some(size)) => self.cache = Some(parse_memory(size)?),
            ("cache_dir", Some(dir)) => {
                self.cache_dir = Some(CacheDir::try_parse(OsStr::new(dir))?)
            }
            ("writeback" | "nowriteback", _) if value.is_none() || name == "writeback" => {
                return Err(format!(
                    "mount option '{option}' is part of MountSettings, not of MountOptions"
                ));
            }
            ("strict", None) => self.ttl = Some(Ttl::NONE),
            ("ttl", Some(text)) => self.ttl = Some(Ttl::of(seconds(option, text)?)),
            (name, None) if OF_MOUNT.contains(&name) => {}
            // Comments in fstab(5), and options for systemd.
            (name, _) if name.starts_with("x-") || name.starts_with("X-") => {}
            ("user", _) | ("comment" | "fsname" | "subtype", Some(_)) => {}
            // Shown in /proc/mounts, and passed back by mount(8) on a remount.
            ("user_id" | "group_id" | "max_read" | "blksize", Some(_)) => {}
            _ => {
                return Err(format!(
                    "unknown mount option '{option}'; valid options: {KNOWN}"
                ));
            }
        }
        Ok(())
    }

    /// Sets the cluster directory to mount.
    ///
    /// # Errors
    /// The path is not absolute.
    pub fn set_subdir(&mut self, dir: &[u8]) -> Result<(), String> {
        if !dir.starts_with(b"/") {
            let shown = String::from_utf8_lossy(dir);
            return Err(format!(
                "invalid cluster directory '{shown}': the path must begin with '/'"
            ));
        }
        self.subdir = Some(dir.to_vec());
        Ok(())
    }
}

fn seconds(option: &str, text: &str) -> Result<Duration, String> {
    match parse_seconds(text) {
        Ok(duration) if duration <= DURATION_MAX => Ok(duration),
        Ok(_) => Err(format!(
            "mount option '{option}': invalid duration '{text}': the maximum is {} seconds",
            DURATION_MAX.as_secs()
        )),
        Err(error) => Err(format!("mount option '{option}': {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(list: &str) -> Result<MountOptions, String> {
        let mut options = MountOptions::default();
        options.add(list).map(|()| options)
    }

    #[test]
    fn a_line_of_fstab_is_understood() {
        let options = parsed(
            "defaults,_netdev,nofail,x-systemd.automount,ro,allow_other,subdir=/home,timeout=30,nosuid,suid,,noatime,user=ann",
        );
        let expected = MountOptions {
            subdir: Some(b"/home".to_vec()),
            read_only: Some(true),
            allow_other: true,
            no_suid: Some(false),
            timeout: Some(Duration::from_secs(30)),
            no_atime: true,
            ..MountOptions::default()
        };
        assert_eq!(options, Ok(expected));
        let half = Ttl::of(Duration::from_millis(500));
        assert_eq!(parsed("ttl=0.5").unwrap().ttl, Some(half));
        assert_eq!(parsed("ttl=500ms").unwrap().ttl, Some(half));
        assert_eq!(parsed("strict").unwrap().ttl, Some(Ttl::NONE));
    }

    #[test]
    fn the_last_of_two_opposite_options_wins() {
        let options = parsed("noatime,nodiratime,atime,diratime,nolazytime,loud");
        assert_eq!(options, Ok(MountOptions::default()));
        let options = parsed("suid,dev,exec,atime,nosuid,noexec,noatime").unwrap();
        let flags = (options.no_suid, options.no_dev, options.no_exec);
        assert_eq!(flags, (Some(true), Some(false), Some(true)));
        assert!(options.no_atime);
    }

    #[test]
    fn a_cache_directory_may_have_a_size_behind_it() {
        let parsed = |text: &str| {
            let CacheDir { dir, size } = CacheDir::parse(OsStr::new(text));
            (dir.to_str().unwrap().to_owned(), size)
        };
        assert_eq!(parsed("/var/q"), ("/var/q".to_owned(), None));
        assert_eq!(parsed("/var/q:20G"), ("/var/q".to_owned(), Some(20 << 30)));
        assert_eq!(parsed("/a:b/q"), ("/a:b/q".to_owned(), None));
        assert_eq!(parsed("/a:b"), ("/a:b".to_owned(), None));
        let options = self::parsed("cache=64M,cache_dir=/var/q:1G").unwrap();
        assert_eq!(options.memory_max(), 64 << 20);
        assert_eq!(options.cache_dir.unwrap().size.unwrap(), 1 << 30);
        for (wrong, why) in [
            ("cache=much", "invalid size 'much'"),
            ("cache_dir=/var/q:10Q", "invalid size '10Q'"),
            ("cache=256", "the minimum is 8M"),
        ] {
            let error = self::parsed(wrong).unwrap_err();
            assert!(error.contains(why), "{error}");
        }
    }

    #[test]
    fn an_invalid_option_is_reported_with_the_valid_ones() {
        for (list, named) in [
            ("ro,frobnicate", "unknown mount option 'frobnicate'"),
            ("timeout", "unknown mount option 'timeout'"),
            ("timeout=soon", "invalid duration 'soon'"),
            ("timeout=-1", "invalid duration '-1'"),
            ("timeout=nan", "invalid duration 'nan'"),
            ("subdir=home", "begin with '/'"),
            ("ro=1", "unknown mount option 'ro=1'"),
        ] {
            let said = parsed(list).unwrap_err();
            assert!(said.contains(named), "{list}: {said}");
        }
    }

    #[test]
    fn the_cache_follows_the_computer_unless_it_is_set() {
        let mib = |options: MountOptions| {
            [Computer::SMALL, Computer::LARGE]
                .map(|on| (options.memory_on(on) >> 20, options.inodes_len(on) >> 20))
        };
        assert_eq!(mib(MountOptions::default()), [(256, 0), (2_048, 64)]);
        assert_eq!(mib(parsed("cache=1G").unwrap()), [(1_024, 192); 2]);
    }
}
