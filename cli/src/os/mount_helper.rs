//! Translates the arguments of mount(8) and umount(8) helpers into a `quarry` command line. The
//! helpers are this executable under other names:
//!
//! ```text
//! mount.quarry SOURCE DIR [-sfnv] [-N SPACE] [-t TYPE] [-o OPTIONS]
//! umount.fuse.quarry DIR [-nlfvr] [-N SPACE] [-t TYPE]
//! ```

use std::ffi::{OsStr, OsString};
use std::path::Path;

/// Our names as a helper of mount(8).
const MOUNT_NAMES: [&str; 2] = ["mount.quarry", "mount.fuse.quarry"];

/// Our names as a helper of umount(8).
const UMOUNT_NAMES: [&str; 2] = ["umount.quarry", "umount.fuse.quarry"];

/// The defaults of mount(8). It does not pass them to a helper, even if the user named them, and passes only their
/// opposites.
const MOUNT_DEFAULTS: &str = "suid,dev,exec,async";

/// A request from mount(8) or umount(8).
#[derive(Debug, PartialEq, Eq)]
pub enum HelperRequest {
    /// Run this `quarry` command line.
    Run(Vec<OsString>),
    /// Do nothing (`mount --fake`).
    Nothing,
}

/// Parses the request. Returns `None` unless this executable was started as a helper.
///
/// # Errors
/// A usage message if the arguments are invalid.
pub fn parse(words: &[OsString]) -> Option<Result<HelperRequest, String>> {
    let (program, words) = words.split_first()?;
    let name = Path::new(program).file_name()?;
    let is_one_of = |names: [&str; 2]| names.iter().any(|known| name == OsStr::new(known));
    let name = name.to_string_lossy();
    if is_one_of(MOUNT_NAMES) {
        let usage = format!("usage: {name} CLIENT_FILE[:DIR] MOUNTPOINT [-o OPTIONS]");
        return Some(HelperArgs::of(words, &usage).and_then(|args| args.mount(&usage)));
    }
    is_one_of(UMOUNT_NAMES).then(|| {
        let usage = format!("usage: {name} MOUNTPOINT [-l] [-f]");
        HelperArgs::of(words, &usage).and_then(|args| args.umount(&usage))
    })
}

/// The arguments of a helper.
#[derive(Default)]
struct HelperArgs {
    operands: Vec<OsString>,
    options: Vec<OsString>,
    flags: String,
}

impl HelperArgs {
    fn of(words: &[OsString], usage: &str) -> Result<HelperArgs, String> {
        let mut args = HelperArgs::default();
        let mut words = words.iter();
        while let Some(word) = words.next() {
            match word.to_string_lossy().as_ref() {
                "-o" => args.options.push(words.next().ok_or(usage)?.clone()),
                "-t" | "-N" => {
                    words.next().ok_or(usage)?;
                }
                flags if flags.len() > 1 && flags.starts_with('-') => {
                    if !flags[1..].chars().all(|flag| "sfnvrwl".contains(flag)) {
                        return Err(format!("unknown option '{flags}'; {usage}"));
                    }
                    args.flags.push_str(&flags[1..]);
                }
                _ => args.operands.push(word.clone()),
            }
        }
        Ok(args)
    }

    fn mount(self, usage: &str) -> Result<HelperRequest, String> {
        let [source, mountpoint] = &self.operands[..] else {
            return Err(usage.to_owned());
        };
        // `-f` requests a dry run.
        if self.flags.contains('f') {
            return Ok(HelperRequest::Nothing);
        }
        let mut line: Vec<OsString> = ["quarry", "mount", "--source"].map(OsString::from).into();
        line.push(source.clone());
        line.extend(["-o", MOUNT_DEFAULTS].map(OsString::from));
        for list in self.options {
            line.push("-o".into());
            line.push(list);
        }
        if self.flags.contains('r') {
            line.push("--read-only".into());
        }
        line.push("--".into());
        line.push(mountpoint.clone());
        Ok(HelperRequest::Run(line))
    }

    fn umount(self, usage: &str) -> Result<HelperRequest, String> {
        let [mountpoint] = &self.operands[..] else {
            return Err(usage.to_owned());
        };
        let mut line: Vec<OsString> = ["quarry", "umount"].map(OsString::from).into();
        for (flag, word) in [('l', "--lazy"), ('f', "--force")] {
            if self.flags.contains(flag) {
                line.push(word.into());
            }
        }
        line.push("--".into());
        line.push(mountpoint.clone());
        Ok(HelperRequest::Run(line))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(line: &str) -> Option<Result<String, String>> {
        let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        let request = parse(&words)?;
        Some(request.map(|request| match request {
            HelperRequest::Nothing => String::new(),
            HelperRequest::Run(words) => {
                let words: Vec<_> = words.iter().map(|word| word.to_str().unwrap()).collect();
                words.join(" ")
            }
        }))
    }

    #[test]
    fn helper_arguments_are_translated() {
        assert_eq!(of("/usr/bin/quarry mount /mnt"), None);
        let mounts = |line, words: &str| assert_eq!(of(line), Some(Ok(words.to_owned())), "{line}");
        mounts(
            "/sbin/mount.quarry /etc/q.toml:/home /mnt -o rw,timeout=5",
            "quarry mount --source /etc/q.toml:/home -o suid,dev,exec,async -o rw,timeout=5 -- /mnt",
        );
        mounts(
            "mount.fuse.quarry quarry /mnt -n -sv -t fuse.quarry -N 7 -o ro",
            "quarry mount --source quarry -o suid,dev,exec,async -o ro -- /mnt",
        );
        mounts(
            "mount.quarry quarry /mnt",
            "quarry mount --source quarry -o suid,dev,exec,async -- /mnt",
        );
        mounts("mount.quarry quarry /mnt -f -o ro", "");
        mounts(
            "umount.fuse.quarry /mnt -l -v",
            "quarry umount --lazy -- /mnt",
        );
        for wrong in [
            "mount.quarry",
            "mount.quarry q",
            "mount.quarry q /mnt -o",
            "mount.quarry q /mnt -x",
            "umount.fuse.quarry",
        ] {
            assert!(of(wrong).unwrap().unwrap_err().contains("usage"), "{wrong}");
        }
    }
}
