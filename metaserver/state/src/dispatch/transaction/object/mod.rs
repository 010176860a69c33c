//! Puts and deletes objects, together with their conditions and the directories above them.
//!
//! Directories are created and removed in the command of the object. A put therefore never loses its directory to a
//! concurrent delete, and a failed put leaves no directory behind.

mod prune;
mod sharing;
#[cfg(test)]
mod tests;

use self::prune::Candidate;
use super::Run;
use crate::engine::sharding::recorder;
use crate::engine::txn::{Actor, Txn};
use crate::format::op_error::{OpError, OpResult};
use crate::format::step::Update;
use crate::format::text::quoted;
use crate::namespace::names::check_may_remove;
use crate::namespace::xattr_store;
use crate::read::object::{Location, locate, xattr_or_empty};
use quarry_common::ids::InodeId;
use quarry_common::limits::XATTR_LEN_MAX;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::object::{
    ACL_XATTR, IMPLICIT, MARKER, METADATA_XATTR, OBJECT_XATTR, ObjectAccess, ObjectOp, ObjectPath,
    ObjectPut, TAGS_XATTR, USUAL_UMASK, fingerprint, stamp,
};
use quarry_common::wire::meta::{
    Attr, Contents, Expected, FileKind, NewMode, Op, OpReply, Publish, SetAttr, XattrMode,
};
use quarry_common::{Code, Error};

/// Applies one change of an object.
pub fn change_object(txn: &mut Txn<'_>, actor: &Actor<'_>, op: &ObjectOp) -> OpResult<OpReply> {
    let mut run = Run::new(txn, actor);
    match op {
        ObjectOp::Put(put) => run.put_object(put).map(OpReply::Attr),
        ObjectOp::PutWithAccess(put, access) => {
            let attr = run.put_object(put)?;
            run.give_access(attr.inode, access).map(OpReply::Attr)
        }
        ObjectOp::Delete { path, expected } => {
            run.delete_object(path, *expected, USUAL_UMASK)?;
            Ok(OpReply::Nothing)
        }
        ObjectOp::DeleteWithUmask {
            path,
            expected,
            umask,
        } => {
            run.delete_object(path, *expected, *umask)?;
            Ok(OpReply::Nothing)
        }
    }
}

fn holds(expected: Expected, object: Option<&Attr>) -> bool {
    match expected {
        Expected::Absent => object.is_none(),
        Expected::Exists => object.is_some(),
        Expected::Unchanged(version) => object.is_some_and(|attr| version.matches(attr)),
        Expected::Inode(inode) => object.is_some_and(|attr| attr.inode == inode),
    }
}

fn attr_of(reply: OpReply) -> OpResult<Attr> {
    match reply {
        OpReply::Attr(attr) => Ok(attr),
        _ => Err(OpError::Broken(Error::bug("a new inode has no attributes"))),
    }
}

/// The refusal of a key because the entry at `names` has the wrong type.
fn conflict(names: &[&[u8]], kind: FileKind) -> OpError {
    let (code, what) = match kind {
        FileKind::File => (Code::NotDirectory, "a file and cannot also be a directory"),
        FileKind::Directory => (Code::IsDirectory, "a directory and cannot also be a file"),
        _ => (Code::Exists, "a symbolic link or a special file"),
    };
    let path = names.join(&b'/');
    let text = format!(
        "'{}' is {what}: remove it or use another key",
        quoted(&path)
    );
    OpError::refused(code, text)
}

impl Run<'_, '_> {
    /// Follows a key, and checks the condition on its object.
    fn locate_object(
        &mut self,
        path: &ObjectPath,
        expected: Option<Expected>,
    ) -> OpResult<Location> {
        let location = self.metered(|state, caller| locate(state, caller, path))?;
        if expected.is_some_and(|expected| !holds(expected, location.object())) {
            let text = format!("'{}': the precondition does not hold", quoted(&path.key));
            return Err(OpError::refused(Code::Changed, text));
        }
        if let (Some(Expected::Unchanged(_)), Some(object)) = (expected, location.object()) {
            recorder::record_contents(self.txn, object.inode);
        }
        Ok(location)
    }

    fn put_object(&mut self, put: &ObjectPut) -> OpResult<Attr> {
        let is_directory = put.path.is_directory();
        if is_directory && !matches!(put.contents, Contents::Extents { size: 0, .. }) {
            let text = "a key that ends in '/' names a directory, which cannot have contents";
            return Err(OpError::refused(Code::Invalid, text));
        }
        let location = self.locate_object(&put.path, put.expected)?;
        let names = put.path.names();
        let depth = location.above.len();
        if let Some(entry) = &location.entry {
            let is_free = match entry.kind {
                FileKind::File => location.is_object,
                FileKind::Directory if is_directory => {
                    return self.mark_directory(entry.inode, put);
                }
                // Its last file was removed by other means than a delete of the object.
                FileKind::Directory => {
                    self.xattr(entry.inode, OBJECT_XATTR)? == IMPLICIT
                        && self.prune(Candidate {
                            parent: location.dir,
                            name: names[depth],
                            dir: entry.inode,
                            umask: put.umask,
                        })?
                }
                _ => false,
            };
            if !is_free {
                return Err(conflict(&names[..=depth], entry.kind));
            }
        }
        let mut parent = location.dir;
        let last = names.len() - 1;
        for name in &names[depth..last] {
            parent = self.make_directory(parent, name, put.umask)?;
            self.attach(parent, &[], &[(OBJECT_XATTR, IMPLICIT)])?;
        }
        let (inode, marker, digest): (_, &[u8], &[u8]) = if is_directory {
            (
                self.make_directory(parent, names[last], put.umask)?,
                MARKER,
                &[],
            )
        } else {
            (self.make_file(parent, names[last], put)?, &[], &put.digest)
        };
        let values = [
            (OBJECT_XATTR, marker),
            (METADATA_XATTR, put.metadata.as_slice()),
            (TAGS_XATTR, put.tags.as_slice()),
        ];
        self.attach(inode, digest, &values)
    }

    fn give_access(&mut self, inode: InodeId, access: &ObjectAccess) -> OpResult<Attr> {
        let set = SetAttr {
            mode: Some(access.mode),
            ..SetAttr::default()
        };
        // Only the owner gets past this step.
        self.op(Op::SetAttr { inode, set })?;
        self.attach(inode, &[], &[(ACL_XATTR, &access.acl)])
    }

    fn make_file(&mut self, parent: InodeId, name: &[u8], put: &ObjectPut) -> OpResult<InodeId> {
        if let Contents::Unnamed(inode) = put.contents {
            self.inherit_group(inode, parent)?;
        }
        let file = Publish {
            parent,
            name: name.to_vec(),
            mode: NewMode {
                bits: 0o666,
                umask: put.umask,
            },
            mtime: None,
            replace: true,
            xattrs: Vec::new(),
            contents: put.contents.clone(),
        };
        Ok(attr_of(self.op(Op::Publish(file))?)?.inode)
    }

    /// Sets the digest stamp and other extended attributes of an inode, skipping empty values. The inode's mode is not
    /// checked.
    pub(super) fn attach(
        &mut self,
        inode: InodeId,
        digest: &[u8],
        values: &[(&[u8], &[u8])],
    ) -> OpResult<Attr> {
        let mut record = self.txn.referred_inode(inode)?;
        let attr = record.attr(inode, None);
        let has_metadata = values
            .iter()
            .any(|(name, value)| *name == METADATA_XATTR && !value.is_empty());
        let stamp = if digest.is_empty() {
            Vec::new()
        } else if has_metadata && self.txn.level() >= FeatureLevel::V3 {
            [stamp(&attr, digest), fingerprint(&attr)].concat()
        } else {
            stamp(&attr, digest)
        };
        let all = std::iter::once((OBJECT_XATTR, stamp.as_slice())).chain(values.iter().copied());
        for (name, value) in all.filter(|(_, value)| !value.is_empty()) {
            if value.len() > XATTR_LEN_MAX {
                let text = format!(
                    "the value of '{}' exceeds {XATTR_LEN_MAX} bytes",
                    quoted(name)
                );
                return Err(OpError::refused(Code::TooBig, text));
            }
            xattr_store::keep(self.txn, inode, &mut record, name, value, XattrMode::Set)?;
        }
        self.txn.put_inode(inode, &mut record)?;
        recorder::record_update(self.txn, || Update::Attach {
            inode,
            digest: digest.to_vec(),
            values: (values.iter())
                .map(|(name, value)| (name.to_vec(), value.to_vec()))
                .collect(),
        });
        self.txn.attr(inode, &record)
    }

    /// Turns an existing directory into an object.
    fn mark_directory(&mut self, dir: InodeId, put: &ObjectPut) -> OpResult<Attr> {
        self.replace_values(dir, [MARKER, put.metadata.as_slice(), put.tags.as_slice()])?;
        self.txn.attr(dir, &self.txn.referred_inode(dir)?)
    }

    /// Replaces the mark, the metadata and the tags of an existing directory, with the caller's permissions.
    fn replace_values(&mut self, dir: InodeId, values: [&[u8]; 3]) -> OpResult<()> {
        let names = [OBJECT_XATTR, METADATA_XATTR, TAGS_XATTR];
        for (name, value) in names.into_iter().zip(values) {
            if !value.is_empty() {
                self.op(Op::SetXattr {
                    inode: dir,
                    name: name.to_vec(),
                    value: value.to_vec(),
                    mode: XattrMode::Set,
                })?;
            } else if !self.xattr(dir, name)?.is_empty() {
                let name = name.to_vec();
                self.op(Op::RemoveXattr { inode: dir, name })?;
            }
        }
        Ok(())
    }

    fn xattr(&self, inode: InodeId, name: &[u8]) -> OpResult<Vec<u8>> {
        xattr_or_empty(self.txn.state(), inode, name).map_err(OpError::Broken)
    }

    fn delete_object(
        &mut self,
        path: &ObjectPath,
        expected: Option<Expected>,
        umask: u16,
    ) -> OpResult<()> {
        let location = self.locate_object(path, expected)?;
        let Some(entry) = location.entry.as_ref().filter(|_| location.is_last) else {
            return Ok(());
        };
        let names = path.names();
        let mut dir = location.dir;
        let name = names[location.above.len()];
        if entry.kind == FileKind::Directory && path.is_directory() && entry.size > 0 {
            recorder::record_occupied(self.txn, entry.inode, entry.size);
        }
        let candidate = |parent, name, dir| Candidate {
            parent,
            name,
            dir,
            umask,
        };
        match entry.kind {
            FileKind::File if location.is_object => self.unlink(dir, name)?,
            FileKind::Directory if path.is_directory() && entry.size == 0 => {
                if self.txn.level() < FeatureLevel::V3 {
                    self.rmdir(dir, name)?;
                } else {
                    let above = self.txn.referred_inode(dir)?;
                    let record = self.txn.referred_inode(entry.inode)?;
                    check_may_remove(self.txn, self.actor, dir, &above, &record)?;
                    self.remove_or_hide(candidate(dir, name, entry.inode))?;
                }
            }
            FileKind::Directory if location.is_object => {
                return self.replace_values(entry.inode, [IMPLICIT, &[], &[]]);
            }
            _ => return Ok(()),
        }
        for (depth, parent) in location.above.iter().enumerate().rev() {
            if !self.prune(candidate(*parent, names[depth], dir))? {
                break;
            }
            dir = *parent;
        }
        Ok(())
    }
}
