//! Creates the entries of a copy: files that share their source's chunks, links and special files.

use super::steps::{STEP_LEN, Steps};
use super::{Context, Entry, Keep};
use crate::client::namespace::{if_found, shown};
use crate::context::{attr_of, shard_of};
use crate::meta::list_op;
use crate::tree::mismatch::Mismatch;
use crate::tree::naming::set_xattrs;
use crate::tree::path_of;
use crate::tree::preserve::{Change, Metadata, Options, Settled, exposure};
use crate::tree::resume::ResumableUpload;
use crate::tree::transfer::{is_unanswered, source_of};
use crate::tree::xattrs::{Xattrs, is_user};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{FileOffset, InodeId};
use quarry_common::limits::FILE_LEN_MAX;
use quarry_common::wire::meta::{
    Attr, CloneRange, Contents, Expectation, FileKind, NewMode, NodeKind, Op, OpReply, Publish,
    SetAttr, View,
};

/// The mode of a copy before it has a name.
const UNNAMED_MODE: u16 = 0o600;

/// The limit on attempts to copy a file in several steps while it is being modified.
const TRIES_MAX: u32 = 5;

/// A regular file to create.
pub(super) struct Planned {
    pub entry: Entry,
    mode: NewMode,
    /// The `user.` attributes that are set before publication, because `mode` does not allow the owner to write.
    pub early: Xattrs,
    /// The attributes that are set by publication.
    xattrs: Xattrs,
    /// `None` if the file takes over the permissions of the one that it replaces.
    wanted: Option<(Metadata, Options)>,
    moves_data: bool,
}

impl Planned {
    /// Whether one command can share all chunks and publish the copy.
    pub(super) fn fits_one_step(&self) -> bool {
        self.entry.attr.size <= STEP_LEN && self.early.is_empty() && !self.moves_data
    }

    /// Returns the operation that clones a range into the copy.
    fn share(&self, view: View, to: InodeId, (offset, len): (u64, u64)) -> Op {
        Op::Clone(CloneRange {
            view,
            from: self.entry.attr.inode,
            from_offset: FileOffset(offset),
            len,
            to,
            to_offset: FileOffset(offset),
        })
    }
}

impl Context {
    /// Whether `inode` is the source itself. A file in a snapshot never is, even with the same inode number.
    pub(super) fn is_itself(&self, attr: &Attr, inode: InodeId) -> bool {
        self.source.view() == View::Live
            && attr.inode == inode
            && self.source.has_cluster_of(&self.client)
    }

    /// Reserves the destination of an entry, and returns whether the rules want it copied.
    pub(super) async fn admit(&self, entry: &Entry) -> Result<bool> {
        let (snapshot, inode) = source_of(self.source.view(), entry.attr.inode);
        let source = (snapshot.map_or(0, |at| at.0), inode.0);
        let place = (entry.parent, &entry.name[..]);
        self.transfer.claim(place, &entry.to, source)?;
        if !self.transfer.copy_rules.only_newer {
            return Ok(true);
        }
        let is_current = |there: Attr| {
            there.kind != FileKind::Directory
                && there.mtime >= entry.attr.mtime
                && !self.is_itself(&entry.attr, there.inode)
        };
        Ok(!self.existing(entry).await?.is_some_and(is_current))
    }

    /// Returns the entry that already has the destination's name.
    async fn existing(&self, entry: &Entry) -> Result<Option<Attr>> {
        if !entry.may_be_there {
            return Ok(None);
        }
        let there = if_found(self.client.lookup(entry.parent, &entry.name).await);
        there.map_err(|error| error.context(shown(&entry.to)))
    }

    /// Applies independent operations in order, with one request for each run of them that goes to one shard. After a
    /// request without a reply, the rest is not tried.
    pub(super) async fn each(&self, ops: Vec<Op>) -> Vec<Result<OpReply>> {
        let mut done: Vec<Result<OpReply>> = Vec::with_capacity(ops.len());
        let runs: Vec<&[Op]> = ops
            .chunk_by(|one, other| shard_of(one) == shard_of(other))
            .collect();
        for run in runs {
            let replies = match done.last() {
                Some(Err(error)) if is_unanswered(error.code) => {
                    vec![Err(error.clone()); run.len()]
                }
                _ => self.each_in_shard(run).await,
            };
            done.extend(replies);
        }
        done
    }

    /// Applies operations in one request, or one by one if that is refused.
    async fn each_in_shard(&self, ops: &[Op]) -> Vec<Result<OpReply>> {
        if ops.len() > 1 {
            let list = list_op(ops.to_vec());
            match self.client.mutate(list).await {
                Ok(OpReply::List(replies)) if replies.len() == ops.len() => {
                    return replies.into_iter().map(Ok).collect();
                }
                Err(error) if is_unanswered(error.code) => {
                    return ops.iter().map(|_| Err(error.clone())).collect();
                }
                _ => {}
            }
        }
        let mut done: Vec<Result<OpReply>> = Vec::with_capacity(ops.len());
        for op in ops {
            let one = match done.last() {
                Some(Err(error)) if is_unanswered(error.code) => Err(error.clone()),
                _ => self.client.mutate(op.clone()).await,
            };
            done.push(one);
        }
        done
    }

    /// Copies entries other than directories, each to a new inode or as a hard link to an earlier copy.
    pub(super) async fn copy_all(
        &self,
        entries: Vec<(Entry, Option<InodeId>)>,
    ) -> Vec<(Entry, Result<Option<InodeId>>)> {
        let mut planned = Vec::new();
        let mut symlinks = Vec::new();
        let mut done: Vec<(Entry, Result<Option<InodeId>>)> = Vec::with_capacity(entries.len());
        for (entry, mut first) in entries {
            if first
                .take_if(|copy| copy.shard() != entry.parent.shard())
                .is_some()
            {
                self.transfer
                    .warn(path_of(&entry.to), vec![Mismatch::hard_link()]);
            }
            // Wait for only one missing reply, because each takes minutes.
            if let Some(unanswered) = unanswered_error(&done) {
                done.push((entry, Err(unanswered)));
            } else if let Some(copy) = first {
                let linked = self.link(copy, &entry).await;
                done.push((entry, linked.map(|()| None)));
            } else if let Some(op) = self.plain_symlink(&entry) {
                symlinks.push((entry, self.client.mutate_grouped(op)));
            } else if entry.attr.kind != FileKind::File {
                let made = self.node(&entry).await;
                done.push((entry, made));
            } else {
                match self.plan(entry).await {
                    Ok(file) => planned.push(file),
                    Err((entry, error)) => done.push((*entry, Err(error))),
                }
            }
        }
        let files = match unanswered_error(&done) {
            Some(unanswered) => (planned.into_iter())
                .map(|file| (file, Err(unanswered.clone())))
                .collect(),
            None => self.make_files(planned).await,
        };
        let mut made = Vec::with_capacity(files.len());
        for (file, copy) in files {
            match (copy, file.wanted) {
                (Ok(copy), Some((mut wanted, options))) => {
                    // It was published with the time of its contents, which may be newer than the listing.
                    wanted.mtime = None;
                    let created = (copy, [file.early, file.xattrs].concat());
                    let change = self.change(created, file.mode, (wanted, options)).await;
                    made.push((file.entry, change));
                }
                (copy, _) => done.push((file.entry, copy.map(|copy| Some(copy.inode)))),
            }
        }
        for (entry, reply) in symlinks {
            match reply.await.and_then(attr_of) {
                // Another source or client has taken the name.
                Err(error) if error.code == Code::Exists => {
                    let replaced = self.node(&entry).await;
                    done.push((entry, replaced));
                }
                Err(error) => made.push((entry, Err(error))),
                Ok(link) => {
                    let wanted = self.metadata(&entry.attr, Xattrs::new());
                    let change = Change::created(
                        &self.client,
                        (link, Xattrs::new()),
                        wanted,
                        self.options(),
                    );
                    made.push((entry, change.await));
                }
            }
        }
        let mut entries = Vec::new();
        let mut changes = Vec::new();
        for (entry, change) in made {
            match change.map_err(|error| error.context(shown(&entry.to))) {
                Ok(change) => {
                    entries.push(entry);
                    changes.push(change);
                }
                Err(error) => done.push((entry, Err(error))),
            }
        }
        let settled = self
            .transfer
            .settler
            .settle_all(&self.client, changes)
            .await;
        for (entry, settled) in entries.into_iter().zip(settled) {
            let copied = self.report(&entry, settled);
            done.push((entry, copied));
        }
        for (entry, _) in done.iter().filter(|(_, copied)| copied.is_ok()) {
            let (from, to) = (path_of(&entry.from), path_of(&entry.to));
            self.transfer.copied(from, to);
        }
        done
    }

    /// Copies an entry without data: a symbolic link, a pipe, a socket or a device.
    async fn node(&self, entry: &Entry) -> Result<Option<InodeId>> {
        let attr = &entry.attr;
        let there = self.existing(entry).await?;
        if there.is_some_and(|there| self.is_itself(attr, there.inode)) {
            return Err(same_file(entry));
        }
        let (wanted, options) = self.wanted(&entry.from, attr).await?;
        let (bits, _) = self
            .transfer
            .settler
            .initial(entry.parent, &wanted, options);
        let mode = self.new_mode(bits);
        let parent = entry.parent;
        let name = entry.name.clone();
        let kind = match attr.kind {
            FileKind::Fifo => NodeKind::Fifo,
            FileKind::CharDevice => NodeKind::CharDevice(attr.device),
            FileKind::BlockDevice => NodeKind::BlockDevice(attr.device),
            _ => NodeKind::Socket,
        };
        let op = match attr.kind {
            FileKind::Symlink => Op::Symlink {
                parent,
                name,
                target: self.source.read_link_inode(attr.inode).await?,
                mtime: (self.keep == Keep::All).then_some(attr.mtime),
            },
            _ => Op::MakeNode {
                parent,
                name,
                mode,
                kind,
            },
        };
        let place = (entry.parent, &entry.name[..]);
        let made = self.transfer.make(&self.client, place, op).await;
        let made = made.map_err(|error| error.context(shown(&entry.to)))?;
        let change = self
            .change((made, Xattrs::new()), mode, (wanted, options))
            .await?;
        self.report(
            entry,
            self.transfer.settler.settle(&self.client, change).await,
        )
    }

    /// Creates a hard link to a copy, replacing any other file of that name.
    async fn link(&self, copy: InodeId, entry: &Entry) -> Result<()> {
        let place = (entry.parent, &entry.name[..]);
        let linked = self.transfer.link(&self.client, copy, place).await;
        linked.map_err(|error| error.context(shown(&entry.to)))
    }

    /// Checks the destination of a regular file, and chooses the copy's mode and attributes.
    async fn plan(&self, entry: Entry) -> std::result::Result<Planned, (Box<Entry>, Error)> {
        let there = match self.existing(&entry).await {
            Ok(there) => there,
            Err(error) => return Err((Box::new(entry), error)),
        };
        let attr = &entry.attr;
        let to = shown(&entry.to);
        let refused = match &there {
            Some(there) if self.is_itself(attr, there.inode) => Some(same_file(&entry)),
            Some(there) if there.kind == FileKind::Directory => {
                let text = "cannot replace a directory with a file";
                Some(Error::new(Code::IsDirectory, text).context(to))
            }
            // Refuse early: an unnamed copy that cannot be published would last as long as the session.
            Some(_) if !self.transfer.options.replace => {
                Some(Error::new(Code::Exists, "already exists").context(to))
            }
            _ => None,
        };
        let kept = there.filter(|there| self.keep != Keep::All && there.kind == FileKind::File);
        let read = async {
            refused.map_or(Ok(()), Err)?;
            Box::pin(self.check_source(&entry)).await?;
            let (wanted, options) = self.wanted(&entry.from, attr).await?;
            if let Some(kept) = kept.clone() {
                let old =
                    Change::created(&self.client, (kept, Xattrs::new()), wanted.clone(), options)
                        .await?;
                let exposed = exposure(&wanted, &old.present);
                self.transfer
                    .warn(path_of(&entry.to), Vec::from_iter(exposed));
            }
            Ok((wanted, options))
        };
        let (wanted, options) = match read.await {
            Ok(read) => read,
            Err(error) => return Err((Box::new(entry), error)),
        };
        let (bits, xattrs) = self
            .transfer
            .settler
            .initial(entry.parent, &wanted, options);
        // An existing file keeps its permissions, as with cp(1).
        let mode = match self.keep {
            Keep::Permissions { .. } => self
                .new_mode(bits)
                .keeping_access()
                .replacing(kept.as_ref()),
            Keep::All => self.new_mode(bits),
        };
        let is_read_only = mode.masked() & 0o200 == 0;
        let (early, xattrs): (Xattrs, Xattrs) =
            (xattrs.into_iter()).partition(|(name, _)| is_read_only && is_user(name));
        Ok(Planned {
            moves_data: self.moves_data(&entry),
            entry,
            mode,
            early,
            xattrs,
            wanted: kept.is_none().then_some((wanted, options)),
        })
    }

    /// Assembles copies in unnamed files, and publishes each atomically.
    pub(super) async fn assemble(&self, files: &mut [Planned]) -> Vec<Result<Attr>> {
        if files.is_empty() {
            return Vec::new();
        }
        let unnamed = files.iter().map(|file| Op::CreateUnnamed {
            parent: file.entry.parent,
            mode: UNNAMED_MODE.into(),
        });
        let made = self.each(unnamed.collect()).await.into_iter();
        let made = files.iter().zip(made.map(|made| made.and_then(attr_of)));
        let mut copies: Vec<Result<Attr>> = made
            .map(|(file, made)| made.map_err(|error| error.context(shown(&file.entry.to))))
            .collect();
        let mut ops = Vec::with_capacity(2 * files.len());
        let view = self.source.view();
        for (file, copy) in files.iter().zip(&copies) {
            let size = file.entry.attr.size;
            if let Ok(copy) = copy
                && file.fits_one_step()
            {
                ops.push(file.share(view, copy.inode, (0, size)));
                ops.push(self.publish(file, Contents::Unnamed(copy.inode)));
            }
        }
        // If this combined request fails, the separate steps below report each file's own error.
        let is_in_one_shard = ops
            .iter()
            .all(|op| shard_of(op) == files[0].entry.parent.shard());
        if ops.len() == 2 * files.len() && is_in_one_shard {
            let count = ops.len();
            // Lengths and times are those of the listing.
            let as_listed = files.iter().map(|file| Expectation::Data {
                inode: file.entry.attr.inode,
                data_version: file.entry.attr.data_version,
            });
            let expectations = match view {
                View::Live => as_listed.collect(),
                View::Snapshot { .. } => Vec::new(),
            };
            let all = Op::List { expectations, ops };
            match self.client.mutate(all).await {
                Ok(OpReply::List(replies)) if replies.len() == count => {
                    let published = replies.into_iter().skip(1).step_by(2);
                    return published.map(attr_of).collect();
                }
                Err(error) if is_unanswered(error.code) => {
                    return files.iter().map(|_| Err(error.clone())).collect();
                }
                _ => {}
            }
        }
        let mut unanswered = None;
        for (file, copy) in files.iter_mut().zip(&mut copies) {
            let Ok(unnamed) = copy else { continue };
            let inode = unnamed.inode;
            let mut upload = None;
            *copy = match &unanswered {
                Some(error) => Err(Error::clone(error)),
                None => self.assemble_one(file, unnamed, &mut upload).await,
            };
            if let Some(upload) = upload {
                Box::pin(upload.finish(copy.as_ref().err())).await;
            }
            match copy {
                Err(error) if is_unanswered(error.code) => unanswered = Some(error.clone()),
                // If this fails too, the end of the session releases the inode.
                Err(_) => drop(self.client.release_unnamed(file.entry.parent, inode).await),
                Ok(_) => {}
            }
        }
        copies
    }

    async fn assemble_one<'a>(
        &'a self,
        file: &mut Planned,
        unnamed: &Attr,
        upload: &mut Option<ResumableUpload<'a>>,
    ) -> Result<Attr> {
        let copy = unnamed.inode;
        let mut tries = 1;
        loop {
            self.refresh_attr(&mut file.entry.attr).await?;
            let filled = if file.moves_data {
                Box::pin(self.copy_data(file, unnamed, upload)).await
            } else {
                self.share_all(file, copy).await
            };
            match filled {
                Err(error) if error.code == Code::Changed && tries < TRIES_MAX => tries += 1,
                Err(error) if error.code == Code::Changed => {
                    let text = "keeps changing during the copy: take a snapshot and copy from that";
                    return Err(Error::new(Code::Busy, text).with_source(error));
                }
                shared => break shared?,
            }
            // The file may be shorter now.
            let set = SetAttr {
                size: Some(0),
                ..SetAttr::default()
            };
            self.client.mutate(Op::SetAttr { inode: copy, set }).await?;
        }
        let rejected = set_xattrs(&self.client, copy, file.early.clone()).await?;
        self.transfer.warn(path_of(&file.entry.from), rejected);
        let publish = self.publish(file, Contents::Unnamed(copy));
        let published = self.client.mutate(publish).await;
        attr_of(published.map_err(|error| error.context(shown(&file.entry.to)))?)
    }

    /// Refreshes a source's attributes, because it may have been modified since its directory was listed.
    async fn refresh_attr(&self, attr: &mut Attr) -> Result<()> {
        if self.source.view() == View::Live {
            let now = self.source.stat_inode(attr.inode).await?;
            (attr.size, attr.mtime, attr.data_version) = (now.size, now.mtime, now.data_version);
        }
        Ok(())
    }

    /// Clones all chunks of a file into the copy.
    ///
    /// # Errors
    /// `Changed` if a range that was not cloned yet has been modified since the attributes were read.
    async fn share_all(&self, file: &Planned, copy: InodeId) -> Result<()> {
        let view = self.source.view();
        let attr = &file.entry.attr;
        let mut steps = Steps::new(attr.size);
        while let Some((offset, len)) = steps.next() {
            let op = match view {
                // A single step clones the current contents, up to the current end.
                _ if len == attr.size => file.share(view, copy, (0, FILE_LEN_MAX)),
                View::Snapshot { .. } => file.share(view, copy, (offset, len)),
                // A log may grow meanwhile.
                View::Live => Op::List {
                    expectations: vec![Expectation::Range {
                        inode: attr.inode,
                        offset: FileOffset(offset),
                        len,
                        unchanged_since: attr.data_version,
                    }],
                    ops: vec![file.share(view, copy, (offset, len))],
                },
            };
            let shared = self.client.mutate(op).await;
            steps.handle((offset, len), shared.map(drop))?;
        }
        Ok(())
    }

    pub(super) fn publish(&self, file: &Planned, contents: Contents) -> Op {
        Op::Publish(Publish {
            parent: file.entry.parent,
            name: file.entry.name.clone(),
            mode: file.mode,
            mtime: (self.keep == Keep::All).then_some(file.entry.attr.mtime),
            replace: self.transfer.options.replace,
            xattrs: file.xattrs.clone(),
            contents,
        })
    }

    /// Describes a copy that has been created with `mode`.
    async fn change(
        &self,
        created: (Attr, Xattrs),
        mode: NewMode,
        (wanted, options): (Metadata, Options),
    ) -> Result<Change> {
        let mut change = Change::created(&self.client, created, wanted, options).await?;
        self.apply_umask(&mut change, mode.bits);
        Ok(change)
    }

    /// Warns about the metadata that a copy lacks, and returns its inode.
    fn report(&self, entry: &Entry, settled: Result<Settled>) -> Result<Option<InodeId>> {
        let settled = settled.map_err(|error| error.context(shown(&entry.to)))?;
        self.transfer.warn(path_of(&entry.from), settled.mismatches);
        Ok(Some(settled.attr.inode))
    }
}

fn same_file(entry: &Entry) -> Error {
    let text = format!("is the same file as {}", shown(&entry.to));
    Error::new(Code::Invalid, text)
}

/// Returns the error of the last request, if it got no reply.
fn unanswered_error<T>(done: &[(Entry, Result<T>)]) -> Option<Error> {
    let (_, last) = done.last()?;
    let error = last.as_ref().err()?;
    is_unanswered(error.code).then(|| error.clone())
}
