//! Captures the state of a directory and its open handles for comparison.

use super::call::{FAR, NEAR};
use super::side::{Seen, Side, names, shown, xattr_names};
use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Calls set only times before this. A later time comes from the clock.
const NOW_BEGINS: i64 = 1_500_000_000;

/// Every observed item, with its label.
pub type Look = Vec<(String, Seen)>;

type Time = (i64, i64);

/// The times of inodes at the previous capture. For times from the clock, only whether they changed is compared.
///
/// Access times are omitted, because a mount updates them by other rules than a local disk (docs/reference/posix.md).
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Times {
    before: HashMap<u64, (Time, Time)>,
    now: HashMap<u64, (Time, Time)>,
}

impl Times {
    fn shown(&mut self, meta: &Metadata) -> String {
        let (mtime, ctime) = (
            (meta.mtime(), meta.mtime_nsec()),
            (meta.ctime(), meta.ctime_nsec()),
        );
        self.now.insert(meta.ino(), (mtime, ctime));
        let before = self.before.get(&meta.ino());
        let one = |now: Time, before: Option<Time>| match now {
            (seconds, nanos) if seconds < NOW_BEGINS => format!("{seconds}.{nanos:09}"),
            now if Some(now) == before => "as before".to_owned(),
            _ => "new".to_owned(),
        };
        let mtime = one(mtime, before.map(|before| before.0));
        let ctime = one(ctime, before.map(|before| before.1));
        format!("modified {mtime}, changed {ctime}")
    }

    fn end(&mut self) {
        self.before = std::mem::take(&mut self.now);
    }
}

/// The bytes of a file in the ranges that calls can write.
pub fn contents(file: &File) -> io::Result<Vec<u8>> {
    let len = file.metadata()?.len();
    let mut bytes = Vec::new();
    for range in [0..NEAR, FAR - NEAR..FAR + NEAR] {
        let mut at = range.start;
        while at < range.end.min(len) {
            let begun = bytes.len();
            bytes.resize(begun + (range.end.min(len) - at) as usize, 0);
            let read = file.read_at(&mut bytes[begun..], at)?;
            bytes.truncate(begun + read);
            if read == 0 {
                let text = format!("it ends at {at} and not at {len}");
                return Err(io::Error::other(text));
            }
            at += read as u64;
        }
    }
    Ok(bytes)
}

/// All paths below a directory, parents first.
pub fn walk(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for (name, kind) in names(dir)? {
        let path = dir.join(name);
        found.push(path.clone());
        if kind.is_dir() {
            found.extend(walk(&path)?);
        }
    }
    Ok(found)
}

fn xattrs(path: &Path) -> io::Result<Vec<(String, Vec<u8>)>> {
    let value = |name: String| {
        let mut value = vec![0; 1_000];
        let len = rustix::fs::lgetxattr(path, &name, &mut value[..])?;
        value.truncate(len);
        Ok((name, value))
    };
    xattr_names(path)?.into_iter().map(value).collect()
}

/// Captures the whole state through one mount. Open files are synced first, which updates the times after writes
/// through a mapping. Omits the contents of files for which `skips` is true.
pub fn look(
    side: &Side,
    via: usize,
    times: &mut Times,
    skips: &dyn Fn(&Path) -> bool,
) -> io::Result<Look> {
    let mut found = Look::new();
    for (slot, open) in side.handles.iter().enumerate() {
        if let Some(open) = open {
            found.push((
                format!("sync of handle {slot}"),
                Seen::of(open.file.sync_all()),
            ));
        }
    }
    for (slot, open) in side.handles.iter().enumerate() {
        // The other mount's handles may lag by up to a second.
        let Some(open) = open.as_ref().filter(|open| open.via == via) else {
            continue;
        };
        let meta = open.file.metadata()?;
        let text = format!("{}, {}", shown(&meta), times.shown(&meta));
        found.push((format!("handle {slot}"), Seen::Text(text)));
        if open.is_direct || !meta.is_file() {
            continue;
        }
        // It may be write-only.
        if let Ok(bytes) = contents(&open.file) {
            found.push((
                format!("contents of handle {slot}"),
                Seen::Bytes("all".to_owned(), bytes),
            ));
        }
    }
    let root = side.root(via);
    let mut first_names = HashMap::new();
    for path in [vec![root.to_owned()], walk(root)?].concat() {
        let name = path
            .strip_prefix(root)
            .unwrap_or(&path)
            .display()
            .to_string();
        let meta = fs::symlink_metadata(&path)?;
        let first = first_names
            .entry(meta.ino())
            .or_insert_with(|| name.clone());
        let skipped = skips(&path);
        let attributes = if skipped {
            format!("{:o} {}:{}", meta.mode(), meta.uid(), meta.gid())
        } else {
            format!("{}, {}", shown(&meta), times.shown(&meta))
        };
        let target = fs::read_link(&path).ok();
        let text = format!(
            "{attributes}, one file with '{first}', {target:?}, {:?}",
            xattrs(&path)?
        );
        found.push((format!("'{name}'"), Seen::Text(text)));
        if meta.is_file() && !skipped {
            let bytes = contents(&File::open(&path)?)?;
            found.push((
                format!("contents of '{name}'"),
                Seen::Bytes("all".to_owned(), bytes),
            ));
        }
    }
    times.end();
    Ok(found)
}

/// Describes the first difference.
pub fn difference(local: &Look, mount: &Look) -> Option<String> {
    let mut pairs = local.iter().zip(mount);
    let found = pairs.find_map(|((what, local), (other, mount))| {
        if what != other {
            return Some(format!("the local disk has {what}, the mount {other}"));
        }
        differs(local, mount).map(|text| format!("{what}: {text}"))
    });
    found.or_else(|| match local.len().cmp(&mount.len()) {
        std::cmp::Ordering::Equal => None,
        std::cmp::Ordering::Less => Some(format!("only the mount has {}", mount[local.len()].0)),
        std::cmp::Ordering::Greater => {
            Some(format!("only the local disk has {}", local[mount.len()].0))
        }
    })
}

/// Describes how the results of the two sides differ.
pub fn differs(local: &Seen, mount: &Seen) -> Option<String> {
    if local == mount {
        return None;
    }
    let (Seen::Bytes(_, one), Seen::Bytes(_, other)) = (local, mount) else {
        let short = |seen: &Seen| match seen {
            Seen::Text(text) => text.clone(),
            Seen::Bytes(what, bytes) => format!("{what} {} bytes", bytes.len()),
        };
        return Some(format!("local {}; mount {}", short(local), short(mount)));
    };
    let mut pairs = one.iter().zip(other);
    let at = pairs.position(|(one, other)| one != other);
    let at = at.unwrap_or(one.len().min(other.len()));
    let from = |bytes: &[u8]| {
        format!(
            "{:?} of {}",
            &bytes[at..bytes.len().min(at + 4)],
            bytes.len()
        )
    };
    Some(format!(
        "bytes at {at}: local {}; mount {}",
        from(one),
        from(other)
    ))
}
