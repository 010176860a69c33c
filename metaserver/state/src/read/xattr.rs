//! Reads extended attributes.

use super::Reader;
use crate::engine::txn::load;
use crate::format::access_mask::AccessMask;
use crate::format::keys;
use crate::format::records::XattrRecord;
use crate::namespace::acls;
use crate::namespace::xattr_store::no_attribute;
use crate::ops::xattrs::{check_may_get, is_listed};
use quarry_common::Result;
use quarry_common::acl::ACCESS;
use quarry_common::ids::InodeId;
use quarry_metaserver_store::{Family, after_prefix};
use std::ops::ControlFlow;

impl Reader<'_> {
    /// The value of an attribute.
    pub(super) fn get_xattr(&self, inode: InodeId, name: &[u8]) -> Result<Vec<u8>> {
        let record = self.inode(inode)?;
        self.check_inside(inode, &record, AccessMask(0))?;
        let acl = acls::access(self.state, inode, &record)?;
        check_may_get(&*self.caller_at(inode)?, &record, acl.as_ref(), name)?;
        if let (ACCESS, Some(acl)) = (name, acl) {
            // The ACL reflects the current mode.
            return Ok(acl.to_bytes());
        }
        let found = load::<XattrRecord>(self.state, Family::Xattrs, &keys::xattr(inode, name))?;
        Ok(found.ok_or_else(|| no_attribute(&record, name))?.value)
    }

    /// The names of all attributes that the caller may see, in byte order.
    pub(super) fn list_xattrs(&self, inode: InodeId) -> Result<Vec<Vec<u8>>> {
        let record = self.inode(inode)?;
        self.check_inside(inode, &record, AccessMask(0))?;
        let mut names = Vec::new();
        if record.xattr_names_len == 0 {
            return Ok(names);
        }
        let caller = self.caller_at(inode)?;
        let prefix = keys::inode(inode);
        let to = after_prefix(&prefix);
        self.state
            .scan(Family::Xattrs, &prefix, to.as_deref(), &mut |key, _| {
                let name = &key[prefix.len()..];
                if is_listed(&caller, name) {
                    names.push(name.to_vec());
                }
                ControlFlow::Continue(())
            })?;
        Ok(names)
    }
}
