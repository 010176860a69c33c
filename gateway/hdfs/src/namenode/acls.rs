//! Translates between the ACL entries of HDFS, which name users, and POSIX ACLs.

use super::paths::{self, Node};
use super::status::permission;
use crate::call::Call;
use crate::error::{Class, RemoteError, Result};
use crate::proto::*;
use quarry_client::{AclChange, Acls};
use quarry_common::Code;
use quarry_common::acl::{Entry, Whose};
use quarry_common::wire::meta::gateway::Detail;

const STICKY: u16 = 0o1000;

async fn from_hadoop(call: &Call, spec: &[AclEntry]) -> Result<Vec<quarry_client::AclEntry>> {
    let mut entries = Vec::with_capacity(spec.len());
    for given in spec {
        let invalid = |why: &str| Class::Acl.error(format!("Invalid ACL: {why}"));
        let name = given.name.as_deref().filter(|name| !name.is_empty());
        let whose = match (AclEntryType::from_number(given.kind), name) {
            (Some(AclEntryType::User), None) => Whose::Owner,
            (Some(AclEntryType::User), Some(name)) => Whose::User(call.uid_of(name).await?),
            (Some(AclEntryType::Group), None) => Whose::Group,
            (Some(AclEntryType::Group), Some(name)) => Whose::NamedGroup(call.gid_of(name).await?),
            (Some(AclEntryType::Mask), None) => Whose::Mask,
            (Some(AclEntryType::Other), None) => Whose::Other,
            (Some(_), Some(_)) => return Err(invalid("only user and group entries have names")),
            (None, _) => return Err(invalid("unknown type of entry")),
        };
        let may = FsAction::from_number(given.permissions)
            .ok_or_else(|| invalid("unknown permissions"))? as u16;
        entries.push(quarry_client::AclEntry {
            is_default: given.scope == AclEntryScope::Default as i32,
            entry: Entry { whose, may },
        });
    }
    Ok(entries)
}

/// Returns the entries that HDFS lists: all but those that the permission bits express.
fn listed(acls: &Acls) -> Vec<(AclEntryScope, Entry)> {
    let mut entries = Vec::new();
    if !acls.access.is_a_mode() {
        let in_mode =
            |entry: &Entry| matches!(entry.whose, Whose::Owner | Whose::Mask | Whose::Other);
        let extended = acls.access.entries().iter().filter(|entry| !in_mode(entry));
        entries.extend(extended.map(|entry| (AclEntryScope::Access, *entry)));
    }
    let default = acls.default.iter().flat_map(|acl| acl.entries());
    entries.extend(default.map(|entry| (AclEntryScope::Default, *entry)));
    entries
}

fn to_hadoop(call: &Call, scope: AclEntryScope, entry: Entry) -> AclEntry {
    let (kind, name) = match entry.whose {
        Whose::Owner => (AclEntryType::User, None),
        Whose::User(uid) => (AclEntryType::User, Some(call.user_name(uid))),
        Whose::Group => (AclEntryType::Group, None),
        Whose::NamedGroup(gid) => (AclEntryType::Group, Some(call.group_name(gid))),
        Whose::Mask => (AclEntryType::Mask, None),
        Whose::Other => (AclEntryType::Other, None),
    };
    AclEntry {
        kind: kind as i32,
        scope: scope as i32,
        permissions: entry.may.into(),
        name,
    }
}

pub(super) async fn get_acl_status(
    call: &Call,
    request: GetAclStatusRequest,
) -> Result<GetAclStatusResponse> {
    let (attr, entries) = match paths::lookup(call, &request.src, Detail::Target).await? {
        None => return Err(paths::not_found(&request.src)),
        Some(Node::Entry(found)) if found.attr.has_acl => {
            let acls = found.client.acls(&found.attr).await?;
            (found.attr, listed(&acls))
        }
        Some(Node::Entry(found) | Node::SnapshotFolder(found)) => (found.attr, Vec::new()),
    };
    let entries = entries.into_iter();
    let result = AclStatus {
        owner: call.user_name(attr.uid),
        group: call.group_name(attr.gid),
        sticky: attr.mode & STICKY != 0,
        entries: entries
            .map(|(scope, entry)| to_hadoop(call, scope, entry))
            .collect(),
        permission: Some(permission(&attr)),
    };
    Ok(GetAclStatusResponse { result })
}

async fn change(call: &Call, path: &str, change: AclChange) -> Result<()> {
    let attr = paths::find_live(call, path).await?;
    let changed = call.client.change_acls(&attr, &change).await;
    changed.map_err(|error| match error.code {
        Code::Invalid | Code::NotDirectory => {
            Class::Acl.error(format!("Invalid ACL for {path}: {error}"))
        }
        _ => RemoteError::from(error).context(path),
    })
}

pub(super) async fn set_acl(call: &Call, request: SetAclRequest) -> Result<SetAclResponse> {
    let replacement = match from_hadoop(call, &request.acl_spec).await? {
        entries if entries.is_empty() => AclChange::Clear,
        entries => AclChange::Replace(entries),
    };
    change(call, &request.src, replacement).await?;
    Ok(SetAclResponse {})
}

pub(super) async fn modify_acl_entries(
    call: &Call,
    request: ModifyAclEntriesRequest,
) -> Result<ModifyAclEntriesResponse> {
    let entries = from_hadoop(call, &request.acl_spec).await?;
    change(call, &request.src, AclChange::Modify(entries)).await?;
    Ok(ModifyAclEntriesResponse {})
}

pub(super) async fn remove_acl_entries(
    call: &Call,
    request: RemoveAclEntriesRequest,
) -> Result<RemoveAclEntriesResponse> {
    let entries = from_hadoop(call, &request.acl_spec).await?;
    change(call, &request.src, AclChange::Remove(entries)).await?;
    Ok(RemoveAclEntriesResponse {})
}

pub(super) async fn remove_default_acl(
    call: &Call,
    request: RemoveDefaultAclRequest,
) -> Result<RemoveDefaultAclResponse> {
    change(call, &request.src, AclChange::ClearDefault).await?;
    Ok(RemoveDefaultAclResponse {})
}

pub(super) async fn remove_acl(
    call: &Call,
    request: RemoveAclRequest,
) -> Result<RemoveAclResponse> {
    change(call, &request.src, AclChange::Clear).await?;
    Ok(RemoveAclResponse {})
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::acl::Acl;
    use quarry_common::ids::Uid;

    #[test]
    fn entries_that_the_mode_expresses_are_listed_only_in_the_default_scope() {
        let whose = |acls: &Acls| -> Vec<(AclEntryScope, Whose)> {
            let entries = listed(acls).into_iter();
            entries.map(|(scope, entry)| (scope, entry.whose)).collect()
        };
        let plain = Acls {
            access: Acl::of_mode(0o750),
            default: Some(Acl::of_mode(0o700)),
        };
        let default = [Whose::Owner, Whose::Group, Whose::Other];
        let default = default.map(|whose| (AclEntryScope::Default, whose));
        assert_eq!(whose(&plain), default);

        let anna = Whose::User(Uid(7));
        let entry = quarry_client::AclEntry {
            is_default: false,
            entry: Entry {
                whose: anna,
                may: 6,
            },
        };
        let extended = plain.changed(&AclChange::Modify(vec![entry])).unwrap();
        let access = [anna, Whose::Group].map(|whose| (AclEntryScope::Access, whose));
        assert_eq!(whose(&extended), [&access[..], &default[..]].concat());
    }
}
