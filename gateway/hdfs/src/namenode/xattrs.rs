//! Extended attributes in the `user` and `trusted` namespaces, which are the same ones that a mount shows.

use super::safe_mode::SAFE_MODE_XATTR;
use super::{once, paths};
use crate::call::Call;
use crate::error::{Class, RemoteError, Result};
use crate::proto::*;
use quarry_common::wire::meta::object::OWNER_XATTRS;
use quarry_common::wire::meta::{LAYOUT_XATTR, Op, XattrMode};
use quarry_common::{Code, Error};

/// The namespaces that clients of HDFS can use.
const NAMESPACES: [(XattrNamespace, &str); 2] = [
    (XattrNamespace::User, "user."),
    (XattrNamespace::Trusted, "trusted."),
];

/// The gateway's own attributes, which `distcp -px` must not copy.
const RESERVED: [&[u8]; 2] = [LAYOUT_XATTR, SAFE_MODE_XATTR];

/// The Go client recognizes a missing attribute by this text.
const MISSING: &str = "At least one of the attributes provided was not found.";

fn stored_name(xattr: &Xattr) -> Result<Vec<u8>> {
    let mut namespaces = NAMESPACES.iter();
    let Some((_, prefix)) = namespaces.find(|(known, _)| *known as i32 == xattr.namespace) else {
        let text = "only the attribute namespaces 'user' and 'trusted' are accessible";
        return Err(Class::AccessControl.error(text));
    };
    let name = format!("{prefix}{}", xattr.name);
    if RESERVED.contains(&name.as_bytes()) {
        return Err(Class::AccessControl.error(format!("the attribute {name} is reserved")));
    }
    Ok(name.into_bytes())
}

/// Like [`stored_name`], for an attribute that is to be set or removed.
fn writable_name(xattr: &Xattr) -> Result<Vec<u8>> {
    let name = stored_name(xattr)?;
    if name.starts_with(OWNER_XATTRS) {
        return Err(Class::AccessControl.error(format!(
            "the attribute user.{} is an S3 setting: change it through the S3 gateway",
            xattr.name
        )));
    }
    Ok(name)
}

/// Returns the attribute with this stored name, without a value, or `None` if Hadoop does not see it.
fn visible(stored: &[u8]) -> Option<Xattr> {
    let text = std::str::from_utf8(stored).ok()?;
    let (namespace, name) = NAMESPACES
        .iter()
        .find_map(|(namespace, prefix)| Some((*namespace, text.strip_prefix(prefix)?)))?;
    // With S3's settings, a copy would become public or expire.
    (!RESERVED.contains(&stored) && !stored.starts_with(OWNER_XATTRS)).then(|| Xattr {
        namespace: namespace as i32,
        name: name.to_owned(),
        value: None,
    })
}

fn refusal(path: &str, error: Error) -> RemoteError {
    match error.code {
        Code::NoAttribute => Class::Io.error(format!("{MISSING} {path}: {error}")),
        Code::Exists => Class::Io.error(format!("{path}: {error}")),
        _ => RemoteError::from(error).context(path),
    }
}

fn required(xattr: Option<Xattr>) -> Result<Xattr> {
    xattr.ok_or_else(|| Class::IllegalArgument.error("no attribute was given"))
}

pub(super) async fn get_xattrs(
    call: &Call,
    request: GetXattrsRequest,
) -> Result<GetXattrsResponse> {
    let path = &request.src;
    let paths::Found { client, attr, .. } = paths::find(call, path).await?;
    let mut xattrs = Vec::new();
    if request.xattrs.is_empty() {
        let all = client
            .xattrs_inode(&attr, |name| visible(name).is_some())
            .await;
        for (name, value) in all.map_err(|error| refusal(path, error))? {
            let value = Some(value);
            xattrs.extend(visible(&name).map(|xattr| Xattr { value, ..xattr }));
        }
    }
    for mut xattr in request.xattrs {
        let name = stored_name(&xattr)?;
        // Repeating a name would multiply the size of the response.
        if xattrs
            .iter()
            .any(|had| (had.namespace, &had.name) == (xattr.namespace, &xattr.name))
        {
            continue;
        }
        let value = client.get_xattr_inode(attr.inode, &name).await;
        xattr.value = Some(value.map_err(|error| refusal(path, error))?);
        xattrs.push(xattr);
    }
    Ok(GetXattrsResponse { xattrs })
}

pub(super) async fn list_xattrs(
    call: &Call,
    request: ListXattrsRequest,
) -> Result<ListXattrsResponse> {
    let found = paths::find(call, &request.src).await?;
    let names = if found.attr.has_xattrs {
        found.client.list_xattr_inode(found.attr.inode).await?
    } else {
        Vec::new()
    };
    let xattrs = names.iter().filter_map(|name| visible(name)).collect();
    Ok(ListXattrsResponse { xattrs })
}

pub(super) async fn set_xattr(call: &Call, request: SetXattrRequest) -> Result<SetXattrResponse> {
    if once::is_repeated(call).await? {
        return Ok(SetXattrResponse {});
    }
    let path = &request.src;
    let xattr = required(request.xattr)?;
    let flag = request
        .flag
        .and_then(|flag| XattrSetFlag::from_number(flag.cast_signed()));
    let op = Op::SetXattr {
        name: writable_name(&xattr)?,
        inode: paths::find_live(call, path).await?.inode,
        value: xattr.value.unwrap_or_default(),
        mode: match flag {
            Some(XattrSetFlag::XattrCreate) => XattrMode::Create,
            Some(XattrSetFlag::XattrReplace) => XattrMode::Replace,
            // Both flags, or none.
            None => XattrMode::Set,
        },
    };
    let applied = once::apply(call, Vec::new(), vec![op]).await;
    applied.map_err(|error| refusal(path, error))?;
    Ok(SetXattrResponse {})
}

pub(super) async fn remove_xattr(
    call: &Call,
    request: RemoveXattrRequest,
) -> Result<RemoveXattrResponse> {
    if once::is_repeated(call).await? {
        return Ok(RemoveXattrResponse {});
    }
    let path = &request.src;
    let name = writable_name(&required(request.xattr)?)?;
    let inode = paths::find_live(call, path).await?.inode;
    match once::apply(call, Vec::new(), vec![Op::RemoveXattr { inode, name }]).await {
        Ok(()) => Ok(RemoveXattrResponse {}),
        // The Go client recognizes this text too.
        Err(error) if error.code == Code::NoAttribute => {
            let text = format!("No matching attributes found for remove operation on {path}");
            Err(Class::Io.error(text))
        }
        Err(error) => Err(refusal(path, error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hadoop_sees_exactly_the_attributes_that_it_can_name() {
        for name in [&b"user.a.b"[..], b"trusted.a"] {
            assert_eq!(stored_name(&visible(name).unwrap()).unwrap(), name);
        }
        let hidden = [
            quarry_common::acl::ACCESS,
            b"security.selinux",
            b"user.s3.owner.policy",
            b"user.\xff",
        ];
        for name in hidden.into_iter().chain(RESERVED) {
            assert_eq!(visible(name), None);
        }
        for (namespace, name) in [
            (XattrNamespace::User, "quarry.layout"),
            (XattrNamespace::User, "s3.owner.policy"),
            (XattrNamespace::System, "posix_acl_access"),
        ] {
            let xattr = Xattr {
                namespace: namespace as i32,
                name: name.to_owned(),
                value: None,
            };
            assert_eq!(
                writable_name(&xattr).unwrap_err().class,
                Class::AccessControl
            );
        }
    }
}
