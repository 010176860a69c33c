//! Takes the steps of a plan in a cluster.

use super::{Metadata, Options, Plan, Refused, Stage, Step, initial, plan};
use crate::client::Client;
use crate::context::attr_of;
use crate::tree::mismatch::{Aspect, Mismatch};
use crate::tree::naming::{OWNER_ALL, reopen_directory};
use crate::tree::transfer::is_unanswered;
use crate::tree::xattrs::{Xattrs, is_acl, is_privileged};
use quarry_common::error::{Code, Error, Kind, Result};
use quarry_common::ids::{Gid, InodeId, Uid};
use quarry_common::sync::lock;
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::{Attr, Op, OpReply, SetAttr, SetTime, XattrMode};
use std::collections::{HashMap, HashSet};
use std::sync::Mutex;

/// A copy in a cluster, and the metadata that it should get.
#[derive(Clone, Debug)]
pub struct Change {
    pub(crate) copy: Attr,
    pub(crate) present: Metadata,
    pub(crate) wanted: Metadata,
    pub(crate) options: Options,
}

impl Change {
    /// Describes an entry other than a directory that has just been created with `xattrs`.
    ///
    /// # Errors
    /// Cluster errors.
    pub async fn created(
        client: &Client,
        (copy, mut xattrs): (Attr, Xattrs),
        wanted: Metadata,
        options: Options,
    ) -> Result<Change> {
        // An inherited ACL that stays may be the one that the source has.
        if copy.has_acl && wanted.has_acl() && !options.acls {
            xattrs.extend(Box::pin(client.xattrs_inode(&copy, is_acl)).await?);
        }
        let present = Metadata::new(&copy, xattrs);
        Ok(Change {
            copy,
            present,
            wanted,
            options,
        })
    }

    /// Describes any entry, and reads those of its extended attributes that matter.
    ///
    /// # Errors
    /// Cluster errors.
    pub fn read(
        client: &Client,
        copy: Attr,
        wanted: Metadata,
        options: Options,
    ) -> BoxFuture<'_, Result<Change>> {
        Box::pin(async move {
            let mut xattrs = Xattrs::new();
            if copy.has_xattrs && (copy.has_acl || options.prune || !wanted.xattrs.is_empty()) {
                let mut names = client.list_xattr_inode(copy.inode).await?;
                names.retain(|name| options.prune || is_acl(name) || wanted.xattr(name).is_some());
                for name in names {
                    match client.get_xattr_inode(copy.inode, &name).await {
                        Err(error) if error.code == Code::NoAttribute => {}
                        // Its owner can still replace or remove it.
                        Err(error) if error.code == Code::AccessDenied => {
                            xattrs.push((name, vec![0]))
                        }
                        value => xattrs.push((name, value?)),
                    }
                }
            }
            let present = Metadata::new(&copy, xattrs);
            Ok(Change {
                copy,
                present,
                wanted,
                options,
            })
        })
    }

    /// Records steps that have succeeded, and the attributes that the metaserver returned.
    fn apply(&mut self, steps: &[Step], copy: Option<Attr>) {
        for step in steps {
            self.present.apply(step);
        }
        match copy {
            Some(copy) => self.copy = copy,
            None => self.copy.mode = self.present.mode,
        }
        self.copy.has_xattrs |= !self.present.xattrs.is_empty();
        self.copy.has_acl = self.present.xattrs.iter().any(|(name, _)| is_acl(name));
    }
}

/// A copy that has all the metadata that it can get.
#[derive(Debug)]
pub struct Settled {
    /// The copy's attributes.
    pub attr: Attr,
    /// How it differs from its source.
    pub mismatches: Vec<Mismatch>,
    /// The error for a change that its owner could have made.
    pub denied: Option<Error>,
}

/// The owner of a copy, and its new owner and group.
type Chown = (Uid, Option<Uid>, Option<Gid>);

/// Sets the metadata of the copies of one user, and remembers what saves requests.
#[derive(Default)]
pub struct Settler {
    /// The group that entries get in each new, unfinished directory without a default ACL.
    groups: Mutex<HashMap<InodeId, Gid>>,
    /// Changes of owner that were refused. They are not requested again for every file.
    refused: Mutex<HashSet<Chown>>,
    /// Whether a refused `security.` or `trusted.` attribute, or a refused owner, is only a warning.
    is_restore: bool,
}

impl Settler {
    /// Creates a settler that reports metadata that needs an admin as a warning instead of a refusal.
    pub fn for_restore() -> Settler {
        Settler {
            is_restore: true,
            ..Settler::default()
        }
    }

    /// Returns the mode and the extended attributes with which to create a copy in the directory `parent`.
    pub fn initial(&self, parent: InodeId, wanted: &Metadata, options: Options) -> (u16, Xattrs) {
        let group = lock(&self.groups).get(&parent).copied();
        initial(wanted, group, options)
    }

    /// Prepares a directory to be filled: it loses the access that its source does not grant, and its owner may write
    /// it. Another user's directory stays as it is, which [`Settler::settle`] reports.
    ///
    /// # Errors
    /// Cluster errors.
    pub async fn open(&self, client: &Client, change: &mut Change, is_new: bool) -> Result<()> {
        let stage = if is_new { Stage::Created } else { Stage::Updating };
        self.run(client, change, stage).await?;
        if reopen_directory(client, &change.copy).await? {
            change.apply(&[Step::Mode(change.copy.mode | OWNER_ALL)], None);
        }
        if is_new && !change.copy.has_acl {
            lock(&self.groups).insert(change.copy.inode, change.copy.gid);
        }
        change.present.mtime = None;
        Ok(())
    }

    /// Forgets a directory that has been filled.
    pub(crate) fn close(&self, directory: InodeId) {
        lock(&self.groups).remove(&directory);
    }

    /// Gives a copy whose contents are complete its metadata.
    ///
    /// # Errors
    /// Cluster errors. A change that is refused is a [`Mismatch`].
    pub async fn settle(&self, client: &Client, mut change: Change) -> Result<Settled> {
        self.close(change.copy.inode);
        self.run(client, &mut change, Stage::Complete).await
    }

    /// Settles several copies. Those that need one operation share requests. After a request without a reply, no
    /// further one is sent.
    pub(crate) async fn settle_all(
        &self,
        client: &Client,
        changes: Vec<Change>,
    ) -> Vec<Result<Settled>> {
        let submit = |change: Change| {
            self.close(change.copy.inode);
            let steps = self
                .plan(&change, Stage::Complete, &mut Refused::default())
                .steps;
            let is_one = !steps.is_empty() && steps.iter().all(is_attribute);
            let reply = is_one.then(|| client.mutate_grouped(operation(change.copy.inode, &steps)));
            (change, steps, reply)
        };
        let submitted: Vec<_> = changes.into_iter().map(submit).collect();
        let mut all = Vec::with_capacity(submitted.len());
        let mut unanswered = None;
        for (mut change, steps, reply) in submitted {
            let mut is_done = steps.is_empty();
            if let Some(reply) = reply {
                match reply.await.and_then(attr_of) {
                    Ok(copy) => {
                        change.apply(&steps, Some(copy));
                        is_done = true;
                    }
                    Err(error) if is_unanswered(error.code) => unanswered = Some(error),
                    // The second attempt finds out which part was refused.
                    Err(_) => {}
                }
            }
            let settled = match &unanswered {
                Some(error) if !is_done => Err(error.clone()),
                _ => self.settle(client, change).await,
            };
            if let Err(error) = &settled
                && is_unanswered(error.code)
            {
                unanswered = Some(error.clone());
            }
            all.push(settled);
        }
        all
    }

    /// Plans without the changes of owner that are known to be refused.
    fn plan(&self, change: &Change, stage: Stage, refused: &mut Refused) -> Plan {
        let is_refused = |step: &&Step| match step {
            Step::Owner(uid, gid) => {
                lock(&self.refused).contains(&(change.present.uid, *uid, *gid))
            }
            _ => false,
        };
        loop {
            let plan = plan(
                &change.wanted,
                &change.present,
                change.options,
                stage,
                refused,
            );
            match plan.steps.iter().find(is_refused) {
                Some(step) => refused.add(step),
                None => return plan,
            }
        }
    }

    #[inline(never)]
    fn run<'a>(
        &'a self,
        client: &'a Client,
        change: &'a mut Change,
        stage: Stage,
    ) -> BoxFuture<'a, Result<Settled>> {
        Box::pin(async move {
            let mut refused = Refused::default();
            let mut mismatches = Vec::new();
            let mut denied = None;
            let warnings = loop {
                let plan = self.plan(change, stage, &mut refused);
                let Some((step, error)) = take(client, change, &plan.steps).await? else {
                    break plan.warnings;
                };
                refused.add(step);
                match step {
                    Step::Owner(uid, gid) => {
                        _ = lock(&self.refused).insert((change.present.uid, *uid, *gid))
                    }
                    Step::Xattr(name, value) => {
                        let mut mismatch = Mismatch::unchanged(name, value.is_some(), &error.text);
                        if is_privileged(name) {
                            mismatch.refused = !self.is_restore;
                        } else if is_denial(&error) {
                            denied = Some(error);
                        }
                        mismatches.push(mismatch);
                    }
                    Step::Mode(_) | Step::Time(_) => {
                        let text = "keeps its mode and time, because it belongs to another user";
                        mismatches.push(Mismatch::new(Aspect::Mode, text));
                        denied = Some(error);
                    }
                }
            };
            let Change {
                copy,
                present,
                wanted,
                options,
            } = &*change;
            if options.user && present.uid != wanted.uid
                || options.group && present.gid != wanted.gid
            {
                let cause = if self.is_restore {
                    "only an admin can restore ownership"
                } else {
                    "only an admin can set another user, or a group that is not one's own"
                };
                let owner = Mismatch::owner(
                    (present.uid.0, present.gid.0),
                    (wanted.uid.0, wanted.gid.0),
                    cause,
                );
                mismatches.insert(
                    0,
                    Mismatch {
                        refused: options.user && !self.is_restore,
                        ..owner
                    },
                );
            }
            mismatches.extend(warnings);
            // The metaserver drops set-group-ID for a user outside the group.
            if copy.mode != present.mode {
                mismatches.push(Mismatch::set_ids(copy.mode.into(), wanted.mode.into()));
            }
            Ok(Settled {
                attr: copy.clone(),
                mismatches,
                denied,
            })
        })
    }
}

fn is_denial(error: &Error) -> bool {
    matches!(error.code, Code::NotPermitted | Code::AccessDenied)
}

/// Takes steps until one is refused, and returns that one.
async fn take<'a>(
    client: &Client,
    change: &mut Change,
    steps: &'a [Step],
) -> Result<Option<(&'a Step, Error)>> {
    for some in runs(steps) {
        let error = match client
            .mutate_grouped(operation(change.copy.inode, some))
            .await
        {
            Ok(OpReply::Attr(copy)) => {
                change.apply(some, Some(copy));
                continue;
            }
            Err(error) if error.code != Code::NoAttribute => error,
            _ => {
                change.apply(some, None);
                continue;
            }
        };
        let is_rejected = matches!(error.kind(), Kind::Posix(_)) && error.code != Code::Stale;
        let owner = some.iter().find(|step| matches!(step, Step::Owner(..)));
        return if is_denial(&error) || is_rejected && !is_attribute(&some[0]) {
            Ok(Some((owner.unwrap_or(&some[0]), error)))
        } else {
            Err(error)
        };
    }
    Ok(None)
}

fn is_attribute(step: &Step) -> bool {
    !matches!(step, Step::Xattr(..))
}

/// Splits steps into runs that one operation takes atomically.
fn runs(steps: &[Step]) -> std::slice::ChunkBy<'_, Step, fn(&Step, &Step) -> bool> {
    steps.chunk_by(|one, next| is_attribute(one) && is_attribute(next))
}

fn operation(inode: InodeId, run: &[Step]) -> Op {
    let mut set = SetAttr::default();
    for step in run.iter().cloned() {
        match step {
            Step::Mode(mode) => set.mode = Some(mode),
            Step::Owner(uid, gid) => (set.uid, set.gid) = (uid, gid),
            Step::Time(time) => set.mtime = Some(SetTime::To(time)),
            Step::Xattr(name, None) => return Op::RemoveXattr { inode, name },
            Step::Xattr(name, Some(value)) => {
                return Op::SetXattr {
                    inode,
                    name,
                    value,
                    mode: XattrMode::Set,
                };
            }
        }
    }
    Op::SetAttr { inode, set }
}

/// The operations for `steps`, for a caller that treats every refusal as an error.
pub(crate) fn operations(inode: InodeId, steps: &[Step]) -> Vec<Op> {
    runs(steps).map(|run| operation(inode, run)).collect()
}
