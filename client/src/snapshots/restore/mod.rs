//! Restores from a snapshot. The client builds copies that share the snapshot's chunks under a temporary name, then
//! swaps them into place atomically.

mod losses;
mod reopened;
mod staying;

use crate::client::Client;
use crate::client::namespace::{child_path, if_found, shown};
use crate::meta::list_op;
use crate::tree::preserve::Metadata;
use crate::tree::{Transfer, restore_file, restore_tree};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::limits::{LIST_NAMES_MAX, MUTATION_LEN_MAX};
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::quota::Quota;
use quarry_common::wire::meta::settings::Purpose;
use quarry_common::wire::meta::{
    Attr, DirEntry, Expectation, FileKind, Op, Read, RenameMode, SetAttr, View,
};
use reopened::{Reopened, remove_own_tree};
use staying::{Narrowed, attached, private};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// The prefix of the copies' temporary names. A copy that an interruption leaves behind can be removed.
const ASIDE: &str = ".quarry-restore-";

/// The access bits that it takes to add an entry to a directory.
const WRITE_AND_SEARCH: u8 = 0o3;

/// A directory that stays in place, because a replacement would not have its settings.
struct Staying {
    /// The directory's path, for messages.
    path: Vec<u8>,
    /// The directory's attributes in the snapshot.
    was: Attr,
    /// The temporary copy of its old state.
    copy: InodeId,
    /// The live directory.
    dir: InodeId,
    /// The metadata that it gets if it has become more private.
    private: Option<Metadata>,
}

/// The replacement, creation or removal of one live entry.
struct Swap {
    /// The directory with the copy, and its name there.
    copy: (InodeId, Vec<u8>),
    place: (InodeId, Vec<u8>),
    /// Whether there is a copy.
    comes: bool,
    /// The kind of the current entry, and whether it has snapshots in or below it, which prevent its removal.
    there: Option<(FileKind, bool)>,
    /// The precondition on the live entry. With `None`, any entry is replaced.
    expected: Option<Expectation>,
    /// Directories that may move to another parent, which requires write permission for them.
    moved: Vec<Attr>,
}

impl Swap {
    /// Deletes the live entry under its own name, so that it can be undeleted, and moves the copy in. A tree that
    /// cannot be deleted moves to the copy's temporary name instead.
    fn ops(&self, removes_trees: bool) -> Vec<Op> {
        let (parent, name) = self.place.clone();
        let rename = |from: &(InodeId, Vec<u8>), to: &(InodeId, Vec<u8>), mode| Op::Rename {
            from: from.0,
            from_name: from.1.clone(),
            to: to.0,
            to_name: to.1.clone(),
            mode,
        };
        let away = match self.there {
            None => None,
            Some((FileKind::Directory, has_snapshots)) if has_snapshots || !removes_trees => {
                return vec![if self.comes {
                    rename(&self.copy, &self.place, RenameMode::Exchange)
                } else {
                    rename(&self.place, &self.copy, RenameMode::NoReplace)
                }];
            }
            Some((FileKind::Directory, _)) => Some(Op::RemoveTree {
                parent,
                name,
                snapshots: false,
            }),
            Some(_) => Some(Op::Unlink { parent, name }),
        };
        let comes = self
            .comes
            .then(|| rename(&self.copy, &self.place, RenameMode::NoReplace));
        away.into_iter().chain(comes).collect()
    }
}

/// Where the directories that [`Client::restore`] replaced went, if they were not deleted under their own names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Replaced {
    /// The replaced directories remain under this path, because one of them has snapshots.
    Kept(Vec<u8>),
    /// The replaced directories were deleted under this path, because the caller may not remove a whole tree in one
    /// operation, or one of them spans shards below feature level 4. Undelete this path to recover them.
    Removed(Vec<u8>),
}

/// Whether an entry is unmodified since the snapshot, so that it keeps its inode and its open handles. A file with hard
/// links never is: its other names may be restored as copies, and then all must be.
fn is_unchanged(then: &DirEntry, there: &DirEntry) -> bool {
    let (Some(was), Some(is)) = (&then.attr, &there.attr) else {
        return false;
    };
    let is_same = (was.inode, was.modified_at) == (is.inode, is.modified_at);
    is_same && is.kind != FileKind::Directory && is.links == 1
}

/// The changes to a directory that stays, and to its subdirectories that stay.
#[derive(Default)]
struct Plan {
    swaps: Vec<Swap>,
    staying: Vec<Staying>,
    /// The unneeded copies of unchanged entries, each as a directory and a name.
    spare: Vec<(InodeId, Vec<u8>)>,
}

/// The limit on swaps per mutation. Each takes at most two operations.
const AT_ONCE: usize = LIST_NAMES_MAX / 2;

/// The limit on their estimated size in a request. A swap contains its name four times.
const AT_ONCE_LEN: usize = MUTATION_LEN_MAX / 5 * 4;

/// Returns how many of `swaps` fit in the next mutation, up to `most`.
fn next(swaps: &[Swap], most: usize) -> usize {
    let mut len = 0;
    let fits = |swap: &&Swap| {
        len += 4 * (swap.place.1.len().max(swap.copy.1.len()) + 24);
        len <= AT_ONCE_LEN
    };
    swaps.iter().take(most).take_while(fits).count()
}

/// Adds context to the error of a restore that has changed nothing.
fn undone(error: Error, to: &[u8]) -> Error {
    match error.code {
        Code::Changed => error.context(format!(
            "{}: nothing was changed, run the restore again",
            shown(to)
        )),
        _ => error.context(shown(to)),
    }
}

/// Returns a path without its last component.
fn above(path: &[u8]) -> &[u8] {
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(slash) => &path[..=slash],
        None => b"/",
    }
}

fn aside(dir: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let name = format!("{ASIDE}{:08x}", rand::random::<u32>()).into_bytes();
    (child_path(dir, &name), name)
}

impl Client {
    /// Restores `path` from this client's snapshot view to `to` in the live file system.
    ///
    /// An existing file or tree at `to` is replaced atomically. Directories that have snapshots, schedules, a quota, a
    /// policy, S3 settings, a cursor or a grant keep these: they stay in place with their ancestors, and get their old contents and
    /// attributes. That is also atomic, unless more than 5,000 of their direct entries are added, removed or changed;
    /// every subdirectory counts as changed. The limit is lower with long names, many snapshots or deeply nested
    /// directories.
    ///
    /// A directory that is created anew gets the settings of its source, or a warning if the caller may not set them.
    /// Its schedules are paused unless `to` is `path`.
    ///
    /// Returns the location of the replaced directories if they cannot be undeleted under their own names.
    ///
    /// # Errors
    /// `NotFound` if `path` is not in the snapshot. If any entry cannot be copied, nothing is changed. `Io` after a
    /// complete restore of files whose data is known to be lost.
    pub async fn restore(
        &self,
        path: &[u8],
        to: &[u8],
        transfer: &Arc<Transfer>,
    ) -> Result<Option<Replaced>> {
        self.restore_with(path, to, true, transfer).await
    }

    /// Like [`Client::restore`]. Without `reopens`, a directory that has become more private stays so.
    #[doc(hidden)]
    #[inline(never)]
    pub fn restore_with<'a>(
        &'a self,
        path: &'a [u8],
        to: &'a [u8],
        reopens: bool,
        transfer: &'a Arc<Transfer>,
    ) -> BoxFuture<'a, Result<Option<Replaced>>> {
        Box::pin(async move {
            let attr = self.lstat(path).await?;
            let present = self.live();
            let there = if_found(present.lstat(to).await)?;
            if let Some(there) = &there {
                Box::pin(self.check_no_loss(&attr, to, there, transfer)).await?;
            }
            if attr.kind == FileKind::Directory
                && let Some(there) = &there
                && there.kind == FileKind::Directory
            {
                let mut settled = Box::pin(attached(&present, there)).await?;
                let private = if reopens {
                    HashMap::new()
                } else {
                    Box::pin(private(self, &attr, there)).await?
                };
                let more = present
                    .with_ancestors(there.inode, private.keys().copied().collect())
                    .await?;
                for dir in more {
                    settled.entry(dir).or_default();
                }
                if !settled.is_empty() {
                    let replaced = self
                        .restore_contents((path, attr), (to, there), &settled, private, transfer)
                        .await?;
                    return losses::check_restored(transfer).map(|()| replaced);
                }
            }
            let place = present.resolve_parent(to).await?;
            let (aside, aside_name) = aside(above(to));
            let parent = place.parent.inode;
            let swap = Swap {
                copy: (parent, aside_name),
                place: (parent, place.name.clone()),
                comes: true,
                there: there.map(|there| (there.kind, false)),
                expected: None,
                moved: Vec::new(),
            };
            let mut reopened = Reopened::default();
            let restored = async {
                reopened.open(&present, &place.parent).await?;
                self.copy_aside((path, to), attr, &aside, transfer).await?;
                let are_aside = present.swap_all(to, &aside, &[swap]).await?;
                present.remove_replaced(aside.clone(), are_aside).await
            };
            let restored = Box::pin(restored).await;
            let closed = reopened.close(&present).await;
            let replaced = restored?;
            closed?;
            losses::check_restored(transfer).map(|()| replaced)
        })
    }

    async fn copy_aside(
        &self,
        (path, to): (&[u8], &[u8]),
        attr: Attr,
        aside: &[u8],
        transfer: &Arc<Transfer>,
    ) -> Result<()> {
        let purpose = if path == to { Purpose::RestoreInPlace } else { Purpose::RestoreElsewhere };
        if attr.kind != FileKind::Directory {
            return restore_file(self, path, attr, aside, purpose, transfer).await;
        }
        let copied = restore_tree(self, path, attr, aside, purpose, transfer).await;
        let failed = match &copied {
            Ok(report) => report.failed.len() + report.skipped.len(),
            Err(_) => 0,
        };
        if failed == 0 {
            return copied.map(drop);
        }
        remove_own_tree(&self.live(), aside).await?;
        let text = format!(
            "{}: {failed} of its entries could not be copied, so nothing was changed",
            shown(path)
        );
        Err(Error::new(Code::Io, text))
    }

    /// Removes the temporary tree `aside` if it exists and has no snapshots. `are_aside` is set if it holds replaced
    /// directories.
    async fn remove_replaced(&self, aside: Vec<u8>, are_aside: bool) -> Result<Option<Replaced>> {
        match remove_own_tree(self, &aside).await {
            Ok(()) => Ok(are_aside.then_some(Replaced::Removed(aside))),
            Err(error) if error.code == Code::NotFound => Ok(None),
            Err(error) if error.code == Code::NotEmpty => Ok(Some(Replaced::Kept(aside))),
            Err(error) => Err(error),
        }
    }

    /// Whether the copy for the directory `there` is made in its parent. Inside, it would count against the directory's
    /// quota together with the current contents.
    async fn copies_beside(&self, to: &[u8], there: &Attr) -> Result<bool> {
        let own = self
            .settings_of(vec![there.inode])
            .await?
            .remove(&there.inode);
        if own.unwrap_or_default().quota == Quota::NONE
            || there.inode == InodeId::ROOT
            || self.stat(above(to)).await?.inode != there.parent
        {
            return Ok(false);
        }
        let may_add = Read::Open {
            view: View::Live,
            inode: there.parent,
            want: WRITE_AND_SEARCH,
        };
        match self.read(may_add).await {
            Err(error) if error.code == Code::AccessDenied => Ok(false),
            checked => checked.map(|_| true),
        }
    }

    /// Restores the contents and attributes of a directory that stays, and of its subdirectories that stay.
    async fn restore_contents(
        &self,
        (path, attr): (&[u8], Attr),
        (to, there): (&[u8], &Attr),
        settled: &HashMap<InodeId, bool>,
        mut private: HashMap<InodeId, Metadata>,
        transfer: &Arc<Transfer>,
    ) -> Result<Option<Replaced>> {
        let present = self.live();
        let (holder, (aside, aside_name)) = if Box::pin(present.copies_beside(to, there)).await? {
            (there.parent, aside(above(to)))
        } else {
            (there.inode, aside(to))
        };
        let mut reopened = Reopened::default();
        let mut narrowed = Narrowed::default();
        let swapped = async {
            reopened.open(&present, there).await?;
            self.copy_aside((path, to), attr.clone(), &aside, transfer)
                .await?;
            let top = Staying {
                path: to.to_vec(),
                was: attr,
                copy: present.lookup(holder, &aside_name).await?.inode,
                dir: there.inode,
                private: None,
            };
            let planned = async {
                let mut plan = self
                    .plan(&present, top, &aside_name, settled, &mut reopened)
                    .await?;
                for staying in &mut plan.staying {
                    staying.private = private.remove(&staying.dir);
                    Box::pin(staying.narrow(self, &mut narrowed, transfer)).await?;
                }
                Ok(plan)
            };
            let plan = match planned.await {
                Ok(plan) => plan,
                Err(error) => {
                    remove_own_tree(&present, &aside).await?;
                    return Err(undone(error, to));
                }
            };
            let are_aside = present.swap_all(to, &aside, &plan.swaps).await?;
            Ok((plan, are_aside))
        };
        let (Plan { staying, spare, .. }, are_aside) = match Box::pin(swapped).await {
            Ok(swapped) => swapped,
            Err(error) => {
                // The copy remains after a partial restore, whose directories must stay narrow.
                let copy = present.lookup(holder, &aside_name).await;
                if copy.is_err_and(|error| error.code == Code::NotFound) {
                    // The first error is the one that matters.
                    let _ = Box::pin(narrowed.undo(&present, transfer)).await;
                    let _ = reopened.close(&present).await;
                }
                return Err(error);
            }
        };
        let replaced = present.remove_replaced(aside, are_aside).await;
        // Last, because the removal changes the directories and needs the permissions that they have now.
        for staying in staying {
            Box::pin(staying.finish(self, transfer)).await?;
        }
        if let Ok(Some(Replaced::Kept(_))) = &replaced {
            present.unlink_spare(spare).await?;
        }
        replaced
    }

    /// Moves the copies into place, in one mutation if they are few. A failure that changed nothing removes `aside`.
    /// Returns whether replaced directories were moved to `aside` for removal.
    async fn swap_all(&self, to: &[u8], aside: &[u8], swaps: &[Swap]) -> Result<bool> {
        let mut reopened = Reopened::default();
        let swapped = self.swap_with(to, aside, swaps, &mut reopened).await;
        let closed = reopened.close(self).await;
        swapped.and_then(|are_aside| closed.map(|()| are_aside))
    }

    async fn swap_with(
        &self,
        to: &[u8],
        aside: &[u8],
        swaps: &[Swap],
        reopened: &mut Reopened,
    ) -> Result<bool> {
        let mut done = 0;
        let mut removes_trees = true;
        let mut most = AT_ONCE;
        while done < swaps.len() {
            let some = &swaps[done..done + next(&swaps[done..], most)];
            let list = Op::List {
                expectations: some
                    .iter()
                    .filter_map(|swap| swap.expected.clone())
                    .collect(),
                ops: some
                    .iter()
                    .flat_map(|swap| swap.ops(removes_trees))
                    .collect(),
            };
            let error = match self.mutate(list).await {
                Ok(_) => {
                    done += some.len();
                    continue;
                }
                Err(error) => error,
            };
            // The entries have very many names or snapshots, or are very deep.
            if error.code == Code::TooBig && some.len() > 1 {
                most = some.len() / 2;
                continue;
            }
            // Only a superuser removes a whole tree or moves a read-only directory. No user can remove a tree that
            // spans shards in one step.
            let may_not = matches!(
                error.code,
                Code::NotPermitted | Code::AccessDenied | Code::NotSupported
            );
            if may_not && std::mem::take(&mut removes_trees) {
                for attr in swaps[done..].iter().flat_map(|swap| &swap.moved) {
                    reopened.open(self, attr).await?;
                }
                continue;
            }
            if done == 0 && error.code != Code::UnknownOutcome {
                remove_own_tree(self, aside).await?;
                return Err(undone(error, to));
            }
            // The temporary tree may hold replaced entries by now.
            let text = format!(
                "{}: may be partly restored. {} holds the entries that were not restored and may hold replaced ones: \
                 move out any that you need, remove it, and run the restore again",
                shown(to),
                shown(aside)
            );
            return Err(error.context(text));
        }
        let is_tree = |swap: &Swap| matches!(swap.there, Some((FileKind::Directory, false)));
        Ok(!removes_trees && swaps.iter().any(is_tree))
    }

    /// Plans the swaps between a directory and its copy, and likewise for its subdirectories that stay.
    async fn plan(
        &self,
        present: &Client,
        top: Staying,
        aside_name: &[u8],
        settled: &HashMap<InodeId, bool>,
        reopened: &mut Reopened,
    ) -> Result<Plan> {
        let is_in_place = top.was.inode == top.dir;
        let mut plan = Plan::default();
        let mut waiting = vec![top];
        while let Some(Staying {
            path,
            was,
            copy,
            dir,
            private,
        }) = waiting.pop()
        {
            let open = SetAttr {
                mode: Some(0o700),
                ..SetAttr::default()
            };
            // The owner must be able to move entries out of the copy, even if its old mode forbids that.
            present.set_attr_inode(copy, open).await?;
            let current = present.stat_inode(dir).await?;
            reopened.open(present, &current).await?;
            let mut is = present.entries(dir).await?;
            let mut then = self.entries(was.inode).await?;
            if plan.staying.is_empty() {
                is.remove(aside_name);
            }
            let mut swap = |name: Vec<u8>, copied: Option<DirEntry>, there: Option<DirEntry>| {
                let both = copied.iter().chain(&there);
                let directories = both.filter(|entry| entry.kind == FileKind::Directory);
                plan.swaps.push(Swap {
                    moved: directories.filter_map(|entry| entry.attr.clone()).collect(),
                    expected: Some(Expectation::Dentry {
                        parent: dir,
                        name: name.clone(),
                        inode: there.as_ref().map(|there| there.inode),
                    }),
                    copy: (copy, name.clone()),
                    place: (dir, name),
                    comes: copied.is_some(),
                    there: there
                        .map(|there| (there.kind, settled.get(&there.inode) == Some(&true))),
                });
            };
            for (name, copied) in present.entries(copy).await? {
                match (is.remove(&name), then.remove(&name)) {
                    (Some(there), Some(then)) if is_unchanged(&then, &there) => {
                        plan.spare.push((copy, name));
                    }
                    (
                        Some(there),
                        Some(DirEntry {
                            attr: Some(was), ..
                        }),
                    ) if settled.contains_key(&there.inode)
                        && copied.kind == FileKind::Directory
                        && !(is_in_place && present.has_moved(was.inode, there.inode).await?) =>
                    {
                        waiting.push(Staying {
                            path: child_path(&path, &name),
                            was,
                            copy: copied.inode,
                            dir: there.inode,
                            private: None,
                        });
                    }
                    (there, _) => swap(name, Some(copied), there),
                }
            }
            for (name, there) in is {
                swap(name, None, Some(there));
            }
            plan.staying.push(Staying {
                path,
                was,
                copy,
                dir,
                private,
            });
        }
        // If several steps are needed, removals first free the quota for the rest.
        plan.swaps.sort_by_key(|swap| swap.comes);
        Ok(plan)
    }

    /// Whether the directory `was` of a snapshot still exists, although `there` has taken its place. Its contents must not
    /// come under the grants and settings of `there`.
    pub(crate) async fn has_moved(&self, was: InodeId, there: InodeId) -> Result<bool> {
        if was == there {
            return Ok(false);
        }
        let paths = Box::pin(self.paths(InodeId::ROOT, &[was])).await?;
        Ok(paths.iter().all(Result::is_ok))
    }

    async fn unlink_spare(&self, names: Vec<(InodeId, Vec<u8>)>) -> Result<()> {
        for some in names.chunks(AT_ONCE) {
            let unlink = |(parent, name): &(InodeId, Vec<u8>)| Op::Unlink {
                parent: *parent,
                name: name.clone(),
            };
            let list = list_op(some.iter().map(unlink).collect());
            self.mutate(list).await?;
        }
        Ok(())
    }

    async fn entries(&self, dir: InodeId) -> Result<BTreeMap<Vec<u8>, DirEntry>> {
        let mut names = BTreeMap::new();
        let mut entries = self.list(dir, true);
        while let Some(entry) = entries.next().await? {
            names.insert(entry.name.clone(), entry);
        }
        Ok(names)
    }
}
