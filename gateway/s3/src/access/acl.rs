//! Canned ACLs. `private` is a mode, and the others are a mark that only the owner can set.

use crate::context::Context;
use crate::error::{from_cluster, not_finalized};
use crate::listing::owner;
use crate::settings::{self, Kind};
use crate::{buckets, object};
use http::HeaderMap;
use quarry_common::wire::meta::object::{ACL_XATTR, ObjectAccess};
use quarry_common::wire::meta::{Attr, FileKind, Op, SetAttr};
use s3s::dto::{
    AccessControlPolicy, GetBucketAclInput, GetBucketAclOutput, GetObjectAclInput,
    GetObjectAclOutput, Grant, Grantee, Permission, PutBucketAclInput, PutBucketAclOutput,
    PutObjectAclInput, PutObjectAclOutput, Type,
};
use s3s::{S3Error, S3Request, S3Response, S3Result, s3_error};
use serde::{Deserialize, Serialize};

const EVERYBODY: &str = "http://acs.amazonaws.com/groups/global/AllUsers";
const ALL_USERS: &str = "http://acs.amazonaws.com/groups/global/AuthenticatedUsers";

const OTHERS_READ: u16 = 0o004;

/// A canned ACL. On an object, the right to write means nothing, as in S3.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum CannedAcl {
    #[default]
    Private,
    AuthenticatedRead,
    PublicRead,
    PublicReadWrite,
}

fn not_canned() -> S3Error {
    s3_error!(
        NotImplemented,
        "only canned ACLs are supported: share with single users through 'quarry acl'"
    )
}

impl CannedAcl {
    const ALL: [CannedAcl; 4] = [
        Self::Private,
        Self::AuthenticatedRead,
        Self::PublicRead,
        Self::PublicReadWrite,
    ];

    /// The value of the extended attribute.
    fn mark(self) -> &'static [u8] {
        match self {
            Self::Private => b"",
            Self::AuthenticatedRead => b"authenticated-read",
            Self::PublicRead => b"public-read",
            Self::PublicReadWrite => b"public-read-write",
        }
    }

    pub fn from_mark(mark: &[u8]) -> Option<CannedAcl> {
        Self::ALL.into_iter().find(|acl| acl.mark() == mark)
    }

    /// The ACL in the headers of a request. `None` stands for the permissions of a new file or bucket.
    pub fn requested(context: &Context, headers: &HeaderMap) -> S3Result<Option<CannedAcl>> {
        if headers
            .keys()
            .any(|name| name.as_str().starts_with("x-amz-grant-"))
        {
            return Err(not_canned());
        }
        let name = match headers.get("x-amz-acl").map(|name| name.as_bytes()) {
            None | Some(b"" | b"bucket-owner-read" | b"bucket-owner-full-control") => {
                return Ok(None);
            }
            Some(b"private") => return Ok(Some(Self::Private)),
            Some(name) => name,
        };
        let Some(acl) = Self::from_mark(name) else {
            return Err(s3_error!(
                InvalidArgument,
                "invalid ACL '{}': expected private, public-read, public-read-write or authenticated-read",
                name.escape_ascii()
            ));
        };
        match &context.scope.guest {
            _ if !context.gateway.keys.has_s3_access() => Err(not_finalized("a public ACL")),
            // A policy that accepts uploads does not let their senders publish them.
            Some(guest) if guest.settings.acl != Self::PublicReadWrite => Err(super::not_public()),
            _ => Ok(Some(acl)),
        }
    }

    /// The ACL of an object or a bucket.
    pub async fn of(context: &Context, attr: &Attr) -> S3Result<CannedAcl> {
        let mark = settings::read(context, attr, Kind::Acl).await?;
        Ok(Self::in_effect(attr, &mark.unwrap_or_default()))
    }

    /// The ACL of an inode with this mark. Taking away a file's read permission for others also makes it private.
    pub fn in_effect(attr: &Attr, mark: &[u8]) -> CannedAcl {
        if attr.kind == FileKind::File && attr.mode & OTHERS_READ == 0 {
            Self::Private
        } else {
            Self::from_mark(mark).unwrap_or_default()
        }
    }

    pub fn lets_read(self, is_signed: bool) -> bool {
        self != Self::Private && (is_signed || self != Self::AuthenticatedRead)
    }

    /// The mode that a file has with this ACL.
    fn file_mode(self, usual: u16) -> u16 {
        match self {
            Self::Private => usual & !0o077,
            _ => usual | 0o044,
        }
    }

    /// The permissions of a new object.
    pub fn access(self, umask: u16) -> ObjectAccess {
        ObjectAccess {
            mode: self.file_mode(0o666 & !umask),
            acl: self.mark().to_vec(),
        }
    }

    /// The groups that have rights, and those rights.
    fn groups(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::Private => &[],
            Self::AuthenticatedRead => &[(ALL_USERS, Permission::READ)],
            Self::PublicRead => &[(EVERYBODY, Permission::READ)],
            Self::PublicReadWrite => &[
                (EVERYBODY, Permission::READ),
                (EVERYBODY, Permission::WRITE),
            ],
        }
    }

    /// The canned ACL that has exactly these grants. s3cmd reads, edits and writes such lists.
    fn from_grants(grants: &[Grant], attr: &Attr) -> Option<CannedAcl> {
        let mut groups = Vec::new();
        let mut has_owner = false;
        for grant in grants {
            let grantee = grant.grantee.as_ref()?;
            let permission = grant.permission.as_ref()?.as_str();
            if grantee.id == Some(attr.uid.0.to_string()) {
                has_owner |= permission == Permission::FULL_CONTROL
            } else {
                groups.push((grantee.uri.as_deref()?, permission))
            }
        }
        groups.sort_unstable();
        groups.dedup();
        Self::ALL
            .into_iter()
            .find(|acl| has_owner && acl.groups() == groups)
    }

    /// The operations that give an object or a bucket this ACL. Guests act as the owner, so a public bucket can stay closed.
    pub fn operations(self, attr: &Attr) -> Vec<Op> {
        let mode = if attr.kind == FileKind::File || self == Self::Private {
            self.file_mode(attr.mode)
        } else {
            attr.mode
        };
        let chmod = |mode| Op::SetAttr {
            inode: attr.inode,
            set: SetAttr {
                mode: Some(mode),
                ..SetAttr::default()
            },
        };
        // Extended attributes need write permission even from the owner.
        let mut ops = vec![chmod(mode | 0o200)];
        ops.extend(object::replace_xattr(
            attr.inode,
            ACL_XATTR,
            self.mark().to_vec(),
        ));
        ops.push(chmod(mode));
        ops
    }

    pub async fn apply(self, context: &Context, attr: &Attr) -> S3Result<()> {
        let list = Op::List {
            expectations: Vec::new(),
            ops: self.operations(attr),
        };
        context
            .client
            .mutate(list)
            .await
            .map(drop)
            .map_err(from_cluster)
    }
}

async fn describe(context: &Context, attr: &Attr) -> S3Result<AccessControlPolicy> {
    let owner = owner(context, attr.uid);
    let nobody = |kind| Grantee {
        type_: Type::from_static(kind),
        display_name: None,
        email_address: None,
        id: None,
        uri: None,
    };
    let user = Grantee {
        id: owner.id.clone(),
        display_name: owner.display_name.clone(),
        ..nobody(Type::CANONICAL_USER)
    };
    let groups = CannedAcl::of(context, attr).await?.groups().iter();
    let groups = groups.map(|&(uri, right)| {
        (
            Grantee {
                uri: Some(uri.to_owned()),
                ..nobody(Type::GROUP)
            },
            right,
        )
    });
    let grants = groups
        .chain([(user, Permission::FULL_CONTROL)])
        .map(|(grantee, right)| Grant {
            grantee: Some(grantee),
            permission: Some(Permission::from_static(right)),
        });
    Ok(AccessControlPolicy {
        grants: Some(grants.collect()),
        owner: Some(owner),
    })
}

/// The ACL that a request sets, by name or as a list. `None` leaves the permissions as they are.
fn wanted(
    context: &Context,
    headers: &HeaderMap,
    list: Option<AccessControlPolicy>,
    attr: &Attr,
) -> S3Result<Option<CannedAcl>> {
    let named = CannedAcl::requested(context, headers)?;
    let Some(list) = list else {
        return Ok(named);
    };
    match CannedAcl::from_grants(&list.grants.unwrap_or_default(), attr).ok_or_else(not_canned)? {
        _ if named.is_some() => Err(s3_error!(
            InvalidRequest,
            "a request cannot have both a canned ACL and a list of grants"
        )),
        acl if acl != CannedAcl::Private && !context.gateway.keys.has_s3_access() => {
            Err(not_finalized("a public ACL"))
        }
        acl => Ok(Some(acl)),
    }
}

pub(crate) async fn get_bucket_acl(
    context: &Context,
    request: S3Request<GetBucketAclInput>,
) -> S3Result<S3Response<GetBucketAclOutput>> {
    let attr = buckets::open(context, &request.input.bucket).await?;
    let AccessControlPolicy { grants, owner } = describe(context, &attr).await?;
    Ok(S3Response::new(GetBucketAclOutput { grants, owner }))
}

pub(crate) async fn put_bucket_acl(
    context: &Context,
    request: S3Request<PutBucketAclInput>,
) -> S3Result<S3Response<PutBucketAclOutput>> {
    let input = request.input;
    let attr = buckets::open(context, &input.bucket).await?;
    if let Some(acl) = wanted(
        context,
        &request.headers,
        input.access_control_policy,
        &attr,
    )? {
        acl.apply(context, &attr).await?;
        context.gateway.settings.invalidate();
    }
    Ok(S3Response::new(PutBucketAclOutput::default()))
}

pub(crate) async fn get_object_acl(
    context: &Context,
    request: S3Request<GetObjectAclInput>,
) -> S3Result<S3Response<GetObjectAclOutput>> {
    let input = request.input;
    let found = object::open(
        context,
        &input.bucket,
        &input.key,
        input.version_id.as_deref(),
    )
    .await?;
    let AccessControlPolicy { grants, owner } = describe(context, &found.attr).await?;
    Ok(S3Response::new(GetObjectAclOutput {
        grants,
        owner,
        request_charged: None,
    }))
}

pub(crate) async fn put_object_acl(
    context: &Context,
    request: S3Request<PutObjectAclInput>,
) -> S3Result<S3Response<PutObjectAclOutput>> {
    let input = request.input;
    let attr = object::open(
        context,
        &input.bucket,
        &input.key,
        input.version_id.as_deref(),
    )
    .await?
    .attr;
    let acl = wanted(
        context,
        &request.headers,
        input.access_control_policy,
        &attr,
    )?;
    // The key of a directory has no contents, and its mode would affect other keys.
    if let Some(acl) = acl.filter(|_| attr.kind == FileKind::File) {
        acl.apply(context, &attr).await?;
    }
    Ok(S3Response::new(PutObjectAclOutput::default()))
}
