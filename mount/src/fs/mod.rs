//! Handles FUSE requests. Each runs on the thread that read it, and moves to its own task only if
//! it has to wait.

mod attr;
pub mod data;
pub mod dir;
mod init;
mod lock;
mod lost;
mod names;
pub mod open;
mod owner;
mod publish;
mod redundant;
mod requests;
mod write;
mod xattr;

pub use xattr::PROCESS;

use self::data::BytesRead;
use self::lock::LockRequest;
use self::open::OpenFile;
use crate::coherence::driver::directories::by_dir;
use crate::coherence::ttl::{LEASED, Ttl};
use crate::fuse::attributes::no_attr;
use crate::fuse::errno::FsResult;
use crate::idle::activity::StreamUse;
use crate::permissions::requester::Requester;
use crate::state::{Dentry, MountState};
use fuser::{
    Errno, FileHandle, Generation, INodeNo, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory,
    ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs,
    ReplyStatx, ReplyWrite, ReplyXattr, Request,
};
use quarry_client::MetadataCache;
use quarry_common::task::{BoxFuture, poll_once};
use quarry_common::wire::meta::Attr;
use std::ffi::OsStr;
use std::io::IoSlice;
use std::os::unix::ffi::OsStrExt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// Limit on the buffers of one reply, so that with the header they fit in one writev(2).
const PIECES_MAX: usize = 1_000;

/// The FUSE request handler.
pub struct FileSystem {
    state: Arc<MountState>,
    runtime: Handle,
}

/// A reply that can carry an error.
pub trait ErrorReply: Send + 'static {
    /// Replies with an error.
    fn refuse(self, errno: Errno);
}

macro_rules! error_reply {
    ($($reply:ident)*) => {$(
        impl ErrorReply for $reply {
            fn refuse(self, errno: Errno) {
                self.error(errno);
            }
        }
    )*};
}

error_reply! {
    ReplyAttr ReplyCreate ReplyData ReplyDirectory ReplyDirectoryPlus ReplyEmpty ReplyEntry ReplyLock ReplyLseek ReplyOpen
    ReplyStatfs ReplyStatx ReplyWrite ReplyXattr
}

/// Describes a request, for logging and for cleanup if its caller is killed.
struct Operation {
    /// The operation's name in the log.
    what: &'static str,
    /// The operation runs to completion even if its caller is killed.
    survives_caller: bool,
    /// The names that it creates. If the caller is killed before the reply, the kernel keeps its
    /// negative dentries for them.
    names: Vec<(INodeNo, Vec<u8>)>,
    /// The file that it changes while bypassing the page cache. The kernel invalidates the pages
    /// after the reply, but not if the caller is killed first.
    contents: Option<INodeNo>,
    /// The request's dependence on the invalidation stream.
    stream: StreamUse,
}

impl From<&'static str> for Operation {
    fn from(what: &'static str) -> Operation {
        Operation {
            what,
            survives_caller: true,
            names: Vec::new(),
            contents: None,
            stream: StreamUse::Required,
        }
    }
}

impl Operation {
    /// An operation that is cancelled if its caller is killed. Otherwise a write that waited for
    /// buffer space could land after later writes by others.
    fn cancellable(what: &'static str) -> Operation {
        Operation {
            survives_caller: false,
            ..what.into()
        }
    }

    /// An operation that changes a file's contents while bypassing the page cache.
    fn bypassing_pages(what: &'static str, of: INodeNo) -> Operation {
        Operation {
            contents: Some(of),
            ..what.into()
        }
    }

    /// An operation whose reply the kernel does not cache.
    fn uncached(what: &'static str) -> Operation {
        Operation {
            stream: StreamUse::None,
            ..what.into()
        }
    }

    /// An operation that reads the attributes of an inode.
    fn inspecting(what: &'static str, number: INodeNo) -> Operation {
        let stream =
            if number == INodeNo::ROOT { StreamUse::Optional } else { StreamUse::Required };
        Operation {
            stream,
            ..what.into()
        }
    }

    /// An operation that creates a name.
    fn making(what: &'static str, parent: INodeNo, name: &OsStr) -> Operation {
        Operation {
            names: vec![(parent, name.as_bytes().to_vec())],
            ..what.into()
        }
    }
}

impl FileSystem {
    /// Creates a handler that runs waiting requests on `runtime`.
    pub fn new(state: Arc<MountState>, runtime: Handle) -> FileSystem {
        FileSystem { state, runtime }
    }

    /// Runs a request on this thread until it has to wait. Most never wait, and take less time than
    /// waking another thread.
    fn begin(&self, request: impl Future<Output = ()> + Send + 'static) {
        self.begin_boxed(Box::pin(request));
    }

    #[inline(never)]
    fn begin_boxed(&self, mut request: BoxFuture<'static, ()>) {
        let _within = self.runtime.enter();
        if poll_once(Pin::new(&mut request)).is_pending() {
            let waiting = self.state.metrics.begin_wait();
            self.spawn(async move {
                request.await;
                drop(waiting);
            });
        }
    }

    fn spawn(&self, request: impl Future<Output = ()> + Send + 'static) {
        self.state.tasks.spawn(&self.runtime, Box::pin(request));
    }

    /// Runs a request and replies to it. If the caller is killed, the reply is `EINTR` and the work
    /// runs to completion, unless it is [`Operation::cancellable`].
    fn answer<R, T, F>(
        &self,
        request: &Request,
        operation: impl Into<Operation>,
        reply: R,
        work: impl FnOnce(Arc<MountState>) -> F,
        finish: impl FnOnce(&MountState, R, T) + Send + 'static,
    ) where
        R: ErrorReply,
        T: Send + 'static,
        F: Future<Output = FsResult<T>> + Send + 'static,
    {
        let Operation {
            what,
            survives_caller,
            names,
            contents,
            stream,
        } = operation.into();
        let began_at = Instant::now();
        let mut asked = self.state.interrupts.begin(request.unique(), request.pid());
        let state = self.state.clone();
        let work = work(self.state.clone());
        let active = self.state.activity.begin(stream);
        self.begin(async move {
            tokio::pin!(work);
            let work = async {
                active.admitted().await;
                work.await
            };
            tokio::pin!(work);
            tokio::select! {
                biased;
                done = &mut work => match done {
                    Ok(done) => {
                        finish(&state, reply, done);
                        state.metrics.record(what, began_at, None);
                    }
                    Err(failure) => {
                        let errno = failure.errno(what);
                        reply.refuse(errno);
                        state.metrics.record(what, began_at, Some(errno));
                    }
                },
                () = asked.is_given_up() => {
                    reply.refuse(Errno::EINTR);
                    state.metrics.record(what, began_at, Some(Errno::EINTR));
                    // Release whatever `finish` holds until the reply.
                    drop(finish);
                    if !survives_caller {
                        return;
                    }
                    if let Err(failure) = work.await {
                        failure.errno(what);
                    }
                    expire(&state, names);
                    if let Some(number) = contents {
                        state.invalidate_stale_pages(state.inodes.inode(number)).await;
                    }
                }
            }
        });
    }

    /// Waits for a lock and replies.
    ///
    /// Any signal ends the wait, as on a local disk, and the kernel restarts the call if the
    /// program asked for that. While the cluster is unreachable the outcome is unknown, so only a
    /// killed caller stops waiting.
    fn lock(
        &self,
        request: &Request,
        handle: FileHandle,
        wanted: LockRequest,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let mut asked = self.state.interrupts.begin(request.unique(), request.pid());
        let uid = request.uid();
        let (signal, signalled) = oneshot::channel();
        let state = self.state.clone();
        self.spawn(async move {
            let work = state.lock(uid, handle, wanted, waits.then_some(signalled));
            tokio::pin!(work);
            let given_up = async {
                asked.is_signalled().await;
                // The lock may have been granted in the meantime.
                signal.send(()).ok();
                asked.is_killed().await;
            };
            tokio::select! {
                biased;
                done = &mut work => match done {
                    Ok(()) => reply.ok(),
                    Err(failure) => reply.error(failure.errno("lock")),
                },
                () = given_up => {
                    reply.error(Errno::EINTR);
                    if let Err(failure) = work.await {
                        failure.errno("lock");
                    }
                }
            }
        });
    }
}

/// Binds a dentry to the function `send`, which sends the reply.
fn under<T>(
    parent: INodeNo,
    name: &OsStr,
    send: fn(&MountState, ReplyEntry, Dentry<'_>, T),
) -> impl FnOnce(&MountState, ReplyEntry, T) + Send + use<T> {
    let name = name.as_bytes().to_vec();
    move |state, reply, found| {
        let parent = state.inodes.inode(parent);
        let named = Dentry {
            parent,
            name: &name,
        };
        send(state, reply, named, found);
    }
}

/// The TTLs for the reply to a request that creates a name. For an inode that it already has, the
/// kernel accepts the attributes even after an invalidation (`create_new_entry` in fs/fuse/dir.c).
fn ttl_for_created(
    state: &MountState,
    cached: &MetadataCache,
    named: Option<Dentry<'_>>,
    attr: &Attr,
) -> Ttl {
    let is_new = state.add_lookup(cached, attr, named);
    let mut ttl = state.ttl_for(cached, named, attr);
    if !is_new && state.uses_invalidations {
        ttl.attributes = Duration::ZERO;
    }
    ttl
}

fn made(state: &MountState, reply: ReplyEntry, named: Dentry<'_>, attr: Attr) {
    let cached = state.client.metadata_cache_of(named.parent);
    let ttl = ttl_for_created(state, &cached, Some(named), &attr);
    let shown = state.file_attr(&attr);
    reply.entry_with_ttls(&ttl.attributes, &ttl.names, &shown, state.generation(&attr));
}

/// Replies to a lookup, with a negative dentry if the name's absence can be cached.
fn found(state: &MountState, reply: ReplyEntry, named: Dentry<'_>, attr: Option<Attr>) {
    let cached = state.client.metadata_cache_of(named.parent);
    if let Some(attr) = attr {
        state.add_lookup(&cached, &attr, Some(named));
        let ttl = state.ttl_for(&cached, Some(named), &attr);
        let shown = state.file_attr(&attr);
        return reply.entry_with_ttls(&ttl.attributes, &ttl.names, &shown, state.generation(&attr));
    }
    if state.caches_negative(&cached, named) {
        state.restart.names.add(named.parent, named.name);
        reply.entry_with_ttls(&LEASED, &LEASED, &no_attr(), Generation(0));
    } else {
        reply.error(Errno::ENOENT)
    }
}

/// Replies to the lookup of a size probe.
fn probed(state: &MountState, reply: ReplyEntry, attr: Attr) {
    // The kernel takes this size only if it is lower than its own.
    state.inodes.add_lookup(
        &Attr {
            size: 0,
            ..attr.clone()
        },
        None,
        Instant::now(),
    );
    reply.entry(
        &Duration::ZERO,
        &state.file_attr(&attr),
        state.generation(&attr),
    );
}

fn attributes(state: &MountState, reply: ReplyAttr, attr: Attr) {
    state.inodes.note(&attr, Instant::now());
    let cached = state.client.metadata_cache_of(attr.inode);
    let ttl = state.ttl_for(&cached, None, &attr);
    reply.attr(&ttl.attributes, &state.file_attr(&attr));
}

/// Replies to `setattr`. Older kernels accept these attributes even after an invalidation
/// (`fuse_do_setattr`).
fn attributes_set(state: &MountState, reply: ReplyAttr, attr: Attr) {
    state.inodes.note_owners(&attr);
    state.inodes.note(&attr, Instant::now());
    let ttl = if state.uses_invalidations || state.is_delegated(attr.inode) {
        Duration::ZERO
    } else {
        state.ttl.attributes
    };
    reply.attr(&ttl, &state.file_attr(&attr));
}

fn nothing(_core: &MountState, reply: ReplyEmpty, (): ()) {
    reply.ok();
}

/// Replies to a rename. The kernel carries the old dentries' TTLs over to the new names, so those
/// that the metadata cache does not cover are expired.
fn renamed(state: &MountState, reply: ReplyEmpty, places: Vec<(INodeNo, Vec<u8>)>) {
    if !state.caches_dentries() {
        return reply.ok();
    }
    reply.ok();
    let is_unknown = |(parent, name): &(INodeNo, Vec<u8>)| {
        let dir = state.inodes.inode(*parent);
        let now = Instant::now();
        let cached = state.client.metadata_cache_of(dir);
        if let Some(Some(inode)) = cached.name(dir, name, now) {
            let named = Dentry { parent: dir, name };
            if state.permissions.kernel_checks() {
                state.inodes.add_name(inode, dir, name);
            }
            state.inodes.handle_renamed(inode, named);
        }
        let is_covered =
            state.leases_names_in(&cached, dir) && cached.name(dir, name, now).is_some();
        drop(cached);
        if state.is_delegated(dir) {
            // The cache is behind. A short TTL expires before the delegation ends.
            return state.restart.names.lease(dir, name).is_some();
        }
        !is_covered
    };
    let unknown: Vec<_> = places.into_iter().filter(is_unknown).collect();
    expire(state, unknown);
}

fn expire(state: &MountState, names: Vec<(INodeNo, Vec<u8>)>) {
    if !names.is_empty() {
        let place = |(dir, name): (_, Vec<u8>)| (state.inodes.inode(dir), name.into());
        state.expire_dentries(by_dir(names.into_iter().map(place)));
    }
}

fn created(
    state: &MountState,
    reply: ReplyCreate,
    named: Option<Dentry<'_>>,
    (attr, open): (Attr, OpenFile),
) {
    let version = open.version;
    let flags = open.flags();
    let handle = state.files.add(open);
    let home = named.as_ref().map_or(attr.inode, |named| named.parent);
    let cached = state.client.metadata_cache_of(home);
    let ttl = ttl_for_created(state, &cached, named, &attr);
    state.inodes.handle_opened(attr.inode, version, false);
    let shown = state.file_attr(&attr);
    reply.created_with_ttls(
        &ttl.attributes,
        &ttl.names,
        &shown,
        state.generation(&attr),
        handle,
        flags,
    );
}

fn written(state: &MountState, reply: ReplyWrite, len: u32) {
    state.metrics.written_bytes.add(len.into());
    reply.written(len);
}

fn read(state: &MountState, reply: ReplyData, (pieces, _permit): BytesRead) {
    let len: usize = pieces.iter().map(|piece| piece.len()).sum();
    state.metrics.read_bytes.add(len as u64);
    if pieces.len() > PIECES_MAX {
        return reply.data(&pieces.concat());
    }
    let pieces: Vec<IoSlice<'_>> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
    reply.pieces(&pieces);
}
