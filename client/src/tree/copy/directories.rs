//! Creates and lists the directories of a copy, and sets their attributes when they are complete.

use super::{Context, Entry, Keep, Listed, Listing, Made};
use crate::client::namespace::dir::Content;
use crate::client::namespace::{child_path, shown};
use crate::context::attr_of;
use crate::tree::mismatch::Aspect;
use crate::tree::naming::{OWNER_ALL, reopen_directory};
use crate::tree::preserve::{Change, Metadata, exposure, initial};
use crate::tree::transfer::is_unanswered;
use crate::tree::{into_itself, path_of};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::limits::LIST_OPS_MAX;
use quarry_common::wire::meta::{Attr, FileKind, NewMode, Op, View};

impl Context {
    /// The mode of a directory while it is filled.
    fn open_mode(&self, attr: &Attr) -> NewMode {
        let (bits, _) = initial(&self.metadata(attr, Vec::new()), None, self.options());
        let NewMode { bits, umask } = self.new_mode(bits);
        NewMode {
            bits: bits | OWNER_ALL,
            umask: umask & 0o077,
        }
    }

    /// Creates the top of a copy, or opens the existing directory, following a symbolic link.
    pub(super) async fn top(&mut self, from: &[u8], attr: &Attr, to: &[u8]) -> Result<Made> {
        if self.source.view() == View::Live {
            let nearest = match self.client.stat(to).await {
                Err(error) if error.code == Code::NotFound => {
                    self.client.resolve_parent(to).await?.parent
                }
                found => found?,
            };
            let is_directory = nearest.kind == FileKind::Directory;
            if is_directory && self.client.is_within(nearest.inode, attr.inode).await? {
                return Err(into_itself(shown(to)).context(shown(from)));
            }
        }
        let (made, is_new) = match self.make_top(attr, to).await {
            Err(error) if error.code == Code::Exists => (self.client.stat(to).await?, false),
            made => (made?, true),
        };
        let made = self.take(from, attr, to, (made, is_new)).await;
        made.map_err(|error| error.context(shown(from)))
    }

    async fn make_top(&mut self, attr: &Attr, to: &[u8]) -> Result<Attr> {
        let mode = self.open_mode(attr);
        if self.keeps_shards {
            match self
                .client
                .mkdir_in_shard(to, mode, attr.inode.shard())
                .await
            {
                // A cluster at feature level 1 has one shard.
                Err(error) if error.code == Code::NotSupported => self.keeps_shards = false,
                made => return made,
            }
        }
        self.client.mkdir(to, mode).await
    }

    /// Prepares the new or existing directory `there` to be filled.
    async fn take(
        &self,
        from: &[u8],
        attr: &Attr,
        to: &[u8],
        (there, is_new): (Attr, bool),
    ) -> Result<Made> {
        if there.kind != FileKind::Directory {
            let text = format!(
                "{}: exists and is not a directory: remove it first",
                shown(to)
            );
            return Err(Error::new(Code::NotDirectory, text));
        }
        if self.is_itself(attr, there.inode) {
            return Err(into_itself(shown(to)));
        }
        let (wanted, options) = self.wanted(from, attr).await?;
        let opened = async {
            let mut change = Change::read(&self.client, there.clone(), wanted, options).await?;
            if self.keep != Keep::All && !is_new && !self.transfer.is_resumed {
                return self.merge(change, to).await;
            }
            self.apply_umask(&mut change, self.open_mode(attr).bits);
            let settler = &self.transfer.settler;
            settler.open(&self.client, &mut change, is_new).await?;
            Ok(change)
        };
        let change = Box::pin(opened)
            .await
            .map_err(|error| error.context(shown(to)))?;
        if is_new {
            self.transfer.copied(path_of(from), path_of(to));
        }
        Ok(Made {
            from: from.to_vec(),
            to: to.to_vec(),
            attr: attr.clone(),
            copy: there,
            is_new,
            change,
        })
    }

    /// Opens an existing directory for a plain copy. It keeps its permissions, as with cp(1).
    async fn merge(&self, mut change: Change, to: &[u8]) -> Result<Change> {
        let exposed = exposure(&change.wanted, &change.present);
        self.transfer.warn(path_of(to), Vec::from_iter(exposed));
        // A read-only destination of a writable source is not the result of an earlier copy.
        let is_read_only = change.wanted.mode & OWNER_ALL != OWNER_ALL;
        change.wanted = Metadata {
            mtime: None,
            ..change.present.clone()
        };
        if is_read_only && reopen_directory(&self.client, &change.copy).await? {
            change.present.mode |= OWNER_ALL;
        }
        Ok(change)
    }

    /// Lists some entries of a directory, and makes those that are directories.
    pub(super) async fn list(&self, listing: &mut Listing, top: InodeId) -> Listed {
        let mut listed = Listed::default();
        let mut below = Vec::new();
        while listed.entries.len() + below.len() < LIST_OPS_MAX {
            let (entry, content) = match listing.dir.next_detailed().await {
                Ok(Some(entry)) => entry,
                Ok(None) => break,
                Err(error) => {
                    listed.failed.push((listing.from.clone(), error));
                    break;
                }
            };
            let from = child_path(&listing.from, &entry.name);
            let to = child_path(&listing.to, &entry.name);
            let attr = match entry.attr {
                Some(attr) => Ok(attr),
                None => self.source.lookup(listing.dir.inode(), &entry.name).await,
            };
            let follows = self.transfer.copy_rules.follow_links;
            let attr = match attr {
                Ok(link) if follows && link.kind == FileKind::Symlink => {
                    self.follow(&from, &to, top).await
                }
                attr => attr,
            };
            match attr {
                Ok(attr) if listing.ancestors.contains(&attr.inode) => {
                    let text = "leads to a directory that contains it: cannot copy a cycle of symbolic links";
                    let error = Error::new(Code::TooManySymlinks, text);
                    listed.failed.push((from, error));
                }
                Ok(attr) if self.is_itself(&attr, top) => {
                    listed.failed.push((from, into_itself(shown(&to))));
                }
                Ok(attr) => {
                    let entry = Entry {
                        from,
                        to,
                        attr,
                        parent: listing.into,
                        name: entry.name,
                        may_be_there: !listing.is_new,
                        target: match content {
                            Some(Content::Target(target)) => Some(target),
                            _ => None,
                        },
                    };
                    if entry.attr.kind == FileKind::Directory {
                        below.push(entry);
                        continue;
                    }
                    match self.admit(&entry).await {
                        Ok(true) => listed.entries.push(entry),
                        Ok(false) => {}
                        Err(error) if is_unanswered(error.code) => {
                            listed.failed.push((listing.from.clone(), error));
                            break;
                        }
                        Err(error) => listed.failed.push((entry.from, error)),
                    }
                }
                Err(error) => listed.failed.push((from, error)),
            }
        }
        listed.has_more = listed.entries.len() + below.len() == LIST_OPS_MAX;
        let mkdir = |entry: &Entry| {
            let parent = entry.parent;
            let name = entry.name.clone();
            let mode = self.open_mode(&entry.attr);
            let shard = entry.attr.inode.shard();
            if self.keeps_shards {
                Op::MkdirInShard {
                    parent,
                    name,
                    mode,
                    shard,
                }
            } else {
                Op::Mkdir { parent, name, mode }
            }
        };
        let made = self.each(below.iter().map(mkdir).collect()).await;
        for (entry, made) in below.into_iter().zip(made) {
            let failed = listed.failed.last();
            if let Some((_, unanswered)) = failed.filter(|(_, error)| is_unanswered(error.code)) {
                let unanswered = unanswered.clone();
                listed.failed.push((entry.from, unanswered));
                continue;
            }
            let there = match made.and_then(attr_of) {
                Err(error) if error.code == Code::Exists => {
                    let there = self.client.lookup(entry.parent, &entry.name).await;
                    there.map(|there| (there, false))
                }
                made => made.map(|made| (made, true)),
            };
            let made = match there {
                Ok(there) => self.take(&entry.from, &entry.attr, &entry.to, there).await,
                Err(error) => Err(error.context(shown(&entry.to))),
            };
            match made {
                Ok(made) => listed.directories.push(made),
                Err(error) => listed.failed.push((entry.from, error)),
            }
        }
        listed
    }

    /// Returns the attributes of the target of the symbolic link `from`.
    async fn follow(&self, from: &[u8], to: &[u8], top: InodeId) -> Result<Attr> {
        let attr = self.source.stat(from).await?;
        let is_live_directory =
            attr.kind == FileKind::Directory && self.source.view() == View::Live;
        if is_live_directory && self.client.is_within(attr.inode, top).await? {
            return Err(into_itself(shown(to)));
        }
        Ok(attr)
    }

    /// Sets the final attributes of directories that have been filled.
    pub(super) async fn keep_all(&self, made: &[Made]) -> Vec<Result<()>> {
        let changes = made.iter().map(|made| made.change.clone()).collect();
        let settled = self
            .transfer
            .settler
            .settle_all(&self.client, changes)
            .await;
        let reported = made.iter().zip(settled).map(|(made, settled)| {
            let settled = settled?;
            if let Some(error) = settled.denied {
                return Err(error);
            }
            let (acls, others) = settled
                .mismatches
                .into_iter()
                .partition(|one| one.refused && one.aspect == Aspect::Acl);
            self.transfer.warn(path_of(&made.from), others);
            self.transfer.report_mismatches(path_of(&made.to), acls)
        });
        reported.collect()
    }
}
