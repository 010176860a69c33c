//! Decides from the attributes of a source and a target what the target needs. Nothing here does IO.

use super::attributes::differs;
use crate::tree::local::download_options;
use crate::tree::preserve::Options;
use crate::tree::upload_options;
use quarry_common::wire::meta::{Attr, FileKind};

const SECOND: i64 = 1_000_000_000;

/// The coarsest timestamps in use, those of FAT.
const TICK_MAX: i64 = 2 * SECOND;

/// Where the two trees are.
#[derive(Clone, Copy, Debug, Default)]
pub enum Direction {
    Upload,
    Download,
    #[default]
    Clusters,
}

/// The settings that affect the decision.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rules {
    pub checksum: bool,
    pub owners: bool,
    /// Whether a copy shares the chunks of its source, which is cheaper than comparing them.
    pub copies_are_free: bool,
    pub direction: Direction,
}

impl Rules {
    /// The metadata that an update preserves, which is that of a first copy.
    pub fn options(self, source: &Attr, target: &Attr) -> Options {
        let options = match self.direction {
            Direction::Upload => upload_options((source.uid.0, source.gid.0), self.owners),
            Direction::Download => download_options(target.gid.0, self.owners),
            Direction::Clusters => Options {
                group: true,
                acls: true,
                ..Options::new(self.owners)
            },
        };
        Options {
            prune: true,
            ..options
        }
    }
}

/// The update that an existing entry of the target needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plan {
    /// Nothing.
    Keep,
    /// The contents are equal, but the attributes may differ.
    CompareAttributes,
    /// The contents may differ. If they do not, the attributes may.
    CompareContents,
    /// A new copy.
    Copy,
}

/// Decides what `target` needs. Neither entry is a directory.
pub fn plan(source: &Attr, target: &Attr, rules: Rules) -> Plan {
    if source.kind != target.kind {
        return Plan::Copy;
    }
    match source.kind {
        FileKind::File if source.size != target.size => Plan::Copy,
        FileKind::File if source.mtime != target.mtime && rules.copies_are_free => Plan::Copy,
        FileKind::File if source.mtime != target.mtime || rules.checksum || is_racy(target) => {
            Plan::CompareContents
        }
        FileKind::Symlink => Plan::CompareContents,
        FileKind::CharDevice | FileKind::BlockDevice if source.device != target.device => {
            Plan::Copy
        }
        _ if source.has_xattrs || target.has_xattrs || differs(source, target, rules) => {
            Plan::CompareAttributes
        }
        _ => Plan::Keep,
    }
}

/// Whether a copy was made within one tick of a coarse modification time. The source may then have changed again
/// without getting a new time.
fn is_racy(target: &Attr) -> bool {
    let age = target.ctime.0.saturating_sub(target.mtime.0);
    target.mtime.0 % SECOND == 0 && (0..TICK_MAX).contains(&age)
}

/// Whether the target's modification time is the source's, rounded by a file system with coarse timestamps.
pub fn is_rounded(source: &Attr, target: &Attr) -> bool {
    let ticks = [100, 1_000, 1_000_000, 10_000_000, SECOND, TICK_MAX];
    let distance = source.mtime.0.abs_diff(target.mtime.0);
    ticks
        .into_iter()
        .any(|tick| target.mtime.0 % tick == 0 && distance < tick as u64)
}

/// Returns a key that is equal for names that a case-insensitive file system may treat as one.
pub fn folded(name: &[u8]) -> String {
    let name = String::from_utf8_lossy(name);
    name.trim_end_matches(['.', ' '])
        .to_uppercase()
        .to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::Uid;
    use quarry_common::time::Nanos;

    fn file() -> Attr {
        Attr {
            kind: FileKind::File,
            mode: 0o644,
            size: 10,
            mtime: Nanos(100 * SECOND + 5),
            ctime: Nanos(900 * SECOND),
            ..Attr::default()
        }
    }

    fn plan_after(change: impl FnOnce(&mut Attr), rules: Rules) -> Plan {
        let mut source = file();
        change(&mut source);
        plan(&source, &file(), rules)
    }

    #[test]
    fn each_difference_gets_the_cheapest_safe_plan() {
        let rules = Rules::default();
        assert_eq!(plan_after(|_| {}, rules), Plan::Keep);
        assert_eq!(plan_after(|attr| attr.size = 11, rules), Plan::Copy);
        assert_eq!(
            plan_after(|attr| attr.kind = FileKind::Fifo, rules),
            Plan::Copy
        );
        assert_eq!(
            plan_after(|attr| attr.mtime.0 += 1, rules),
            Plan::CompareContents
        );
        assert_eq!(
            plan_after(|attr| attr.mode = 0o600, rules),
            Plan::CompareAttributes
        );
        assert_eq!(
            plan_after(|attr| attr.has_xattrs = true, rules),
            Plan::CompareAttributes
        );
        assert_eq!(plan_after(|attr| attr.uid = Uid(7), rules), Plan::Keep);
        let owners = Rules {
            owners: true,
            ..rules
        };
        assert_eq!(
            plan_after(|attr| attr.uid = Uid(7), owners),
            Plan::CompareAttributes
        );
        let checksum = Rules {
            checksum: true,
            ..rules
        };
        assert_eq!(plan_after(|_| {}, checksum), Plan::CompareContents);
    }

    #[test]
    fn coarse_timestamps_never_prove_that_files_are_equal() {
        let rounded = Attr {
            mtime: Nanos(100 * SECOND),
            ..file()
        };
        assert!(is_rounded(&file(), &rounded) && !is_rounded(&rounded, &file()));
        assert_eq!(
            plan(&file(), &rounded, Rules::default()),
            Plan::CompareContents
        );
        assert_eq!(plan(&rounded, &rounded, Rules::default()), Plan::Keep);
        let same_second = Attr {
            ctime: Nanos(100 * SECOND + 9),
            ..rounded.clone()
        };
        assert_eq!(
            plan(&rounded, &same_second, Rules::default()),
            Plan::CompareContents
        );
    }

    #[test]
    fn set_id_bits_are_not_given_to_another_owner() {
        let source = Attr {
            mode: 0o4755,
            uid: Uid(7),
            ..file()
        };
        let copy = Attr {
            mode: 0o755,
            ..file()
        };
        assert!(!differs(&source, &copy, Rules::default()));
        let owners = Rules {
            owners: true,
            ..Rules::default()
        };
        assert!(differs(&source, &copy, owners));
        // A bit that the source has lost is removed.
        assert!(differs(&copy, &source, Rules::default()));
    }
}
