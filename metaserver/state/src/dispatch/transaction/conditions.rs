//! Checks the preconditions of a transaction.

use super::Run;
use crate::engine::sharding::recorder;
use crate::format::op_error::{OpError, OpResult};
use crate::format::text::quoted;
use quarry_common::Code;
use quarry_common::wire::meta::{Condition, Expected, FileKind, FileVersion};

impl Run<'_, '_> {
    /// `Changed` if the condition is false. It reveals no more than `stat` does, and needs the same permissions.
    pub(super) fn check(&mut self, condition: &Condition) -> OpResult<()> {
        let Condition { path, expected } = condition;
        let follow = matches!(expected, Expected::Inode(_));
        let why = match (*expected, self.stat(path, follow)?) {
            (Expected::Absent, None) | (Expected::Exists, Some(_)) => return Ok(()),
            (Expected::Absent, Some(_)) => "exists".to_owned(),
            (_, None) => "does not exist".to_owned(),
            (Expected::Inode(inode), Some(found)) if found.inode == inode => return Ok(()),
            (Expected::Inode(_), Some(_)) => "was replaced".to_owned(),
            (Expected::Unchanged(version), Some(found)) => {
                let target = match found.kind {
                    FileKind::Symlink => self.stat(path, true)?,
                    _ => None,
                };
                let mut candidates = std::iter::once(&found).chain(&target);
                if let Some(unchanged) = candidates.find(|attr| version.matches(attr)) {
                    recorder::record_contents(self.txn, unchanged.inode);
                    return Ok(());
                }
                format!("has changed: its version is {}", FileVersion::of(&found))
            }
        };
        Err(OpError::refused(
            Code::Changed,
            format!("'{}' {why}", quoted(path)),
        ))
    }
}
