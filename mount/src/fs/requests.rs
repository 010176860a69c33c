//! What each request of the kernel is, taken apart and handed on.

use super::attr::Change;
use super::dir::{Room, listed};
use super::init::init;
use super::lock::Wanted;
use super::names::new_mode;
use super::{
    Asker, Core, Doing, FileSystem, Named, attributes, attributes_set, created, found, made,
    nothing, read, renamed, under, written, xattr,
};
use crate::coherence::inodes::Pages;
use crate::fuse::interrupts::has_ended;
use crate::snapshots;
use bytes::Bytes;
use fuser::{
    AccessFlags, BsdFileFlags, CopyFileRangeFlags, Errno, FileHandle, Filesystem, FopenFlags,
    INodeNo, IoctlFlags, KernelConfig, LockOwner, OpenFlags, PollEvents, PollFlags, PollNotifier,
    RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty,
    ReplyEntry, ReplyIoctl, ReplyLock, ReplyLseek, ReplyOpen, ReplyPoll, ReplyStatfs, ReplyStatx,
    ReplyWrite, ReplyXattr, Request, RequestId, TimeOrNow, WriteFlags,
};
use quarry_common::limits::NAME_LEN_MAX;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

/// `statvfs` counts in units of this many bytes.
const SPACE_UNIT: u64 = 4_096;

fn owned(name: &OsStr) -> Vec<u8> {
    name.as_bytes().to_vec()
}

impl FileSystem {
    fn list<R: Room>(
        &self,
        request: &Request,
        number: INodeNo,
        handle: FileHandle,
        position: u64,
        reply: R,
    ) {
        if self.core.past.known.contains(number) {
            let work = move |core: Arc<Core>| async move {
                core.list_back(handle, position, R::WITH_ATTRS).await
            };
            return self.answer(request, "readdir", reply, work, snapshots::listed);
        }
        let work = move |core: Arc<Core>| async move {
            let open = core.dirs.get(handle)?;
            core.readdir(open, position, R::WITH_ATTRS).await
        };
        self.answer(request, "readdir", reply, work, listed);
    }
}

impl Filesystem for FileSystem {
    fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        init(&self.core, config)
    }

    fn interrupt(&self, _request: &Request, unique: RequestId) {
        self.interrupts.signal(unique);
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        if self.core.leads_back(parent, name.as_bytes()) {
            let name = owned(name);
            let work = |core: Arc<Core>| async move { core.look_back(parent, &name).await };
            return self.answer(request, "lookup", reply, work, snapshots::found);
        }
        let (finish, name) = (under(parent, name, found), owned(name));
        let work = |core: Arc<Core>| async move { core.lookup(parent, &name).await };
        self.answer(request, "lookup", reply, work, finish);
    }

    fn forget(&self, _request: &Request, number: INodeNo, lookups: u64) {
        self.core.inodes.forget(number, lookups);
        self.core.past.known.forget(number, lookups);
    }

    fn getattr(
        &self,
        request: &Request,
        number: INodeNo,
        handle: Option<FileHandle>,
        reply: ReplyAttr,
    ) {
        let work = move |core: Arc<Core>| async move {
            if let Some(handle) = handle {
                core.files.get(handle)?.file.check()?;
            }
            core.getattr(number).await
        };
        self.answer(request, "getattr", reply, work, attributes);
    }

    fn statx(&self, request: &Request, number: INodeNo, reply: ReplyStatx) {
        let work = |core: Arc<Core>| async move { core.getattr(number).await };
        self.answer(request, "statx", reply, work, |core, reply, attr| {
            core.inodes.note(&attr);
            let known = core.client.known();
            let ttl = core.beliefs(&known, None, &attr);
            reply.attr(&ttl.attributes, &core.file_attr(&attr));
        });
    }

    fn setattr(
        &self,
        request: &Request,
        number: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        atime: Option<TimeOrNow>,
        mtime: Option<TimeOrNow>,
        _ctime: Option<SystemTime>,
        handle: Option<FileHandle>,
        _crtime: Option<SystemTime>,
        _chgtime: Option<SystemTime>,
        _bkuptime: Option<SystemTime>,
        _flags: Option<BsdFileFlags>,
        reply: ReplyAttr,
    ) {
        let asker = Asker::of(request);
        let change = Change {
            mode,
            uid,
            gid,
            size,
            atime,
            mtime,
        };
        let work =
            move |core: Arc<Core>| async move { core.setattr(asker, number, handle, change).await };
        let doing = match size {
            Some(_) => Doing::past_pages("setattr", number),
            None => "setattr".into(),
        };
        self.answer(request, doing, reply, work, attributes_set);
    }

    fn readlink(&self, request: &Request, number: INodeNo, reply: ReplyData) {
        let work = |core: Arc<Core>| async move { core.readlink(number).await };
        self.answer(request, "readlink", reply, work, |_, reply, target| {
            reply.data(&target)
        });
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        device: u32,
        reply: ReplyEntry,
    ) {
        let finish = under(parent, name, made);
        let doing = Doing::making("mknod", parent, name);
        let (asker, name) = (Asker::of(request), owned(name));
        let work = move |core: Arc<Core>| async move {
            let bits = new_mode(mode, umask);
            core.mknod(asker, (parent, &name), (mode, bits), device)
                .await
        };
        self.answer(request, doing, reply, work, finish);
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        reply: ReplyEntry,
    ) {
        let finish = under(parent, name, made);
        let doing = Doing::making("mkdir", parent, name);
        let (asker, name) = (Asker::of(request), owned(name));
        let mode = new_mode(mode, umask);
        let work =
            move |core: Arc<Core>| async move { core.mkdir(asker, (parent, &name), mode).await };
        self.answer(request, doing, reply, work, finish);
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let (asker, name) = (Asker::of(request), owned(name));
        let work = move |core: Arc<Core>| async move { core.unlink(asker, (parent, &name)).await };
        self.answer(request, "unlink", reply, work, nothing);
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let (asker, name) = (Asker::of(request), owned(name));
        let work = move |core: Arc<Core>| async move { core.rmdir(asker, (parent, &name)).await };
        self.answer(request, "rmdir", reply, work, nothing);
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        reply: ReplyEntry,
    ) {
        let finish = under(parent, name, made);
        let doing = Doing::making("symlink", parent, name);
        let (asker, name) = (Asker::of(request), owned(name));
        let target = owned(target.as_os_str());
        let work = move |core: Arc<Core>| async move {
            core.symlink(asker, (parent, &name), &target).await
        };
        self.answer(request, doing, reply, work, finish);
    }

    fn rename(
        &self,
        request: &Request,
        from: INodeNo,
        from_name: &OsStr,
        to: INodeNo,
        to_name: &OsStr,
        flags: RenameFlags,
        reply: ReplyEmpty,
    ) {
        let asker = Asker::of(request);
        let (from_name, to_name) = (owned(from_name), owned(to_name));
        let mut places = vec![(to, to_name.clone())];
        if flags.contains(RenameFlags::RENAME_EXCHANGE) {
            places.push((from, from_name.clone()));
        }
        let doing = Doing {
            names: places.clone(),
            ..Doing::from("rename")
        };
        let work = move |core: Arc<Core>| async move {
            let (from, to) = ((from, &from_name[..]), (to, &to_name[..]));
            core.rename(asker, from, to, flags).await
        };
        let finish = |core: &Core, reply, ()| renamed(core, reply, places);
        self.answer(request, doing, reply, work, finish);
    }

    fn link(
        &self,
        request: &Request,
        number: INodeNo,
        parent: INodeNo,
        name: &OsStr,
        reply: ReplyEntry,
    ) {
        let finish = under(parent, name, made);
        let doing = Doing::making("link", parent, name);
        let (asker, name) = (Asker::of(request), owned(name));
        let work =
            move |core: Arc<Core>| async move { core.link(asker, number, (parent, &name)).await };
        self.answer(request, doing, reply, work, finish);
    }

    fn open(&self, request: &Request, number: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        let work = move |core: Arc<Core>| async move { core.open(number, flags.0).await };
        self.answer(request, "open", reply, work, move |core, reply, open| {
            let (flags, version) = (open.flags(), open.version);
            let inode = core.inodes.inode(number);
            let handle = core.files.add(open);
            // Held, so that a change that is told meanwhile finds this noted.
            let (known, now) = (core.client.known(), Instant::now());
            let version_now = known.attr(inode, now).map(|attr| attr.data_version);
            let is_old = known.watch(now).is_some() && version_now != Some(version.version);
            let pages = match is_old {
                true => Pages::Mixed,
                false => Pages::Of(version),
            };
            let is_first = core.inodes.pages(inode) == Pages::None;
            if !is_first && !flags.contains(FopenFlags::FOPEN_KEEP_CACHE) {
                core.inodes.note_dropped(inode);
            }
            core.inodes.note_pages(inode, pages);
            drop(known);
            if is_first && !core.inodes.is_told_of(inode, version.version) {
                // It may believe a length that was old when it heard of the file.
                core.forget_attributes(inode);
            }
            reply.opened(handle, flags);
        });
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        flags: i32,
        reply: ReplyCreate,
    ) {
        let doing = Doing::making("create", parent, name);
        let (asker, name, told) = (Asker::of(request), owned(name), owned(name));
        let work = move |core: Arc<Core>| async move {
            let mode = new_mode(mode, umask);
            core.create(asker, (parent, &name), mode, flags).await
        };
        let finish = move |core: &Core, reply, new| {
            let (parent, name) = (core.inodes.inode(parent), &told[..]);
            created(core, reply, Some(Named { parent, name }), new);
        };
        self.answer(request, doing, reply, work, finish);
    }

    fn tmpfile(
        &self,
        request: &Request,
        parent: INodeNo,
        mode: u32,
        umask: u32,
        flags: i32,
        reply: ReplyCreate,
    ) {
        let (asker, mode) = (Asker::of(request), new_mode(mode, umask));
        let work =
            move |core: Arc<Core>| async move { core.tmpfile(asker, parent, mode, flags).await };
        let finish = |core: &Core, reply, new| created(core, reply, None, new);
        self.answer(request, "tmpfile", reply, work, finish);
    }

    fn read(
        &self,
        request: &Request,
        _number: INodeNo,
        handle: FileHandle,
        offset: u64,
        len: u32,
        _flags: OpenFlags,
        owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let open = match self.core.files.get(handle) {
            Ok(open) => open,
            Err(errno) => return reply.error(errno),
        };
        // Only reads past the pages have an owner. The flags do not tell: any file may be mapped.
        let has_pages = !open.is_past && owner.is_none();
        let begin = || self.core.dropper.read(open.file.inode(), offset, len);
        let under_way = has_pages.then(begin);
        let reader = request.pid();
        let work = move |core: Arc<Core>| async move {
            tokio::select! {
                biased;
                found = core.read(open, offset, len) => found,
                // Nobody interrupts what is read ahead, and its pages stay locked. Who else waits for them reads them anew.
                () = has_ended(reader), if has_pages => Err(Errno::EINTR.into()),
            }
        };
        self.answer(request, "read", reply, work, move |core, reply, found| {
            read(core, reply, found);
            drop(under_way);
        });
    }

    fn write(
        &self,
        request: &Request,
        _number: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        flags: WriteFlags,
        open_flags: OpenFlags,
        _owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let (asker, bytes) = (Asker::of(request), Bytes::copy_from_slice(data));
        let work = move |core: Arc<Core>| async move {
            let open = core.files.get(handle)?;
            let open_flags = open_flags.0;
            let written = core.write(asker, open.clone(), offset, bytes, (flags, open_flags));
            let written = written.await?;
            // The kernel itself syncs what it waits for in its cache, but not what is written past it: by libaio and io_uring, and at
            // the end of a file.
            if open.writes_past_pages(open_flags) && open_flags & libc::O_DSYNC != 0 {
                core.sync(open).await?;
            }
            Ok(written)
        };
        self.answer(request, Doing::while_wanted("write"), reply, work, written);
    }

    fn flush(
        &self,
        request: &Request,
        _number: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        let work = move |core: Arc<Core>| async move {
            let open = core.files.get(handle)?;
            core.flush(open, owner).await
        };
        self.answer(request, "close", reply, work, nothing);
    }

    fn release(
        &self,
        request: &Request,
        _number: INodeNo,
        handle: FileHandle,
        _flags: OpenFlags,
        owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        let open = self.core.files.remove(handle);
        // Before the next request is read: whoever wants a lock after this close waits for what it gives back.
        let unlocked = open.as_ref().map(|open| open.close_locks(owner));
        let work = move |core: Arc<Core>| async move {
            if let Some(unlocked) = unlocked {
                unlocked.await?;
            }
            match open {
                Some(open) => core.release(open).await,
                None => Ok(()),
            }
        };
        self.answer(request, "release", reply, work, nothing);
    }

    fn getlk(
        &self,
        request: &Request,
        _number: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        mode: i32,
        pid: u32,
        reply: ReplyLock,
    ) {
        let wanted = Wanted::range(owner, (start, end), mode, pid);
        let work = move |core: Arc<Core>| async move {
            let open = core.files.get(handle)?;
            core.blocker(open, wanted).await
        };
        self.answer(request, "getlk", reply, work, |_, reply, told| {
            reply.locked(told.start, told.end, told.mode, told.pid);
        });
    }

    fn setlk(
        &self,
        request: &Request,
        _number: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        mode: i32,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let wanted = Wanted::range(owner, (start, end), mode, pid);
        self.lock(request, handle, wanted, waits, reply);
    }

    fn flock(
        &self,
        request: &Request,
        _number: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        mode: i32,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let wanted = Wanted::whole(owner, mode, pid);
        self.lock(request, handle, wanted, waits, reply);
    }

    fn fsync(
        &self,
        request: &Request,
        _number: INodeNo,
        handle: FileHandle,
        _data_alone: bool,
        reply: ReplyEmpty,
    ) {
        let work = move |core: Arc<Core>| async move {
            let open = core.files.get(handle)?;
            core.sync(open).await
        };
        self.answer(request, "fsync", reply, work, nothing);
    }

    fn opendir(&self, request: &Request, number: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        if let Some(then) = self.core.past.known.get(number) {
            let work = move |core: Arc<Core>| async move { core.open_back(number, then).await };
            return self.answer(request, "opendir", reply, work, snapshots::opened);
        }
        let work = |core: Arc<Core>| async move { core.opendir(number).await };
        self.answer(request, "opendir", reply, work, |core, reply, open| {
            let flags = open.flags;
            reply.opened(core.dirs.add(open), flags)
        });
    }

    fn readdir(
        &self,
        request: &Request,
        number: INodeNo,
        handle: FileHandle,
        position: u64,
        reply: ReplyDirectory,
    ) {
        self.list(request, number, handle, position, reply);
    }

    fn readdirplus(
        &self,
        request: &Request,
        number: INodeNo,
        handle: FileHandle,
        position: u64,
        reply: ReplyDirectoryPlus,
    ) {
        self.list(request, number, handle, position, reply);
    }

    fn releasedir(
        &self,
        _request: &Request,
        _number: INodeNo,
        handle: FileHandle,
        _flags: OpenFlags,
        reply: ReplyEmpty,
    ) {
        // No two have one number. The kernel may have forgotten by now which of them it is of.
        self.core.past.dirs.remove(handle);
        self.core.dirs.remove(handle);
        reply.ok();
    }

    /// What was answered is durable already.
    fn fsyncdir(
        &self,
        _request: &Request,
        _number: INodeNo,
        _handle: FileHandle,
        _data_alone: bool,
        reply: ReplyEmpty,
    ) {
        reply.ok();
    }

    fn statfs(&self, request: &Request, _number: INodeNo, reply: ReplyStatfs) {
        let work = |core: Arc<Core>| async move { Ok(core.room.get(&core.client).await?) };
        self.answer(request, "statfs", reply, work, |_, reply, space| {
            let (total, free) = (space.total / SPACE_UNIT, space.free / SPACE_UNIT);
            let (files, files_free) = (space.files, space.files_free);
            let (unit, name_len) = (SPACE_UNIT as u32, NAME_LEN_MAX as u32);
            reply.statfs(total, free, free, files, files_free, unit, name_len, unit);
        });
    }

    fn setxattr(
        &self,
        request: &Request,
        number: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: i32,
        _position: u32,
        kill_sgid: bool,
        reply: ReplyEmpty,
    ) {
        let (mut asker, name, value) = (Asker::of(request), owned(name), value.to_vec());
        asker.loses_set_id = kill_sgid;
        let work = move |core: Arc<Core>| async move {
            core.setxattr(asker, number, &name, &value, flags).await
        };
        self.answer(request, "setxattr", reply, work, nothing);
    }

    fn getxattr(
        &self,
        request: &Request,
        number: INodeNo,
        name: &OsStr,
        room: u32,
        reply: ReplyXattr,
    ) {
        if self.core.lacks_xattr(number, name.as_bytes()) {
            return reply.error(Errno::ENODATA);
        }
        let name = owned(name);
        let work = |core: Arc<Core>| async move { core.getxattr(number, &name).await };
        self.answer(request, "getxattr", reply, work, move |_, reply, value| {
            xattr::answer(reply, &value, room)
        });
    }

    fn listxattr(&self, request: &Request, number: INodeNo, room: u32, reply: ReplyXattr) {
        let asker = Asker::of(request);
        let work = move |core: Arc<Core>| async move { core.listxattr(asker, number).await };
        self.answer(request, "listxattr", reply, work, move |_, reply, names| {
            xattr::answer(reply, &names, room)
        });
    }

    fn removexattr(&self, request: &Request, number: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let (asker, name) = (Asker::of(request), owned(name));
        let work =
            move |core: Arc<Core>| async move { core.removexattr(asker, number, &name).await };
        self.answer(request, "removexattr", reply, work, nothing);
    }

    fn access(&self, request: &Request, number: INodeNo, mask: AccessFlags, reply: ReplyEmpty) {
        let asker = Asker::of(request);
        let work =
            move |core: Arc<Core>| async move { core.access(asker, number, mask.bits()).await };
        self.answer(request, "access", reply, work, nothing);
    }

    /// No file of ours can do more than read(2) and write(2).
    fn ioctl(
        &self,
        _request: &Request,
        _number: INodeNo,
        _handle: FileHandle,
        _flags: IoctlFlags,
        _command: u32,
        _data: &[u8],
        _room: u32,
        reply: ReplyIoctl,
    ) {
        reply.error(Errno::ENOTTY);
    }

    /// A file is ready at any time: the kernel says so itself from now on.
    fn poll(
        &self,
        _request: &Request,
        _number: INodeNo,
        _handle: FileHandle,
        _notifier: PollNotifier,
        _events: PollEvents,
        _flags: PollFlags,
        reply: ReplyPoll,
    ) {
        reply.error(Errno::ENOSYS);
    }

    fn fallocate(
        &self,
        request: &Request,
        number: INodeNo,
        handle: FileHandle,
        offset: u64,
        len: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let asker = Asker::of(request);
        let work = move |core: Arc<Core>| async move {
            let open = core.files.get(handle)?;
            core.fallocate(asker, open, offset, len, mode).await
        };
        let doing = Doing::past_pages("fallocate", number);
        self.answer(request, doing, reply, work, nothing);
    }

    fn lseek(
        &self,
        request: &Request,
        _number: INodeNo,
        handle: FileHandle,
        offset: i64,
        whence: i32,
        reply: ReplyLseek,
    ) {
        let work = move |core: Arc<Core>| async move {
            let open = core.files.get(handle)?;
            core.lseek(open, offset, whence).await
        };
        self.answer(request, "lseek", reply, work, |_, reply, offset| {
            reply.offset(offset);
        });
    }

    fn copy_file_range(
        &self,
        request: &Request,
        _from: INodeNo,
        from_handle: FileHandle,
        from_offset: u64,
        to_number: INodeNo,
        to_handle: FileHandle,
        to_offset: u64,
        len: u64,
        _flags: CopyFileRangeFlags,
        reply: ReplyWrite,
    ) {
        let asker = Asker::of(request);
        let work = move |core: Arc<Core>| async move {
            let from = (core.files.get(from_handle)?, from_offset);
            let to = (core.files.get(to_handle)?, to_offset);
            core.copy(asker, from, to, len).await
        };
        let doing = Doing::past_pages("copy_file_range", to_number);
        self.answer(request, doing, reply, work, written);
    }
}
