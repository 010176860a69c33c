//! Commands for permissions, extended attributes, policies and quotas.

pub mod acl;
pub mod chgrp;
pub mod chmod;
pub mod chown;
pub mod policy;
pub mod quota;
pub mod xattr;
