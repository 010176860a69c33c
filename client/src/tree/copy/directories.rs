//! Creates and lists the directories of a copy, and sets their attributes when they are complete.

use super::making::attributes;
use super::{Context, Entry, Keep, Listed, Listing, Made, owner_of};
use crate::client::namespace::dir::Content;
use crate::client::namespace::{child_path, shown};
use crate::context::attr_of;
use crate::tree::mismatch::Mismatch;
use crate::tree::naming::{OWNER_ALL, reopen_directory, set_owner, set_xattrs};
use crate::tree::transfer::is_silence;
use crate::tree::xattrs::without_lists;
use crate::tree::{into_itself, path_of};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::limits::LIST_OPS_MAX;
use quarry_common::wire::meta::{Attr, FileKind, NewMode, Op, OpReply, SetAttr, View};

impl Context {
    /// The mode of a directory while it is filled.
    fn open_mode(&self, attr: &Attr) -> NewMode {
        let NewMode { bits, umask } = self.mode(attr);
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
        let (lists, xattrs) = without_lists(self.xattrs(attr).await?);
        if is_new && self.keep == Keep::All {
            // Its entries would inherit them too.
            self.client.remove_inherited_acls(&there).await?;
        }
        let missing = OWNER_ALL & !attr.mode;
        let closed_mode = match self.keep {
            Keep::All => reopen_directory(&self.client, &there).await.map(|_| None)?,
            // A read-only destination of a writable source is not the result of an earlier copy.
            Keep::Permissions { .. } if missing == 0 => None,
            Keep::Permissions { .. } if is_new => Some(there.mode & !missing),
            Keep::Permissions { .. } => {
                let is_reopened = reopen_directory(&self.client, &there).await?;
                is_reopened.then_some(there.mode)
            }
        };
        let rejected = set_xattrs(&self.client, there.inode, xattrs).await;
        let rejected = rejected.map_err(|error| error.context(shown(to)))?;
        self.transfer.warn(path_of(from), rejected);
        if is_new {
            self.transfer.copied(path_of(from), path_of(to));
        }
        Ok(Made {
            from: from.to_vec(),
            to: to.to_vec(),
            attr: attr.clone(),
            copy: there,
            is_new,
            lists,
            closed_mode,
        })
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
                        Err(error) if is_silence(error.code) => {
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
            let (parent, name) = (entry.parent, entry.name.clone());
            let (mode, shard) = (self.open_mode(&entry.attr), entry.attr.inode.shard());
            match self.keeps_shards {
                true => Op::MkdirInShard {
                    parent,
                    name,
                    mode,
                    shard,
                },
                false => Op::Mkdir { parent, name, mode },
            }
        };
        let made = self.each(below.iter().map(mkdir).collect()).await;
        for (entry, made) in below.into_iter().zip(made) {
            let failed = listed.failed.last();
            if let Some((_, silence)) = failed.filter(|(_, error)| is_silence(error.code)) {
                let silence = silence.clone();
                listed.failed.push((entry.from, silence));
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

    /// Returns the attributes of what the symbolic link `from` leads to.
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
        let last_op = |made: &Made| match self.keep {
            Keep::All => Some(attributes(made.copy.inode, &made.attr, made.attr.mode)),
            Keep::Permissions { .. } => made.closed_mode.map(|mode| Op::SetAttr {
                inode: made.copy.inode,
                set: SetAttr {
                    mode: Some(mode),
                    ..SetAttr::default()
                },
            }),
        };
        let mut prepared = self.keep_owners(made).await.into_iter();
        let last_ops = made.iter().filter_map(last_op).collect();
        let mut set = self.each(last_ops).await.into_iter();
        let mut kept: Vec<Result<()>> = Vec::with_capacity(made.len());
        for made in made {
            let prepared = prepared.next().unwrap_or(Ok(Vec::new()));
            let set = last_op(made).and_then(|_| set.next()).transpose();
            kept.push(match (prepared, set) {
                (Ok(mismatches), Ok(_)) => self.keep_lists(made, mismatches).await,
                (Err(error), _) | (_, Err(error)) => Err(error),
            });
        }
        kept
    }

    /// Gives directories the owners of their sources, in one step if the caller may.
    async fn keep_owners(&self, made: &[Made]) -> Vec<Result<Vec<Mismatch>>> {
        let differs =
            |made: &&Made| self.keep == Keep::All && owner_of(&made.copy) != owner_of(&made.attr);
        let give = |made: &Made| Op::SetAttr {
            inode: made.copy.inode,
            set: SetAttr {
                uid: Some(made.attr.uid),
                gid: Some(made.attr.gid),
                ..SetAttr::default()
            },
        };
        let ops = made.iter().filter(differs).map(give).collect();
        let mut given = self.each(ops).await.into_iter();
        let mut all = Vec::with_capacity(made.len());
        for made in made {
            let given: Option<Result<OpReply>> = differs(&made).then(|| given.next()).flatten();
            all.push(match given {
                Some(Err(error)) if error.code == Code::NotPermitted => {
                    let set = set_owner(&self.client, made.copy.clone(), owner_of(&made.attr));
                    set.await.map(|(_, refused)| refused.into_iter().collect())
                }
                Some(Err(error)) => Err(error),
                Some(Ok(_)) | None => Ok(Vec::new()),
            });
        }
        all
    }

    /// Replaces a directory's ACLs by those of its source, and reports `mismatches`.
    async fn keep_lists(&self, made: &Made, mismatches: Vec<Mismatch>) -> Result<()> {
        self.transfer.warn(path_of(&made.from), mismatches);
        if self.keep == Keep::All && !made.is_new {
            self.client.remove_inherited_acls(&made.copy).await?;
        }
        let rejected = set_xattrs(&self.client, made.copy.inode, made.lists.clone()).await?;
        self.transfer.report_mismatches(path_of(&made.to), rejected)
    }
}
