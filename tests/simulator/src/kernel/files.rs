//! System calls on files and directories. There are no symbolic links, owners or extended attributes, and only syncs
//! take time.

use super::descriptors::Object;
use super::{Answer, Call, Kernel, SECOND, Stop, errno};
use crate::disk::{Entry, Inode, Node, blocks_for};
use libc::*;
use rand::RngExt;
use std::cell::{Cell, RefCell};
use std::ops::Bound;
use std::rc::Rc;

const CWD: usize = AT_FDCWD as usize;

/// A disk without a size has 100 GiB, of which nine tenths are free.
const BLOCKS: u64 = 100 << 18;

pub struct OpenFile {
    pub flags: c_int,
    node: Node,
    position: Cell<usize>,
    last_listed: RefCell<Vec<u8>>,
}

impl OpenFile {
    fn read(&self, at: usize, buffer: &mut [u8]) -> Answer {
        let inode = self.node.borrow();
        if inode.is_directory() {
            errno(EISDIR)
        } else {
            Ok(inode.contents.read(at, buffer))
        }
    }

    fn list(&self, buffer: &mut [u8]) -> Answer {
        const NAME_AT: usize = 19;
        let (mut last, mut len) = (self.last_listed.borrow_mut(), 0);
        for (name, node) in self
            .node
            .borrow()
            .entries
            .range((Bound::Excluded(last.clone()), Bound::Unbounded))
        {
            let record_len = (NAME_AT + name.len() + 1).next_multiple_of(8);
            let Some(record) = buffer.get_mut(len..len + record_len) else {
                break;
            };
            record.fill(0);
            record[..8].copy_from_slice(&node.borrow().number.to_ne_bytes());
            record[16..18].copy_from_slice(&(record_len as u16).to_ne_bytes());
            record[18] = if node.borrow().is_directory() { DT_DIR } else { DT_REG };
            record[NAME_AT..][..name.len()].copy_from_slice(name);
            last.clone_from(name);
            len += record_len;
        }
        Ok(len)
    }
}

fn write_stat(call: &Call, at: usize, inode: &Inode) -> Answer {
    let (len, seconds, nanos) = (
        inode.contents.len() as u64,
        (inode.modified / SECOND) as i64,
        inode.modified % SECOND,
    );
    if call.number == SYS_statx {
        return call.output(at, |out: &mut statx| {
            (out.stx_mask, out.stx_blksize) = (STATX_BASIC_STATS | STATX_BTIME, 4_096);
            out.stx_btime.tv_sec = (inode.created / SECOND) as i64;
            out.stx_btime.tv_nsec = (inode.created % SECOND) as u32;
            (out.stx_dev_minor, out.stx_ino) = (inode.disk as u32, inode.number);
            (out.stx_mode, out.stx_nlink) = (inode.mode as u16, inode.links);
            (out.stx_size, out.stx_blocks) = (len, len.div_ceil(512));
            (out.stx_mtime.tv_sec, out.stx_mtime.tv_nsec) = (seconds, nanos as u32);
        });
    }
    call.output(at, |out: &mut stat| {
        (out.st_dev, out.st_ino, out.st_blksize) =
            (makedev(0, inode.disk as u32), inode.number, 4_096);
        (out.st_mode, out.st_nlink) = (inode.mode, inode.links.into());
        (out.st_size, out.st_blocks) = (len as i64, len.div_ceil(512) as i64);
        (out.st_mtime, out.st_mtime_nsec) = (seconds, nanos as i64);
    })
}

fn write_statfs(call: &Call, at: usize, space: Option<(u64, u64)>) -> Answer {
    let (total, free) = space.unwrap_or((BLOCKS, BLOCKS / 10 * 9));
    call.output(at, |out: &mut statfs| {
        (out.f_type, out.f_bsize, out.f_frsize, out.f_namelen) =
            (EXT4_SUPER_MAGIC, 4_096, 4_096, 255);
        [out.f_blocks, out.f_files] = [total, BLOCKS];
        [out.f_bfree, out.f_bavail, out.f_ffree] = [free, free, BLOCKS / 10 * 9];
    })
}

fn set_mode(node: &Node, mode: usize) -> Answer {
    let mut inode = node.borrow_mut();
    inode.mode = inode.mode & S_IFMT | mode as u32 & !S_IFMT;
    Ok(0)
}

impl Kernel {
    fn file(&self, descriptor: usize) -> Answer<Rc<OpenFile>> {
        match self.object(descriptor)? {
            Object::File(file) => Ok(file),
            _ => errno(EBADF),
        }
    }

    /// Resolves a path whose last name may be missing.
    fn entry(&self, directory: usize, path: &[u8]) -> Answer<Entry> {
        let directory = if path.starts_with(b"/") || directory as c_int == AT_FDCWD {
            self.files.root()
        } else {
            Rc::clone(&self.file(directory)?.node)
        };
        let mut entry = Entry {
            node: Some(Rc::clone(&directory)),
            directory,
            name: Vec::new(),
        };
        for name in path
            .split(|byte| *byte == b'/')
            .filter(|name| !matches!(*name, b"" | b"."))
        {
            let directory = entry.node.ok_or(Stop::Errno(ENOENT))?;
            if !directory.borrow().is_directory() {
                return errno(ENOTDIR);
            }
            let node = directory.borrow().entries.get(name).cloned();
            entry = Entry {
                directory,
                name: name.to_vec(),
                node,
            };
        }
        Ok(entry)
    }

    pub(super) fn file_call(&mut self, call: &Call) -> Answer {
        let [a, b, c, d, e, _] = call.args;
        let entry = |directory, path| self.entry(directory, call.path(path));
        let node = |directory, path| entry(directory, path)?.node.ok_or(Stop::Errno(ENOENT));
        match call.number {
            SYS_open => self.open(entry(CWD, a)?, b as c_int, c),
            SYS_openat => self.open(entry(a, b)?, c as c_int, d),
            SYS_mkdir => self.create(entry(CWD, a)?, S_IFDIR, b).and(Ok(0)),
            SYS_mkdirat => self.create(entry(a, b)?, S_IFDIR, c).and(Ok(0)),
            SYS_unlink | SYS_rmdir => self.remove(entry(CWD, a)?, call.number == SYS_rmdir),
            SYS_unlinkat => self.remove(entry(a, b)?, c as c_int == AT_REMOVEDIR),
            SYS_rename | SYS_link => {
                self.link(entry(CWD, a)?, entry(CWD, b)?, call.number == SYS_rename)
            }
            SYS_renameat | SYS_linkat => {
                self.link(entry(a, b)?, entry(c, d)?, call.number == SYS_renameat)
            }
            SYS_stat | SYS_lstat => write_stat(call, b, &node(CWD, a)?.borrow()),
            SYS_fstat => write_stat(call, b, &node(a, 0)?.borrow()),
            SYS_newfstatat => write_stat(call, c, &node(a, b)?.borrow()),
            // Rust's standard library probes for this call with null pointers.
            SYS_statx if e == 0 => errno(EFAULT),
            SYS_statx => write_stat(call, e, &node(a, b)?.borrow()),
            SYS_statfs => write_statfs(call, b, self.files.space(&node(CWD, a)?)),
            SYS_fstatfs => write_statfs(
                call,
                b,
                node(a, 0).ok().and_then(|node| self.files.space(&node)),
            ),
            SYS_access => node(CWD, a).and(Ok(0)),
            SYS_faccessat => node(a, b).and(Ok(0)),
            SYS_readlink => node(CWD, a).and(errno(EINVAL)),
            SYS_getcwd => call.output(a, |path| *path = *b"/\0").and(Ok(2)),
            SYS_chmod => set_mode(&node(CWD, a)?, b),
            SYS_fchmod => set_mode(&node(a, 0)?, b),
            SYS_utimensat => {
                node(a, b)?.borrow_mut().modified = call.nanos(c + size_of::<timespec>());
                Ok(0)
            }
            SYS_getxattr | SYS_fsetxattr | SYS_fremovexattr => errno(EOPNOTSUPP),
            SYS_flock | SYS_fchown | SYS_fadvise64 | SYS_readahead | SYS_sync_file_range => Ok(0),

            SYS_getdents64 => self.file(a)?.list(call.buffer(b, c)),
            SYS_pread64 => self.file(a)?.read(d, call.buffer(b, c)),
            SYS_read => {
                let file = self.file(a)?;
                let at = file.position.get();
                file.read(at, call.buffer(b, c))
                    .inspect(|len| file.position.set(at + len))
            }
            SYS_write => self.write(a, None, call.slice(b, c)),
            SYS_writev => self.write(a, None, &call.gather(b, c)),
            SYS_pwrite64 => self.write(a, Some(d), call.slice(b, c)),
            SYS_pwritev => self.write(a, Some(d), &call.gather(b, c)),
            SYS_lseek => {
                let file = self.file(a)?;
                let origins = [0, file.position.get(), file.node.borrow().contents.len()];
                file.position
                    .set(origins.get(c).ok_or(Stop::Errno(EINVAL))?.wrapping_add(b));
                Ok(file.position.get())
            }
            SYS_fallocate if b as c_int & FALLOC_FL_KEEP_SIZE != 0 => Ok(0),
            SYS_fallocate => self.write(a, Some(c + d), &[]),
            SYS_ftruncate => {
                node(a, 0)?.borrow_mut().contents.resize(b);
                Ok(0)
            }
            SYS_fsync | SYS_fdatasync | SYS_syncfs => self.sync(call, &node(a, 0)?),
            other => self.fail(&format!("system call {other} is not simulated")),
        }
    }

    fn change(&mut self, entries: Vec<Entry>) -> Answer {
        self.files.change(entries, self.clock(CLOCK_REALTIME));
        Ok(0)
    }

    fn create(&mut self, entry: Entry, kind: u32, mode: usize) -> Answer<Node> {
        if entry.node.is_some() {
            return errno(EEXIST);
        }
        let node = self
            .files
            .create(entry.directory.borrow().disk, kind | mode as u32 & 0o755);
        node.borrow_mut().created = self.clock(CLOCK_REALTIME);
        node.borrow_mut().modified = self.clock(CLOCK_REALTIME);
        self.change(vec![Entry {
            node: Some(Rc::clone(&node)),
            ..entry
        }])
        .and(Ok(node))
    }

    fn open(&mut self, entry: Entry, flags: c_int, mode: usize) -> Answer {
        assert_eq!(flags & O_DSYNC, 0, "O_SYNC is not simulated");
        let node = match entry.node {
            Some(node) if flags & O_EXCL == 0 => node,
            None if flags & O_CREAT == 0 => return errno(ENOENT),
            _ => self.create(entry, S_IFREG, mode)?,
        };
        if node.borrow().is_directory() {
            if flags & O_ACCMODE != O_RDONLY {
                return errno(EISDIR);
            }
        } else if flags & O_DIRECTORY != 0 {
            return errno(ENOTDIR);
        }
        if flags & O_TRUNC != 0 {
            node.borrow_mut().contents.resize(0);
        }
        let file = OpenFile {
            flags,
            node,
            position: Cell::new(0),
            last_listed: RefCell::default(),
        };
        self.install(Object::File(Rc::new(file)))
    }

    fn remove(&mut self, mut entry: Entry, is_directory: bool) -> Answer {
        check_removal(
            &entry.node.take().ok_or(Stop::Errno(ENOENT))?.borrow(),
            is_directory,
        )?;
        self.change(vec![entry])
    }

    fn link(&mut self, mut from: Entry, mut to: Entry, moves: bool) -> Answer {
        let node = from.node.take().ok_or(Stop::Errno(ENOENT))?;
        match to.node.replace(Rc::clone(&node)) {
            _ if node.borrow().disk != to.directory.borrow().disk => return errno(EXDEV),
            Some(_) if !moves => return errno(EEXIST),
            Some(old) if Rc::ptr_eq(&old, &node) => return Ok(0),
            Some(old) => check_removal(&old.borrow(), node.borrow().is_directory())?,
            None => {}
        }
        self.change(if moves { vec![from, to] } else { vec![to] })
    }

    fn write(&self, descriptor: usize, at: Option<usize>, bytes: &[u8]) -> Answer {
        let file = self.file(descriptor)?;
        let len = file.node.borrow().contents.len();
        if file.flags & O_ACCMODE == O_RDONLY {
            return errno(EBADF);
        }
        if let Some(error) = self.host().write_error {
            return errno(error);
        }
        if file.flags & O_APPEND != 0 {
            file.position.set(len);
        }
        let more = blocks_for(at.unwrap_or(file.position.get()) + bytes.len())
            .saturating_sub(blocks_for(len));
        if more > 0
            && self
                .files
                .space(&file.node)
                .is_some_and(|(_, free)| free < more)
        {
            return errno(ENOSPC);
        }
        let mut inode = file.node.borrow_mut();
        let at = at.unwrap_or_else(|| file.position.replace(file.position.get() + bytes.len()));
        inode.contents.write(at, bytes);
        inode.modified = self.clock(CLOCK_REALTIME);
        Ok(bytes.len())
    }

    fn sync(&mut self, call: &Call, node: &Node) -> Answer {
        if let Some(sync) = self.thread().sync.take() {
            self.files.finish_sync(sync);
        } else if !self.is_dead() {
            self.thread().sync = Some(self.files.begin_sync(node, call.number == SYS_syncfs));
            let duration = self.random.random_range(self.host().sync_time.clone());
            return self.wait(Some(duration));
        }
        Ok(0)
    }
}

fn check_removal(inode: &Inode, is_directory: bool) -> Answer<()> {
    match (inode.is_directory(), is_directory) {
        (true, false) => errno(EISDIR),
        (false, true) => errno(ENOTDIR),
        _ if !inode.entries.is_empty() => errno(ENOTEMPTY),
        _ => Ok(()),
    }
}
