//! Executes calls in one directory and records their results.

use super::call::{Call, GROUP, Place, SLOTS, Slot, Step};
use super::mapping::Mapping;
use rustix::fs::{AtFlags, CWD, Gid, Mode, OFlags, Timespec, Timestamps, Uid};
use rustix::thread::{set_thread_res_gid, set_thread_res_uid};
use std::fmt::Debug;
use std::fs::{self, File};
use std::io;
use std::os::fd::IntoRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The alignment of buffers and offsets for direct IO.
const SECTOR: u64 = 4_096;

/// The result of a call, which must be the same on both sides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Seen {
    /// A value or an errno.
    Text(String),
    /// Contents.
    Bytes(String, Vec<u8>),
}

impl Seen {
    /// A value, or its errno.
    pub fn of<T: Debug, E: Into<io::Error>>(done: Result<T, E>) -> Seen {
        Seen::Text(match done {
            Ok(value) => format!("{value:?}"),
            Err(error) => error.into().to_string(),
        })
    }

    fn bytes(done: io::Result<Vec<u8>>) -> Seen {
        match done {
            Ok(bytes) => Seen::Bytes("read".to_owned(), bytes),
            Err(error) => Seen::of::<(), _>(Err(error)),
        }
    }
}

/// An open file.
pub struct Handle {
    /// The file.
    pub file: File,
    /// The mount that it was opened through.
    pub via: usize,
    /// Whether it was opened for direct IO, which needs whole sectors.
    pub is_direct: bool,
}

/// A directory in which calls are made, with one path for each mount of it.
pub struct Side {
    roots: Vec<PathBuf>,
    /// The open files.
    pub handles: [Option<Handle>; SLOTS],
}

/// Runs `act` as a user, in this thread only.
fn acting<T>(who: u32, act: impl FnOnce() -> T) -> T {
    if who == 0 {
        return act();
    }
    let uid = |id| set_thread_res_uid(None::<Uid>, Uid::from_raw(id), None::<Uid>);
    let gid = |id| set_thread_res_gid(None::<Gid>, Gid::from_raw(id), None::<Gid>);
    // Only root may change the group, so the user is set last and restored first.
    gid(who)
        .and_then(|()| uid(who))
        .expect("root may act as any user");
    let done = act();
    uid(0)
        .and_then(|()| gid(0))
        .expect("the real user is still root");
    done
}

/// Adds the users' group to this thread. Other threads are unaffected.
pub fn join_group() -> io::Result<()> {
    Ok(rustix::thread::set_thread_groups(&[Gid::from_raw(GROUP)])?)
}

/// Non-zero bytes that identify the call which wrote them.
pub fn pattern(number: u32, len: u64) -> Vec<u8> {
    let byte = |at: u64| 1 + ((u64::from(number) * 41 + at) % 251) as u8;
    (0..len).map(byte).collect()
}

/// A copy that is aligned to [`SECTOR`] in memory, and its range in the buffer.
fn aligned(bytes: &[u8]) -> (Vec<u8>, std::ops::Range<usize>) {
    let mut memory = vec![0; bytes.len() + SECTOR as usize];
    let from = memory.as_ptr().align_offset(SECTOR as usize);
    let range = from..from + bytes.len();
    memory[range.clone()].copy_from_slice(bytes);
    (memory, range)
}

impl Handle {
    /// Aligns the range if the handle uses direct IO.
    fn placed(&self, at: u64, len: u64) -> (u64, u64) {
        if self.is_direct {
            (at / SECTOR * SECTOR, len.next_multiple_of(SECTOR))
        } else {
            (at, len)
        }
    }

    fn read_at(&self, at: u64, len: u64) -> io::Result<Vec<u8>> {
        let (at, len) = self.placed(at, len);
        let (mut memory, range) = aligned(&vec![0; len as usize]);
        let read = self.file.read_at(&mut memory[range.clone()], at)?;
        Ok(memory[range][..read].to_vec())
    }

    fn write_at(&self, number: u32, at: u64, len: u64) -> io::Result<usize> {
        let (at, len) = self.placed(at, len);
        let (memory, range) = aligned(&pattern(number, len));
        self.file.write_at(&memory[range], at)
    }

    /// Checks the result of SEEK_DATA or SEEK_HOLE. The granularity of holes depends on the file system, so only a
    /// result that hides data is wrong.
    fn find(&self, at: u64, data: bool) -> io::Result<String> {
        let meta = self.file.metadata()?;
        if !meta.is_file() {
            return Ok("no file".to_owned());
        }
        let size = meta.len();
        let to = if data {
            rustix::fs::SeekFrom::Data(at)
        } else {
            rustix::fs::SeekFrom::Hole(at)
        };
        let position = rustix::fs::tell(&self.file)?;
        let found = rustix::fs::seek(&self.file, to);
        rustix::fs::seek(&self.file, rustix::fs::SeekFrom::Start(position))?;
        let hides = |from: u64, to: u64| -> io::Result<bool> {
            let mut bytes = vec![0; 1 << 20];
            let mut at = from;
            while at < to {
                let len = (to - at).min(bytes.len() as u64) as usize;
                let read = match self.file.read_at(&mut bytes[..len], at) {
                    // The handle is write-only, or needs whole sectors.
                    Err(error)
                        if matches!(error.raw_os_error(), Some(libc::EBADF | libc::EINVAL)) =>
                    {
                        return Ok(false);
                    }
                    read => read?,
                };
                if bytes[..read].iter().any(|byte| *byte != 0) || read == 0 {
                    return Ok(true);
                }
                at += read as u64;
            }
            Ok(false)
        };
        let is_sound = match found {
            Err(rustix::io::Errno::NXIO) if at >= size => return Ok("beyond the end".to_owned()),
            Err(rustix::io::Errno::NXIO) => data && !hides(at, size)?,
            Err(error) => return Err(error.into()),
            Ok(found) if data => found < size && !hides(at, found)?,
            Ok(found) => found >= at && found <= size && !hides(found, (found + 1).min(size))?,
        };
        Ok(if is_sound {
            "sound".to_owned()
        } else {
            format!("hides data: {found:?} from {at} on in {size} bytes")
        })
    }
}

/// Copies until the range or the source ends, because the length of a single copy depends on the file system.
fn copy(from: &File, mut from_at: u64, to: &File, mut to_at: u64, len: u64) -> io::Result<u64> {
    let mut copied = 0;
    while copied < len {
        let left = (len - copied) as usize;
        match rustix::fs::copy_file_range(from, Some(&mut from_at), to, Some(&mut to_at), left)? {
            0 => break,
            some => copied += some as u64,
        }
    }
    Ok(copied)
}

impl Side {
    /// Creates a side without open files.
    pub fn new(roots: Vec<PathBuf>) -> Side {
        Side {
            roots,
            handles: Default::default(),
        }
    }

    /// The directory's path through a mount. A local side has only one.
    pub fn root(&self, via: usize) -> &Path {
        &self.roots[via.min(self.roots.len() - 1)]
    }

    /// Syncs the files that are open through a mount, so that the other mount sees their writes.
    pub fn sync_all(&self, via: usize) -> Vec<Seen> {
        let open = self.handles.iter().flatten();
        let of_it = open.filter(|handle| handle.via == via);
        of_it
            .map(|handle| Seen::of(handle.file.sync_all()))
            .collect()
    }

    /// Makes a call.
    pub fn call(&mut self, step: &Step) -> Seen {
        let at = |name: &str| self.root(step.via).join(name);
        // A call may use only handles that its own mount has opened.
        let get = |slot: Slot| {
            let open = self.handles[slot].as_ref();
            open.filter(|open| open.via == step.via)
        };
        macro_rules! open {
            ($slot:expr) => {
                match get($slot) {
                    Some(open) => open,
                    None => return Seen::Text("not open".to_owned()),
                }
            };
        }
        let bits = |mode: u16| Mode::from_bits_retain(mode.into());
        let who = step.who;
        match &step.call {
            Call::Open(slot, name, flags, mode) => {
                let flags = *flags | OFlags::CLOEXEC | OFlags::NONBLOCK;
                let opened = acting(who, || rustix::fs::open(at(name), flags, bits(*mode)));
                self.keep(step.via, *slot, flags, opened)
            }
            Call::OpenUnnamed(slot, name) => {
                let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
                let opened = acting(who, || rustix::fs::open(at(name), flags, bits(0o640)));
                self.keep(step.via, *slot, flags, opened)
            }
            Call::Close(slot) => {
                open!(*slot);
                let open = self.handles[*slot].take().expect("it is open");
                // SAFETY: the file has given up its ownership of the descriptor.
                let closed = unsafe { libc::close(open.file.into_raw_fd()) };
                Seen::of(match closed {
                    0 => Ok(()),
                    _ => Err(io::Error::last_os_error()),
                })
            }
            Call::Read(slot, len) => {
                let open = open!(*slot);
                let position = rustix::fs::tell(&open.file).unwrap_or(0);
                // Like `read`, with an aligned buffer and offset.
                let bytes = open.read_at(position, *len);
                if let Ok(bytes) = &bytes {
                    let next = rustix::fs::SeekFrom::Start(position + bytes.len() as u64);
                    if let Err(error) = rustix::fs::seek(&open.file, next) {
                        return Seen::of::<(), _>(Err(error));
                    }
                }
                Seen::bytes(bytes)
            }
            Call::ReadAt(Place { slot, at }, len) => Seen::bytes(open!(*slot).read_at(*at, *len)),
            Call::Write(slot, len) => {
                let open = open!(*slot);
                if open.is_direct {
                    return Seen::of(acting(who, || open.write_at(step.number, 0, *len)));
                }
                let bytes = pattern(step.number, *len);
                let written = acting(who, || rustix::io::write(&open.file, &bytes));
                Seen::of(written.and_then(|len| Ok((len, rustix::fs::tell(&open.file)?))))
            }
            Call::WriteAt(Place { slot, at }, len) => {
                let open = open!(*slot);
                Seen::of(acting(who, || open.write_at(step.number, *at, *len)))
            }
            Call::Position(Place { slot, at }) => {
                let file = &open!(*slot).file;
                // Directory offsets depend on the file system.
                if file.metadata().is_ok_and(|meta| meta.is_dir()) {
                    return Seen::Text("a directory".to_owned());
                }
                Seen::of(rustix::fs::seek(file, rustix::fs::SeekFrom::Start(*at)))
            }
            Call::Find(Place { slot, at }, data) => Seen::of(open!(*slot).find(*at, *data)),
            Call::SetLen(Place { slot, at }) => {
                let file = &open!(*slot).file;
                Seen::of(acting(who, || rustix::fs::ftruncate(file, *at)))
            }
            Call::Truncate(name, len) => {
                let path = std::ffi::CString::new(at(name).into_os_string().into_encoded_bytes());
                let path = path.expect("no name has a NUL");
                let done = acting(who, || {
                    // SAFETY: the path is NUL-terminated.
                    let done = unsafe { libc::truncate(path.as_ptr(), *len as i64) };
                    match done {
                        0 => Ok(()),
                        _ => Err(io::Error::last_os_error()),
                    }
                });
                Seen::of(done)
            }
            Call::Allocate(Place { slot, at }, flags, len) => {
                let file = &open!(*slot).file;
                Seen::of(acting(who, || {
                    rustix::fs::fallocate(file, *flags, *at, *len)
                }))
            }
            Call::Copy(from, to, len) => {
                let (source, target) = (open!(from.slot), open!(to.slot));
                if source.is_direct || target.is_direct {
                    return Seen::Text("not whole sectors".to_owned());
                }
                Seen::of(acting(who, || {
                    copy(&source.file, from.at, &target.file, to.at, *len)
                }))
            }
            Call::Map(Place { slot, at }, len, shared) => {
                let open = open!(*slot);
                match Mapping::new(&open.file, *at, *len, *shared) {
                    Ok(mut mapping) => {
                        let found = mapping.read();
                        mapping.write(&pattern(step.number, *len));
                        Seen::Bytes("mapped".to_owned(), found)
                    }
                    Err(error) => Seen::of::<(), _>(Err(error)),
                }
            }
            Call::Sync(slot, data_alone) => {
                let file = &open!(*slot).file;
                Seen::of(if *data_alone { file.sync_data() } else { file.sync_all() })
            }
            Call::StatOpen(slot) => Seen::of(open!(*slot).file.metadata().map(|meta| shown(&meta))),
            Call::Stat(name) => {
                let meta = acting(who, || fs::symlink_metadata(at(name)));
                Seen::of(meta.map(|meta| shown(&meta)))
            }
            Call::List(name) => {
                let listed = acting(who, || names(&at(name)));
                Seen::of(listed)
            }
            Call::ReadLink(name) => Seen::of(acting(who, || fs::read_link(at(name)))),
            Call::Rename(from, to, flags) => Seen::of(acting(who, || {
                rustix::fs::renameat_with(CWD, at(from), CWD, at(to), *flags)
            })),
            Call::Link(from, to) => Seen::of(acting(who, || fs::hard_link(at(from), at(to)))),
            Call::LinkOpen(slot, to) => {
                let flags = AtFlags::EMPTY_PATH;
                Seen::of(rustix::fs::linkat(
                    &open!(*slot).file,
                    "",
                    CWD,
                    at(to),
                    flags,
                ))
            }
            Call::Symlink(target, name) => Seen::of(acting(who, || {
                rustix::fs::symlinkat(*target, CWD, at(name))
            })),
            Call::Unlink(name) => Seen::of(acting(who, || rustix::fs::unlink(at(name)))),
            Call::MakeDir(name, mode) => {
                Seen::of(acting(who, || rustix::fs::mkdir(at(name), bits(*mode))))
            }
            Call::RemoveDir(name) => Seen::of(acting(who, || rustix::fs::rmdir(at(name)))),
            Call::MakeNode(name) => Seen::of(acting(who, || {
                let kind = rustix::fs::FileType::Socket;
                rustix::fs::mknodat(CWD, at(name), kind, bits(0o640), 0)
            })),
            Call::SetMode(name, mode) => {
                Seen::of(acting(who, || rustix::fs::chmod(at(name), bits(*mode))))
            }
            Call::SetModeOpen(slot, mode) => {
                let file = &open!(*slot).file;
                Seen::of(acting(who, || rustix::fs::fchmod(file, bits(*mode))))
            }
            Call::SetOwner(name, uid, gid) => Seen::of(acting(who, || {
                std::os::unix::fs::lchown(at(name), *uid, *gid)
            })),
            Call::SetTimes(name, atime, mtime) => {
                let time = |seconds: &Option<i64>| Timespec {
                    tv_sec: seconds.unwrap_or(0),
                    tv_nsec: seconds.map_or(rustix::fs::UTIME_OMIT, |_| 123_456_789),
                };
                let times = Timestamps {
                    last_access: time(atime),
                    last_modification: time(mtime),
                };
                let flags = AtFlags::SYMLINK_NOFOLLOW;
                Seen::of(acting(who, || {
                    rustix::fs::utimensat(CWD, at(name), &times, flags)
                }))
            }
            Call::SetXattr(name, key, len, flags) => {
                let value = pattern(step.number, *len as u64);
                Seen::of(acting(who, || {
                    rustix::fs::lsetxattr(at(name), *key, &value, *flags)
                }))
            }
            Call::GetXattr(name, key) => {
                let mut value = vec![0; 1_000];
                let len = acting(who, || {
                    rustix::fs::lgetxattr(at(name), *key, &mut value[..])
                });
                Seen::of(len.map(|len| value[..len].to_vec()))
            }
            Call::RemoveXattr(name, key) => {
                Seen::of(acting(who, || rustix::fs::lremovexattr(at(name), *key)))
            }
            Call::ListXattrs(name) => Seen::of(acting(who, || xattr_names(&at(name)))),
            Call::Look | Call::Kill => Seen::Text("done with both sides".to_owned()),
        }
    }

    /// Stores a new handle in its slot, and closes the previous one.
    fn keep(
        &mut self,
        via: usize,
        slot: Slot,
        flags: OFlags,
        opened: rustix::io::Result<std::os::fd::OwnedFd>,
    ) -> Seen {
        match opened {
            Ok(file) => {
                self.handles[slot] = Some(Handle {
                    file: file.into(),
                    via,
                    is_direct: flags.contains(OFlags::DIRECT),
                });
                Seen::Text("opened".to_owned())
            }
            Err(error) => Seen::of::<(), _>(Err(error)),
        }
    }
}

/// The names in a directory, in order, each with its kind.
pub fn names(dir: &Path) -> io::Result<Vec<(String, fs::FileType)>> {
    let entry = |entry: io::Result<fs::DirEntry>| {
        let entry = entry?;
        Ok((
            entry.file_name().to_string_lossy().into_owned(),
            entry.file_type()?,
        ))
    };
    let mut names = fs::read_dir(dir)?
        .map(entry)
        .collect::<io::Result<Vec<_>>>()?;
    names.sort_by(|one, other| one.0.cmp(&other.0));
    Ok(names)
}

/// Names of extended attributes, in order.
pub fn xattr_names(path: &Path) -> io::Result<Vec<String>> {
    let mut buffer = vec![0; 4_096];
    let len = rustix::fs::llistxattr(path, &mut buffer[..])?;
    let names = buffer[..len].split(|byte| *byte == 0);
    let names = names.map(|name| String::from_utf8_lossy(name).into_owned());
    let mut names: Vec<String> = names.filter(|name| !name.is_empty()).collect();
    names.sort();
    Ok(names)
}

/// The attributes that must match. Omits the inode and device numbers, the disk usage, the size of a directory (its
/// entry count on a mount), and the times, which [`super::look()`] compares.
pub fn shown(meta: &fs::Metadata) -> String {
    let len = if meta.is_dir() { 0 } else { meta.len() };
    format!(
        "{:o} {}:{} {len} bytes, {} links, device {}",
        meta.mode(),
        meta.uid(),
        meta.gid(),
        meta.nlink(),
        meta.rdev()
    )
}
