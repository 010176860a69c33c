//! Decides what a request may do, apart from the permissions of files, which the cluster checks.
//!
//! A request acts either as the user of its access key, or as a *guest*: with the permissions of the bucket's owner, but
//! only as far as an ACL or the bucket's policy grants. The limits of an access key apply to both.

mod acl;
mod admission;
pub(crate) mod movers;
mod policy;

pub(crate) use acl::{CannedAcl, get_bucket_acl, get_object_acl, put_bucket_acl, put_object_acl};
pub(crate) use admission::{Admission, AsGuest, BucketName, Pass};
pub(crate) use policy::{Policy, matches};

use crate::settings::Settings;
use quarry_common::wire::meta::account::KeyLimits;
use s3s::{S3Error, S3Result, s3_error};
use std::sync::Arc;

/// The right that an operation needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    ListBuckets,
    HeadBucket,
    Locate,
    List,
    ListVersions,
    ListUploads,
    ReadSettings,
    Get,
    GetTags,
    GetAcl,
    ListParts,
    CreateBucket,
    /// Deleting the bucket, or changing its settings.
    ChangeBucket,
    Put,
    PutTags,
    DeleteTags,
    PutAcl,
    Delete,
    Abort,
}

impl Action {
    fn is_read(self) -> bool {
        use Action::*;
        match self {
            ListBuckets | HeadBucket | Locate | List | ListVersions | ListUploads
            | ReadSettings | Get | GetTags | GetAcl | ListParts => true,
            CreateBucket | ChangeBucket | Put | PutTags | DeleteTags | PutAcl | Delete | Abort => {
                false
            }
        }
    }

    /// Whether it concerns one key. The others concern a bucket, and listings also a prefix.
    fn is_on_object(self) -> bool {
        use Action::*;
        matches!(
            self,
            Get | GetTags
                | GetAcl
                | ListParts
                | Put
                | PutTags
                | DeleteTags
                | PutAcl
                | Delete
                | Abort
        )
    }
}

/// The restrictions of a request.
#[derive(Clone, Default)]
pub(crate) struct Scope {
    pub limits: KeyLimits,
    pub guest: Option<Guest>,
}

/// A caller who relies on the grants of one bucket.
#[derive(Clone)]
pub(crate) struct Guest {
    pub settings: Arc<Settings>,
    pub is_signed: bool,
}

impl Guest {
    /// Whether the bucket's ACL or policy allows an action on a key, or on the prefix of a listing.
    pub fn may(&self, action: Action, bucket: &str, key: &str) -> bool {
        let Settings {
            name, acl, policy, ..
        } = &*self.settings;
        let by_acl = match action {
            Action::HeadBucket | Action::Locate | Action::List | Action::ListVersions => {
                acl.lets_read(self.is_signed)
            }
            Action::Put | Action::Delete | Action::Abort | Action::ListParts => {
                *acl == CannedAcl::PublicReadWrite
            }
            _ => false,
        };
        name == bucket && (by_acl || policy.allows(action, key))
    }
}

impl Scope {
    /// Checks an action on a key, or on the prefix of a listing.
    pub fn check(&self, action: Action, bucket: &str, key: &str) -> S3Result<()> {
        self.check_limits(action, bucket, key)?;
        match &self.guest {
            Some(guest) if !guest.may(action, bucket, key) => Err(not_public()),
            _ => Ok(()),
        }
    }

    /// Checks only the limits of the access key.
    pub fn check_limits(&self, action: Action, bucket: &str, key: &str) -> S3Result<()> {
        if self.limits.read_only && !action.is_read() {
            return Err(s3_error!(AccessDenied, "the access key is read-only"));
        }
        let Some(prefix) = &self.limits.prefix else {
            return Ok(());
        };
        let (allowed, path) = prefix.split_once('/').unwrap_or((prefix, ""));
        let is_inside = match action {
            Action::ListBuckets => return Ok(()),
            // Clients make these calls before they use any key.
            Action::HeadBucket | Action::Locate | Action::CreateBucket => true,
            _ if path.is_empty() => true,
            Action::ReadSettings | Action::ChangeBucket => false,
            _ => key.strip_prefix(path).is_some_and(|rest| {
                rest.starts_with('/') || (rest.is_empty() && action.is_on_object())
            }),
        };
        if bucket == allowed && is_inside {
            Ok(())
        } else {
            Err(s3_error!(
                AccessDenied,
                "the access key is limited to '{prefix}/'"
            ))
        }
    }
}

/// The refusal of a guest. It reveals nothing about the bucket's contents.
pub(crate) fn not_public() -> S3Error {
    s3_error!(
        AccessDenied,
        "this is not public: sign the request with an access key that permits it"
    )
}
