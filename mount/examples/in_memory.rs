//! An in-memory file system with a mount's FUSE settings. `scripts/bench/mount.sh` uses it to
//! measure the best that FUSE and the fuser library can do on this machine.
//!
//!     in_memory DIR      mounts at DIR and serves until it is unmounted

#![allow(clippy::print_stdout, clippy::print_stderr)]

use fuser::{
    BsdFileFlags, Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags,
    Generation, INodeNo, InitFlags, KernelConfig, LockOwner, MountOption, OpenFlags, RenameFlags,
    ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry,
    ReplyOpen, ReplyStatfs, ReplyWrite, Request, Session, TimeOrNow, WriteFlags,
};
use std::collections::{BTreeMap, HashMap};
use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

/// Long, because no other process changes this file system.
const TTL: Duration = Duration::from_secs(86_400);

const LEN_MAX: u32 = 1 << 20;

struct Node {
    attr: FileAttr,
    parent: u64,
    /// The contents of a file, or the target of a symbolic link.
    bytes: Vec<u8>,
    names: HashMap<OsString, u64>,
    /// The entries of `names` in creation order.
    listed: BTreeMap<u64, (OsString, u64)>,
}

#[derive(Default)]
struct Nodes {
    all: HashMap<u64, Node>,
    /// The last number that was given to an inode or to a name.
    last: u64,
}

#[derive(Default)]
struct InMemory(Mutex<Nodes>);

type Done<T> = Result<T, Errno>;

impl Nodes {
    fn get(&mut self, inode: INodeNo) -> Done<&mut Node> {
        self.all.get_mut(&inode.0).ok_or(Errno::ENOENT)
    }

    fn find(&mut self, parent: INodeNo, name: &OsStr) -> Done<u64> {
        let found = self.get(parent)?.names.get(name).copied();
        found.ok_or(Errno::ENOENT)
    }

    fn make(&mut self, parent: u64, kind: FileType, mode: u32, owner: (u32, u32)) -> u64 {
        self.last += 1;
        let (ino, now) = (self.last, SystemTime::now());
        let attr = FileAttr {
            ino: INodeNo(ino),
            size: 0,
            blocks: 0,
            atime: now,
            mtime: now,
            ctime: now,
            crtime: now,
            kind,
            perm: (mode & 0o7777) as u16,
            nlink: 1,
            uid: owner.0,
            gid: owner.1,
            rdev: 0,
            blksize: 4_096,
            flags: 0,
        };
        let node = Node {
            attr,
            parent,
            bytes: Vec::new(),
            names: HashMap::new(),
            listed: BTreeMap::new(),
        };
        self.all.insert(ino, node);
        ino
    }

    fn name(&mut self, parent: INodeNo, name: &OsStr, inode: u64) -> Done<()> {
        self.last += 1;
        let position = self.last;
        let dir = self.get(parent)?;
        dir.names.insert(name.to_owned(), inode);
        dir.listed.insert(position, (name.to_owned(), inode));
        dir.attr.mtime = SystemTime::now();
        Ok(())
    }

    fn unname(&mut self, parent: INodeNo, name: &OsStr) -> Done<u64> {
        let dir = self.get(parent)?;
        let inode = dir.names.remove(name).ok_or(Errno::ENOENT)?;
        let position = dir.listed.iter().find(|(_, listed)| listed.0 == name);
        if let Some(position) = position.map(|(position, _)| *position) {
            dir.listed.remove(&position);
        }
        dir.attr.mtime = SystemTime::now();
        Ok(inode)
    }

    fn remove(&mut self, parent: INodeNo, name: &OsStr) -> Done<()> {
        let inode = self.find(parent, name)?;
        if !self.get(INodeNo(inode))?.names.is_empty() {
            return Err(Errno::ENOTEMPTY);
        }
        self.unname(parent, name)?;
        let node = self.get(INodeNo(inode))?;
        node.attr.nlink = node.attr.nlink.saturating_sub(1);
        // Keep the inode, which may be open. A benchmark can afford the memory.
        Ok(())
    }

    fn new_name(
        &mut self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: u32,
    ) -> Done<FileAttr> {
        if self.find(parent, name).is_ok() {
            return Err(Errno::EEXIST);
        }
        let made = self.make(parent.0, kind, mode, (request.uid(), request.gid()));
        self.name(parent, name, made)?;
        Ok(self.get(INodeNo(made))?.attr)
    }
}

impl InMemory {
    fn nodes(&self) -> MutexGuard<'_, Nodes> {
        self.0.lock().expect("the lock is never poisoned")
    }
}

fn entry(reply: ReplyEntry, done: Done<FileAttr>) {
    match done {
        Ok(attr) => reply.entry(&TTL, &attr, Generation(0)),
        Err(errno) => reply.error(errno),
    }
}

fn nothing(reply: ReplyEmpty, done: Done<()>) {
    match done {
        Ok(()) => reply.ok(),
        Err(errno) => reply.error(errno),
    }
}

impl Filesystem for InMemory {
    fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        for flag in [
            InitFlags::FUSE_ASYNC_DIO,
            InitFlags::FUSE_PARALLEL_DIROPS,
            InitFlags::FUSE_HANDLE_KILLPRIV_V2,
            InitFlags::FUSE_CACHE_SYMLINKS,
            InitFlags::FUSE_DO_READDIRPLUS,
            InitFlags::FUSE_READDIRPLUS_AUTO,
        ] {
            if config.add_capabilities(flag).is_err() {
                eprintln!("this kernel does not support {flag:?}");
            }
        }
        let refused =
            |nearest| std::io::Error::other(format!("the nearest allowed value is {nearest}"));
        config.set_max_write(LEN_MAX).map_err(refused)?;
        let ahead = config.set_max_readahead(LEN_MAX);
        let ahead = ahead.or_else(|nearest| config.set_max_readahead(nearest));
        ahead.map_err(refused)?;
        let mut nodes = self.nodes();
        nodes.make(1, FileType::Directory, 0o755, (0, 0));
        Ok(())
    }

    fn lookup(&self, _request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let mut nodes = self.nodes();
        let found = nodes.find(parent, name);
        let found = found.and_then(|inode| Ok(nodes.get(INodeNo(inode))?.attr));
        entry(reply, found);
    }

    fn getattr(
        &self,
        _request: &Request,
        inode: INodeNo,
        _handle: Option<FileHandle>,
        reply: ReplyAttr,
    ) {
        match self.nodes().get(inode) {
            Ok(node) => reply.attr(&TTL, &node.attr),
            Err(errno) => reply.error(errno),
        }
    }

    fn setattr(
        &self,
        _request: &Request,
        inode: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        _atime: Option<TimeOrNow>,
        mtime: Option<TimeOrNow>,
        _ctime: Option<SystemTime>,
        _handle: Option<FileHandle>,
        _crtime: Option<SystemTime>,
        _chgtime: Option<SystemTime>,
        _bkuptime: Option<SystemTime>,
        _flags: Option<BsdFileFlags>,
        reply: ReplyAttr,
    ) {
        let mut nodes = self.nodes();
        let node = match nodes.get(inode) {
            Ok(node) => node,
            Err(errno) => return reply.error(errno),
        };
        let attr = &mut node.attr;
        attr.perm = mode.map_or(attr.perm, |mode| (mode & 0o7777) as u16);
        attr.uid = uid.unwrap_or(attr.uid);
        attr.gid = gid.unwrap_or(attr.gid);
        if let Some(size) = size {
            node.bytes.resize(size as usize, 0);
            attr.size = size;
        }
        match mtime {
            Some(TimeOrNow::SpecificTime(time)) => attr.mtime = time,
            Some(TimeOrNow::Now) => attr.mtime = SystemTime::now(),
            None => {}
        }
        reply.attr(&TTL, attr);
    }

    fn readlink(&self, _request: &Request, inode: INodeNo, reply: ReplyData) {
        match self.nodes().get(inode) {
            Ok(node) => reply.data(&node.bytes),
            Err(errno) => reply.error(errno),
        }
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        _umask: u32,
        reply: ReplyEntry,
    ) {
        let mut nodes = self.nodes();
        entry(
            reply,
            nodes.new_name(request, parent, name, FileType::Directory, mode),
        );
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        reply: ReplyEntry,
    ) {
        let mut nodes = self.nodes();
        let made = nodes.new_name(request, parent, name, FileType::Symlink, 0o777);
        let made = made.and_then(|attr| {
            let node = nodes.get(attr.ino)?;
            node.bytes = target.as_os_str().as_encoded_bytes().to_vec();
            node.attr.size = node.bytes.len() as u64;
            Ok(node.attr)
        });
        entry(reply, made);
    }

    fn link(
        &self,
        _request: &Request,
        inode: INodeNo,
        parent: INodeNo,
        name: &OsStr,
        reply: ReplyEntry,
    ) {
        let mut nodes = self.nodes();
        let linked = nodes.name(parent, name, inode.0).and_then(|()| {
            let node = nodes.get(inode)?;
            node.attr.nlink += 1;
            Ok(node.attr)
        });
        entry(reply, linked);
    }

    fn unlink(&self, _request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        nothing(reply, self.nodes().remove(parent, name));
    }

    fn rmdir(&self, _request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        nothing(reply, self.nodes().remove(parent, name));
    }

    fn rename(
        &self,
        _request: &Request,
        from: INodeNo,
        from_name: &OsStr,
        to: INodeNo,
        to_name: &OsStr,
        flags: RenameFlags,
        reply: ReplyEmpty,
    ) {
        let mut nodes = self.nodes();
        let is_there = nodes.find(to, to_name).is_ok();
        if is_there && flags.contains(RenameFlags::RENAME_NOREPLACE) {
            return reply.error(Errno::EEXIST);
        }
        let replaced = if is_there { nodes.remove(to, to_name) } else { Ok(()) };
        let renamed = replaced.and_then(|()| {
            let inode = nodes.unname(from, from_name)?;
            nodes.get(INodeNo(inode))?.parent = to.0;
            nodes.name(to, to_name, inode)
        });
        nothing(reply, renamed);
    }

    fn open(&self, _request: &Request, _inode: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE);
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        _umask: u32,
        _flags: i32,
        reply: ReplyCreate,
    ) {
        let mut nodes = self.nodes();
        match nodes.new_name(request, parent, name, FileType::RegularFile, mode) {
            Ok(attr) => {
                let flags = FopenFlags::FOPEN_KEEP_CACHE;
                reply.created(&TTL, &attr, Generation(0), FileHandle(0), flags);
            }
            Err(errno) => reply.error(errno),
        }
    }

    fn read(
        &self,
        _request: &Request,
        inode: INodeNo,
        _handle: FileHandle,
        offset: u64,
        len: u32,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match self.nodes().get(inode) {
            Ok(node) => {
                let end = node.bytes.len().min(offset as usize + len as usize);
                reply.data(node.bytes.get(offset as usize..end).unwrap_or_default());
            }
            Err(errno) => reply.error(errno),
        }
    }

    fn write(
        &self,
        _request: &Request,
        inode: INodeNo,
        _handle: FileHandle,
        offset: u64,
        data: &[u8],
        _write_flags: WriteFlags,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.nodes().get(inode) {
            Ok(node) => {
                let (from, end) = (offset as usize, offset as usize + data.len());
                if node.bytes.len() == from {
                    node.bytes.extend_from_slice(data);
                } else {
                    node.bytes.resize(node.bytes.len().max(end), 0);
                    node.bytes[from..end].copy_from_slice(data);
                }
                node.attr.size = node.bytes.len() as u64;
                node.attr.mtime = SystemTime::now();
                reply.written(data.len() as u32);
            }
            Err(errno) => reply.error(errno),
        }
    }

    fn flush(
        &self,
        _request: &Request,
        _inode: INodeNo,
        _handle: FileHandle,
        _owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        reply.ok();
    }

    fn fsync(
        &self,
        _request: &Request,
        _inode: INodeNo,
        _handle: FileHandle,
        _data_alone: bool,
        reply: ReplyEmpty,
    ) {
        reply.ok();
    }

    fn readdir(
        &self,
        _request: &Request,
        inode: INodeNo,
        _handle: FileHandle,
        position: u64,
        mut reply: ReplyDirectory,
    ) {
        let mut nodes = self.nodes();
        let Ok(parent) = nodes.get(inode).map(|dir| dir.parent) else {
            return reply.error(Errno::ENOENT);
        };
        // Positions of names are greater than 2: the root and another inode came first.
        for (at, name, inode) in [(1, ".", inode.0), (2, "..", parent)] {
            if at > position && reply.add(INodeNo(inode), at, FileType::Directory, name) {
                return reply.ok();
            }
        }
        for (at, (name, inode)) in nodes.all[&inode.0].listed.range(position + 1..) {
            let kind = nodes.all[inode].attr.kind;
            if reply.add(INodeNo(*inode), *at, kind, name) {
                break;
            }
        }
        reply.ok();
    }

    fn readdirplus(
        &self,
        _request: &Request,
        inode: INodeNo,
        _handle: FileHandle,
        position: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        let mut nodes = self.nodes();
        let Ok(parent) = nodes.get(inode).map(|dir| dir.parent) else {
            return reply.error(Errno::ENOENT);
        };
        let unused = Generation(0);
        for (at, name, inode) in [(1, ".", inode.0), (2, "..", parent)] {
            let attr = nodes.all[&inode].attr;
            if at > position && reply.add(INodeNo(inode), at, name, &TTL, &attr, unused) {
                return reply.ok();
            }
        }
        for (at, (name, inode)) in nodes.all[&inode.0].listed.range(position + 1..) {
            let attr = nodes.all[inode].attr;
            if reply.add(INodeNo(*inode), *at, name, &TTL, &attr, unused) {
                break;
            }
        }
        reply.ok();
    }

    fn statfs(&self, _request: &Request, _inode: INodeNo, reply: ReplyStatfs) {
        let (all, free) = (1 << 30, 1 << 29);
        reply.statfs(all, free, free, all, free, 4_096, 255, 4_096);
    }
}

fn main() -> std::io::Result<()> {
    let Some(place) = std::env::args_os().nth(1) else {
        eprintln!("usage: in_memory EMPTY_DIR");
        std::process::exit(2);
    };
    let mut config = Config::default();
    config.n_threads = Some(2);
    config.clone_fd = true;
    config.mount_options = vec![
        MountOption::FSName("memory".to_owned()),
        MountOption::DefaultPermissions,
    ];
    let session = Session::new(InMemory::default(), Path::new(&place), &config)?;
    println!("ready");
    session.run()
}
