//! The requests of the kernel: each is answered by the thread that read it, or from a task of its own if it has to wait.

mod attr;
mod data;
pub mod dir;
mod init;
mod lock;
mod names;
pub mod open;
mod owner;
mod requests;
mod xattr;

pub use xattr::{ORIGIN, PROCESS};

use self::data::BytesRead;
use self::lock::Wanted;
use self::open::OpenFile;
use crate::coherence::inodes::Pages;
use crate::coherence::ttl::{IF_TOLD, Ttl};
use crate::fuse::attributes::no_attr;
use crate::fuse::errno::Answer;
use crate::fuse::interrupts::Interrupts;
use crate::permissions::requester::Asker;
use crate::state::{Core, Named};
use fuser::{
    Errno, FileHandle, Generation, INodeNo, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory,
    ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs,
    ReplyStatx, ReplyWrite, ReplyXattr, Request,
};
use quarry_client::Known;
use quarry_common::task::poll_once;
use quarry_common::wire::meta::Attr;
use std::ffi::OsStr;
use std::io::IoSlice;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// A reply may have so many pieces: with the header, what writev(2) takes.
const PIECES_MAX: usize = 1_000;

/// The mount as the kernel sees it.
pub struct FileSystem {
    core: Arc<Core>,
    runtime: Handle,
    interrupts: Arc<Interrupts>,
}

/// Any reply can be an error instead.
pub trait Refusable: Send + 'static {
    /// Sends it as one.
    fn refuse(self, errno: Errno);
}

macro_rules! refusable {
    ($($reply:ident)*) => {$(
        impl Refusable for $reply {
            fn refuse(self, errno: Errno) {
                self.error(errno);
            }
        }
    )*};
}

refusable! {
    ReplyAttr ReplyCreate ReplyData ReplyDirectory ReplyDirectoryPlus ReplyEmpty ReplyEntry ReplyLock ReplyLseek ReplyOpen
    ReplyStatfs ReplyStatx ReplyWrite ReplyXattr
}

/// What a request does.
struct Doing {
    /// In the log.
    what: &'static str,
    /// It goes on though its caller does not wait any more.
    goes_on: bool,
    /// What it makes: the kernel goes on believing that there is nothing if its caller is killed before the answer.
    names: Vec<(INodeNo, Vec<u8>)>,
    /// The file whose contents it changes past the kernel's pages: the kernel drops them after the answer, but not if its caller
    /// is killed before.
    contents: Option<INodeNo>,
}

impl From<&'static str> for Doing {
    fn from(what: &'static str) -> Doing {
        Doing {
            what,
            goes_on: true,
            names: Vec::new(),
            contents: None,
        }
    }
}

impl Doing {
    /// What is not to be done any more if its caller is killed before: bytes that waited for room would come after those that
    /// others write meanwhile.
    fn while_wanted(what: &'static str) -> Doing {
        Doing {
            goes_on: false,
            ..what.into()
        }
    }

    /// What changes the contents of a file past the kernel's pages.
    fn past_pages(what: &'static str, of: INodeNo) -> Doing {
        Doing {
            contents: Some(of),
            ..what.into()
        }
    }

    /// What makes something of this name.
    fn making(what: &'static str, parent: INodeNo, name: &OsStr) -> Doing {
        Doing {
            names: vec![(parent, name.as_bytes().to_vec())],
            ..what.into()
        }
    }
}

impl FileSystem {
    /// Answers from tasks of a runtime.
    pub fn new(core: Arc<Core>, runtime: Handle) -> FileSystem {
        FileSystem {
            core,
            runtime,
            interrupts: Arc::default(),
        }
    }

    /// Runs a request here until it has to wait. Most never do, and waking another thread takes longer than they.
    fn begin(&self, request: impl Future<Output = ()> + Send + 'static) {
        let _within = self.runtime.enter();
        let mut request = Box::pin(request);
        if poll_once(request.as_mut()).is_pending() {
            self.runtime.spawn(request);
        }
    }

    /// Does what a request asks for and answers it. If its caller is killed the answer is `EINTR`, and what was begun goes on to
    /// its end, unless it is [`Doing::while_wanted`].
    fn answer<R, T, F>(
        &self,
        request: &Request,
        doing: impl Into<Doing>,
        reply: R,
        work: impl FnOnce(Arc<Core>) -> F,
        finish: impl FnOnce(&Core, R, T) + Send + 'static,
    ) where
        R: Refusable,
        T: Send + 'static,
        F: Future<Output = Answer<T>> + Send + 'static,
    {
        let Doing {
            what,
            goes_on,
            names,
            contents,
        } = doing.into();
        let mut asked = self.interrupts.begin(request.unique(), request.pid());
        let core = self.core.clone();
        let work = work(self.core.clone());
        self.begin(async move {
            tokio::pin!(work);
            tokio::select! {
                biased;
                done = &mut work => match done {
                    Ok(done) => finish(&core, reply, done),
                    Err(failure) => reply.refuse(failure.errno(what)),
                },
                () = asked.is_given_up() => {
                    reply.refuse(Errno::EINTR);
                    // With what it holds until there is an answer.
                    drop(finish);
                    if !goes_on {
                        return;
                    }
                    if let Err(failure) = work.await {
                        failure.errno(what);
                    }
                    if let Some(kernel) = core.kernel.get() {
                        kernel.look_up_again(names);
                    }
                    if let Some(number) = contents {
                        core.drop_mixed_pages(core.inodes.inode(number)).await;
                    }
                }
            }
        });
    }

    /// Waits for a lock and answers. Here any signal ends the wait, as on a local disk: the kernel begins anew where the program
    /// has asked for that. What can not be decided now, since the cluster is away, is given up only by who is killed.
    fn lock(
        &self,
        request: &Request,
        handle: FileHandle,
        wanted: Wanted,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let mut asked = self.interrupts.begin(request.unique(), request.pid());
        let (tell, signalled) = oneshot::channel();
        let core = self.core.clone();
        self.runtime.spawn(async move {
            let work = core.lock(handle, wanted, waits.then_some(signalled));
            tokio::pin!(work);
            let given_up = async {
                asked.is_signalled().await;
                // It may have what it wants by now.
                tell.send(()).ok();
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

/// Tells the kernel what a name leads to, as `tell` does.
fn under<T>(
    parent: INodeNo,
    name: &OsStr,
    tell: fn(&Core, ReplyEntry, Named<'_>, T),
) -> impl FnOnce(&Core, ReplyEntry, T) + Send + use<T> {
    let name = name.as_bytes().to_vec();
    move |core, reply, found| {
        let parent = core.inodes.inode(parent);
        let named = Named {
            parent,
            name: &name,
        };
        tell(core, reply, named, found);
    }
}

/// How long the kernel may believe the answer to a request that makes a name. Of an inode that it knew before it takes the
/// attributes also if it was told meanwhile that they are old (fs/fuse/dir.c, `create_new_entry`).
fn beliefs_of_made(core: &Core, known: &Known, named: Option<Named<'_>>, attr: &Attr) -> Ttl {
    let mut ttl = core.beliefs(known, named, attr);
    if !core.inodes.add_lookup(attr) && core.is_told {
        ttl.attributes = Duration::ZERO;
    }
    ttl
}

fn made(core: &Core, reply: ReplyEntry, named: Named<'_>, attr: Attr) {
    let known = core.client.known();
    let ttl = beliefs_of_made(core, &known, Some(named), &attr);
    let shown = core.file_attr(&attr);
    reply.entry_with_ttls(&ttl.attributes, &ttl.names, &shown, Generation(0));
}

/// The answer to a lookup, which may be that there is nothing, and stays so.
fn found(core: &Core, reply: ReplyEntry, named: Named<'_>, attr: Option<Attr>) {
    let known = core.client.known();
    if let Some(attr) = attr {
        core.inodes.add_lookup(&attr);
        let ttl = core.beliefs(&known, Some(named), &attr);
        let shown = core.file_attr(&attr);
        return reply.entry_with_ttls(&ttl.attributes, &ttl.names, &shown, Generation(0));
    }
    match core.is_absent(&known, named) {
        true => reply.entry_with_ttls(&IF_TOLD, &IF_TOLD, &no_attr(), Generation(0)),
        false => reply.error(Errno::ENOENT),
    }
}

fn attributes(core: &Core, reply: ReplyAttr, attr: Attr) {
    core.inodes.note(&attr);
    let known = core.client.known();
    let ttl = core.beliefs(&known, None, &attr);
    reply.attr(&ttl.attributes, &core.file_attr(&attr));
}

/// Older kernels take attributes that were set also if they were told meanwhile that these are old (`fuse_do_setattr`).
fn attributes_set(core: &Core, reply: ReplyAttr, attr: Attr) {
    core.inodes.note_owners(&attr);
    core.inodes.note(&attr);
    let ttl = match core.is_told {
        true => Duration::ZERO,
        false => core.ttl.attributes,
    };
    reply.attr(&ttl, &core.file_attr(&attr));
}

fn nothing(_core: &Core, reply: ReplyEmpty, (): ()) {
    reply.ok();
}

/// The kernel believes of the new names what it believed of the old ones, so they are dropped if that is not known any more.
fn renamed(core: &Core, reply: ReplyEmpty, places: Vec<(INodeNo, Vec<u8>)>) {
    reply.ok();
    if !core.keeps_names() {
        return;
    }
    let known = core.client.known();
    let is_unknown = |(parent, name): &(INodeNo, Vec<u8>)| {
        let (dir, now) = (core.inodes.inode(*parent), Instant::now());
        !core.keeps_names_in(&known, dir) || known.name(dir, name, now).is_none()
    };
    let unknown: Vec<_> = places.into_iter().filter(is_unknown).collect();
    if let Some(kernel) = core.kernel.get() {
        kernel.look_up_again(unknown);
    }
}

fn created(
    core: &Core,
    reply: ReplyCreate,
    named: Option<Named<'_>>,
    (attr, open): (Attr, OpenFile),
) {
    let (version, flags) = (open.version, open.flags());
    let handle = core.files.add(open);
    let known = core.client.known();
    let ttl = beliefs_of_made(core, &known, named, &attr);
    core.inodes.note_pages(attr.inode, Pages::Of(version));
    let shown = core.file_attr(&attr);
    reply.created_with_ttls(
        &ttl.attributes,
        &ttl.names,
        &shown,
        Generation(0),
        handle,
        flags,
    );
}

fn written(_core: &Core, reply: ReplyWrite, len: u32) {
    reply.written(len);
}

fn read(_core: &Core, reply: ReplyData, (pieces, _room): BytesRead) {
    if pieces.len() > PIECES_MAX {
        return reply.data(&pieces.concat());
    }
    let pieces: Vec<IoSlice<'_>> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
    reply.pieces(&pieces);
}
