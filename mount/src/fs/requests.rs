//! Decodes each FUSE request and dispatches it to its handler.

use super::attr::Change;
use super::dir::{DirReply, listed};
use super::init::init;
use super::lock::LockRequest;
use super::names::new_mode;
use super::write::Write;
use super::{
    Dentry, FileSystem, MountState, Operation, Requester, attributes, attributes_set, created,
    found, made, nothing, probed, read, renamed, under, written, xattr,
};
use crate::coherence::driver::calls::FileHost;
use crate::coherence::driver::open_retries::Attempt;
use crate::coherence::file::{Event, WritePath};
use crate::fuse::interrupts::has_ended;
use crate::permissions::access::AccessMask;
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
use quarry_common::wire::meta::{Attr, FileKind};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

/// The block size that `statvfs` reports, in bytes.
const SPACE_UNIT: u64 = 4_096;

fn owned(name: &OsStr) -> Vec<u8> {
    name.as_bytes().to_vec()
}

impl FileSystem {
    fn list<R: DirReply>(
        &self,
        request: &Request,
        number: INodeNo,
        handle: FileHandle,
        position: u64,
        reply: R,
    ) {
        if self.state.snapshots.inodes.contains(number) {
            let work = move |state: Arc<MountState>| async move {
                state
                    .snapshot_readdir(handle, position, R::WITH_ATTRS)
                    .await
            };
            return self.answer(request, "readdir", reply, work, snapshots::listed);
        }
        let work = move |state: Arc<MountState>| async move {
            let open = state.dirs.get(handle)?;
            state.readdir(open, position, R::WITH_ATTRS).await
        };
        self.answer(request, "readdir", reply, work, listed);
    }
}

impl Filesystem for FileSystem {
    fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        init(&self.state, config)
    }

    fn interrupt(&self, _request: &Request, unique: RequestId) {
        self.state.pending.handle_signal(unique);
        self.state.interrupts.signal(unique);
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        if self.state.is_snapshot_path(parent, name.as_bytes()) {
            if let Some(probe) = self.state.kernel.probes.find(name.as_bytes()) {
                let work = |_| async move { probe.answer_lookup().await };
                return self.answer(request, "lookup", reply, work, probed);
            }
            let name = owned(name);
            let work =
                |state: Arc<MountState>| async move { state.snapshot_lookup(parent, &name).await };
            return self.answer(request, "lookup", reply, work, snapshots::found);
        }
        let finish = under(parent, name, found);
        let name = owned(name);
        let attempt = Attempt::of(request);
        let work = move |state: Arc<MountState>| async move {
            let found = state.lookup(Some(attempt.thread), parent, &name).await?;
            let dentry = Dentry {
                parent: state.inodes.inode(parent),
                name: &name,
            };
            let inode = found.as_ref().map(|attr| attr.inode);
            state.open_retries.handle_lookup(attempt, dentry, inode);
            Ok(found)
        };
        self.answer(request, "lookup", reply, work, finish);
    }

    fn forget(&self, _request: &Request, number: INodeNo, lookups: u64) {
        if self.state.inodes.forget(number, lookups) {
            let inode = self.state.inodes.inode(number);
            self.state.temporary.handle_forgotten(inode);
            self.state.client.release_inode(inode);
        }
        self.state.snapshots.inodes.forget(number, lookups);
    }

    fn getattr(
        &self,
        request: &Request,
        number: INodeNo,
        handle: Option<FileHandle>,
        reply: ReplyAttr,
    ) {
        let thread = request.pid();
        let work = move |state: Arc<MountState>| async move {
            state.complete_dentry_move(thread, None).await;
            if let Some(handle) = handle {
                state.files.get(handle)?.file.check()?;
            }
            state.getattr(number).await
        };
        let operation = Operation::inspecting("getattr", number);
        self.answer(request, operation, reply, work, attributes);
    }

    fn statx(&self, request: &Request, number: INodeNo, reply: ReplyStatx) {
        let work = |state: Arc<MountState>| async move { state.getattr(number).await };
        let operation = Operation::inspecting("statx", number);
        self.answer(request, operation, reply, work, |state, reply, attr| {
            state.inodes.note(&attr, Instant::now());
            let cached = state.client.metadata_cache_of(attr.inode);
            let ttl = state.ttl_for(&cached, None, &attr);
            reply.attr(&ttl.attributes, &state.file_attr(&attr));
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
        let requester = Requester::of(request);
        let change = Change {
            mode,
            uid,
            gid,
            size,
            atime,
            mtime,
        };
        let file = self.state.kernel.file(self.state.inodes.inode(number));
        let call = Arc::new(file.begin());
        let truncation = size.map(|_| call.clone());
        if let Some(call) = &truncation {
            call.report(Event::TruncationBegun);
        }
        let attempt = Attempt::of(request);
        let work = move |state: Arc<MountState>| async move {
            let attr = state
                .setattr(requester, attempt, number, handle, change)
                .await?;
            if let Some(call) = truncation {
                call.ask(Event::TruncationCommitted).await;
            }
            Ok(attr)
        };
        // The kernel takes no size if the caller is killed, so this is not a part of the work.
        let finish = move |state: &MountState, reply, mut attr: Attr| {
            if attr.kind == FileKind::File {
                attr.size = call.size_for_reply(state.kernel.current(&attr));
            }
            attributes_set(state, reply, attr);
        };
        let operation = match size {
            Some(_) => Operation::bypassing_pages("setattr", number),
            None => "setattr".into(),
        };
        self.answer(request, operation, reply, work, finish);
    }

    fn readlink(&self, request: &Request, number: INodeNo, reply: ReplyData) {
        let work = |state: Arc<MountState>| async move { state.readlink(number).await };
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
        let operation = Operation::making("mknod", parent, name);
        let requester = Requester::of(request);
        let name = owned(name);
        let work = move |state: Arc<MountState>| async move {
            let bits = new_mode(mode, umask);
            state
                .mknod(requester, (parent, &name), (mode, bits), device)
                .await
        };
        self.answer(request, operation, reply, work, finish);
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
        let operation = Operation::making("mkdir", parent, name);
        let requester = Requester::of(request);
        let name = owned(name);
        let mode = new_mode(mode, umask);
        let work = move |state: Arc<MountState>| async move {
            state.mkdir(requester, (parent, &name), mode).await
        };
        self.answer(request, operation, reply, work, finish);
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let requester = Requester::of(request);
        let name = owned(name);
        let work = move |state: Arc<MountState>| async move {
            state.unlink(requester, (parent, &name)).await
        };
        self.answer(request, "unlink", reply, work, nothing);
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let requester = Requester::of(request);
        let name = owned(name);
        let work = move |state: Arc<MountState>| async move {
            state.rmdir(requester, (parent, &name)).await
        };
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
        let operation = Operation::making("symlink", parent, name);
        let requester = Requester::of(request);
        let name = owned(name);
        let target = owned(target.as_os_str());
        let work = move |state: Arc<MountState>| async move {
            state.symlink(requester, (parent, &name), &target).await
        };
        self.answer(request, operation, reply, work, finish);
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
        let requester = Requester::of(request);
        let (from_name, to_name) = (owned(from_name), owned(to_name));
        let mut places = vec![(to, to_name.clone())];
        if flags.contains(RenameFlags::RENAME_EXCHANGE) {
            places.push((from, from_name.clone()));
        }
        let operation = Operation {
            names: places.clone(),
            ..Operation::from("rename")
        };
        let work = move |state: Arc<MountState>| async move {
            let from = (from, &from_name[..]);
            let to = (to, &to_name[..]);
            state.rename(requester, from, to, flags).await
        };
        let finish = |state: &MountState, reply, ()| renamed(state, reply, places);
        self.answer(request, operation, reply, work, finish);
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
        let operation = Operation::making("link", parent, name);
        let requester = Requester::of(request);
        let name = owned(name);
        let work = move |state: Arc<MountState>| async move {
            state.link(requester, number, (parent, &name)).await
        };
        self.answer(request, operation, reply, work, finish);
    }

    fn open(&self, request: &Request, number: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        let attempt = Attempt::of(request);
        let requester = Requester::of(request);
        let work = move |state: Arc<MountState>| async move {
            let want = AccessMask::of_open(flags.0);
            state.check_root().await?;
            state.check_squashed(requester, number, want).await?;
            let inode = state.inodes.inode(number);
            // An NFS server opens files by their handles, and does not retry.
            let may_retry =
                state.open_retries.begin(attempt, Some(inode)) && state.export.is_none();
            let opened = state.open(number, flags.0, may_retry).await;
            let mut open = state.open_retries.end(attempt, opened)?;
            open.opener = requester.uid;
            Ok(open)
        };
        self.answer(request, "open", reply, work, move |state, reply, open| {
            let flags = open.flags();
            let version = open.version;
            let inode = state.inodes.inode(number);
            let handle = state.files.add(open);
            // Hold the lock, so that a concurrent invalidation sees the new page state.
            let cached = state.client.metadata_cache_of(inode);
            let now = Instant::now();
            let version_now = cached.attr(inode, now).map(|attr| attr.data_version);
            let is_old = cached.stream_id(now).is_some() && version_now != Some(version.version);
            let keeps_pages = flags.contains(FopenFlags::FOPEN_KEEP_CACHE);
            let may_have_old_size = state.inodes.handle_opened(inode, version, keeps_pages);
            if is_old {
                state.inodes.file(inode, |state| state.mark_stale());
            }
            drop(cached);
            if may_have_old_size {
                state.kernel.file(inode).invalidate_attrs();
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
        let operation = Operation::making("create", parent, name);
        let (requester, name, new_name) = (Requester::of(request), owned(name), owned(name));
        let attempt = Attempt::of(request);
        let work = move |state: Arc<MountState>| async move {
            let mode = new_mode(mode, umask);
            state.open_retries.begin(attempt, None);
            let made = state.create(requester, (parent, &name), mode, flags).await;
            state.open_retries.end(attempt, made)
        };
        let finish = move |state: &MountState, reply, new| {
            let parent = state.inodes.inode(parent);
            let name = &new_name[..];
            created(state, reply, Some(Dentry { parent, name }), new);
        };
        self.answer(request, operation, reply, work, finish);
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
        let requester = Requester::of(request);
        let mode = new_mode(mode, umask);
        let work = move |state: Arc<MountState>| async move {
            state.tmpfile(requester, parent, mode, flags).await
        };
        let finish = |state: &MountState, reply, (new, unnamed)| {
            state.temporary.handle_reported(unnamed);
            created(state, reply, None, new);
        };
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
        let open = match self.state.files.get(handle) {
            Ok(open) => open,
            Err(errno) => return reply.error(errno),
        };
        // Only direct reads have a lock owner. The open flags are not enough, because any file may
        // be mapped.
        let has_pages = !open.in_snapshot && owner.is_none();
        let reader = request.pid();
        let work = move |state: Arc<MountState>| async move {
            if !has_pages {
                return Ok((state.read_directly(&open, offset, len).await?, None));
            }
            tokio::select! {
                biased;
                found = state.read_pages(&open, offset, len) => found.map(|(found, call)| (found, Some(call))),
                // Readahead is never interrupted and keeps its pages locked, so it ends when its
                // process exits. Other waiters read the pages again.
                () = has_ended(reader) => Err(Errno::EINTR.into()),
            }
        };
        self.answer(
            request,
            Operation::cancellable("read"),
            reply,
            work,
            |state, reply, (found, _call)| read(state, reply, found),
        );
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
        owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let mut requester = Requester::of(request);
        requester.loses_set_id = flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID);
        // Only direct writes have a lock owner.
        let path = match owner {
            _ if flags.contains(WriteFlags::FUSE_WRITE_CACHE) => WritePath::Mapped,
            Some(_) => WritePath::Direct,
            None => WritePath::Buffered,
        };
        let write = Write {
            id: request.unique(),
            requester,
            path,
            offset,
            bytes: Bytes::copy_from_slice(data),
            open_flags: open_flags.0,
        };
        let len = data.len() as u32;
        let work = move |state: Arc<MountState>| async move {
            state.write(state.files.get(handle)?, write).await
        };
        self.answer(
            request,
            Operation::cancellable("write"),
            reply,
            work,
            move |state, reply, _call| written(state, reply, len),
        );
    }

    fn flush(
        &self,
        request: &Request,
        _number: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        let uid = request.uid();
        let work = move |state: Arc<MountState>| async move {
            let open = state.files.get(handle)?;
            state.flush(uid, open, owner).await
        };
        // Every child that a process starts closes its inherited files, on an idle mount too.
        self.answer(request, Operation::uncached("close"), reply, work, nothing);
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
        let open = self.state.files.remove(handle);
        // Start unlocking before the next request is read, so that a later lock request waits for
        // it.
        let unlocked = open
            .as_ref()
            .map(|(open, _)| self.state.close_locks(open, owner));
        let work = move |state: Arc<MountState>| async move {
            if let Some(unlocked) = unlocked {
                unlocked.await?;
            }
            match open {
                Some((open, _record)) => state.release(open).await,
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
        let wanted = LockRequest::range(owner, (start, end), mode, pid);
        let work = move |state: Arc<MountState>| async move {
            let open = state.files.get(handle)?;
            state.conflicting_lock(open, wanted).await
        };
        self.answer(request, "getlk", reply, work, |_, reply, lock| {
            reply.locked(lock.start, lock.end, lock.mode, lock.pid);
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
        let wanted = LockRequest::range(owner, (start, end), mode, pid);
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
        let wanted = LockRequest::whole(owner, mode, pid);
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
        let uid = request.uid();
        let work = move |state: Arc<MountState>| async move {
            state.fsync(uid, state.files.get(handle)?).await
        };
        self.answer(request, "fsync", reply, work, nothing);
    }

    fn opendir(&self, request: &Request, number: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        let requester = Requester::of(request);
        let want = AccessMask::READ;
        if let Some(snap) = self.state.snapshots.inodes.get(number) {
            let work = move |state: Arc<MountState>| async move {
                state.check_squashed(requester, number, want).await?;
                state.snapshot_opendir(number, snap).await
            };
            return self.answer(request, "opendir", reply, work, snapshots::opened);
        }
        let work = move |state: Arc<MountState>| async move {
            state.check_root().await?;
            state.check_squashed(requester, number, want).await?;
            state.opendir(number).await
        };
        self.answer(request, "opendir", reply, work, |state, reply, open| {
            let flags = open.flags;
            reply.opened(state.dirs.add(open), flags)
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
        // Handles are unique across both tables. The kernel may have forgotten the inode by now, so
        // try both.
        self.state.snapshots.dirs.remove(handle);
        self.state.dirs.remove(handle);
        reply.ok();
    }

    /// Without `-o writeback`, directory changes are durable before they are acknowledged.
    fn fsyncdir(
        &self,
        request: &Request,
        number: INodeNo,
        _handle: FileHandle,
        _data_alone: bool,
        reply: ReplyEmpty,
    ) {
        let uid = request.uid();
        let work = move |state: Arc<MountState>| async move { state.fsyncdir(uid, number).await };
        self.answer(request, Operation::uncached("fsync"), reply, work, nothing);
    }

    fn statfs(&self, request: &Request, number: INodeNo, reply: ReplyStatfs) {
        let work = move |state: Arc<MountState>| async move {
            let inode = state.live_inode(number).unwrap_or(state.inodes.root());
            Ok(state.space.at(&state.client, inode).await?)
        };
        let operation = Operation::uncached("statfs");
        self.answer(request, operation, reply, work, |_, reply, space| {
            let (bytes, inodes) = space;
            let [total, free, available] =
                [bytes.total, bytes.free, bytes.available].map(|bytes| bytes / SPACE_UNIT);
            let (files, files_free) = (inodes.total, inodes.available);
            let (unit, name_len) = (SPACE_UNIT as u32, NAME_LEN_MAX as u32);
            reply.statfs(
                total, free, available, files, files_free, unit, name_len, unit,
            );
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
        let mut requester = Requester::of(request);
        let name = owned(name);
        let value = value.to_vec();
        requester.loses_set_id = kill_sgid;
        let work = move |state: Arc<MountState>| async move {
            state
                .setxattr(requester, number, &name, &value, flags)
                .await
        };
        self.answer(request, "setxattr", reply, work, nothing);
    }

    fn getxattr(
        &self,
        request: &Request,
        number: INodeNo,
        name: &OsStr,
        buffer_len: u32,
        reply: ReplyXattr,
    ) {
        if self.state.lacks_xattr(number, name.as_bytes()) {
            return reply.error(Errno::ENODATA);
        }
        let requester = Requester::of(request);
        let name = owned(name);
        let work = move |state: Arc<MountState>| async move {
            if name.starts_with(b"user.") {
                state
                    .check_squashed(requester, number, AccessMask::READ)
                    .await?;
            }
            state.getxattr(requester, number, &name).await
        };
        let operation = Operation::inspecting("getxattr", number);
        self.answer(request, operation, reply, work, move |_, reply, value| {
            xattr::answer(reply, &value, buffer_len)
        });
    }

    fn listxattr(&self, request: &Request, number: INodeNo, buffer_len: u32, reply: ReplyXattr) {
        let requester = Requester::of(request);
        let work =
            move |state: Arc<MountState>| async move { state.listxattr(requester, number).await };
        self.answer(request, "listxattr", reply, work, move |_, reply, names| {
            xattr::answer(reply, &names, buffer_len)
        });
    }

    fn removexattr(&self, request: &Request, number: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let requester = Requester::of(request);
        let name = owned(name);
        let work = move |state: Arc<MountState>| async move {
            state.removexattr(requester, number, &name).await
        };
        self.answer(request, "removexattr", reply, work, nothing);
    }

    fn access(&self, request: &Request, number: INodeNo, mask: AccessFlags, reply: ReplyEmpty) {
        let requester = Requester::of(request);
        let work = move |state: Arc<MountState>| async move {
            state.access(requester, number, mask.bits()).await
        };
        self.answer(request, "access", reply, work, nothing);
    }

    /// No ioctls are supported.
    fn ioctl(
        &self,
        _request: &Request,
        _number: INodeNo,
        _handle: FileHandle,
        _flags: IoctlFlags,
        _command: u32,
        _data: &[u8],
        _buffer_len: u32,
        reply: ReplyIoctl,
    ) {
        reply.error(Errno::ENOTTY);
    }

    /// Files are always ready. After `ENOSYS`, the kernel reports that itself.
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
        let requester = Requester::of(request);
        let work = move |state: Arc<MountState>| async move {
            let open = state.files.get(handle)?;
            state.fallocate(requester, open, offset, len, mode).await
        };
        let operation = Operation::bypassing_pages("fallocate", number);
        self.answer(request, operation, reply, work, nothing);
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
        let work = move |state: Arc<MountState>| async move {
            let open = state.files.get(handle)?;
            state.lseek(open, offset, whence).await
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
        let requester = Requester::of(request);
        let work = move |state: Arc<MountState>| async move {
            let from = (state.files.get(from_handle)?, from_offset);
            let to = (state.files.get(to_handle)?, to_offset);
            state.copy(requester, from, to, len).await
        };
        let operation = Operation::bypassing_pages("copy_file_range", to_number);
        self.answer(request, operation, reply, work, written);
    }
}
