//! Shares an upload with the owners of the directories that it lies in, and finds the uploads of other users.
//!
//! Access control lists do the sharing, so those owners can list, back up and remove their trees through any interface.

use super::upload_dir::is_gone;
use crate::context::Context;
use crate::{buckets, error};
use quarry_client::Client;
use quarry_common::acl::{ACCESS, Acl, DEFAULT, Entry, Whose};
use quarry_common::ids::{InodeId, Uid};
use quarry_common::wire::meta::key_listing::{KeyQuery, LISTED_KEYS_MAX};
use quarry_common::wire::meta::object::{ObjectPath, UPLOADS_PREFIX, uploader};
use quarry_common::wire::meta::{Op, Read, ReadReply, View, XattrMode};
use quarry_common::{Code, Error, Result};
use s3s::S3Result;
use std::collections::BTreeSet;

/// Inodes whose paths one request asks for.
const PATHS_AT_ONCE: usize = 256;

/// The other users who have access to an upload.
#[derive(Default)]
pub(super) struct Sharing {
    /// The users who may list and remove the upload.
    owners: BTreeSet<Uid>,
    /// The owners who may also read its parts.
    readers: BTreeSet<Uid>,
}

impl Sharing {
    /// Adds the owner of a directory above the upload. The parts stay private if the object's directory is closed to
    /// that user.
    pub(super) async fn add(
        &mut self,
        context: &Context,
        owner: Uid,
        object: &ObjectPath,
    ) -> Result<()> {
        if owner == context.user.uid || !self.owners.insert(owner) {
            return Ok(());
        }
        let Some(user) = context.gateway.keys.user(owner).filter(|user| !user.admin) else {
            return Ok(());
        };
        match Box::pin(context.gateway.act_as(&user).find_object(object)).await {
            Ok(_) => self.readers.extend([owner]),
            Err(error) if matches!(error.code, Code::AccessDenied | Code::NotPermitted) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// The operations that open an uploads directory to the owners, and the upload that is created in it next.
    pub(super) fn open_uploads(&self, uploads: InodeId) -> Result<Vec<Op>> {
        let set = |name| set_acl(uploads, name, &self.owners, 0o7);
        Ok(vec![set(ACCESS)?, set(DEFAULT)?])
    }

    /// The operation that decides who may read the parts of an upload.
    pub(super) fn open_parts(&self, upload: InodeId) -> Result<Op> {
        set_acl(upload, DEFAULT, &self.readers, 0o4)
    }
}

/// Sets a list that grants everything to the owner, `may` to `users`, and nothing to anyone else.
fn set_acl(inode: InodeId, name: &[u8], users: &BTreeSet<Uid>, may: u16) -> Result<Op> {
    let mask = (!users.is_empty()).then_some(Whose::Mask);
    let named = users.iter().copied().map(Whose::User).chain(mask);
    let mut entries = Acl::of_mode(0o700).entries().to_vec();
    entries.extend(named.map(|whose| Entry { whose, may }));
    Ok(Op::SetXattr {
        inode,
        name: name.to_vec(),
        value: Acl::from_entries(entries)?.to_bytes(),
        mode: XattrMode::Set,
    })
}

/// Whether a directory cannot be listed because it is missing or closed to the user.
pub(super) fn is_out_of_reach(error: &Error) -> bool {
    is_gone(error) || matches!(error.code, Code::AccessDenied | Code::NameTooLong)
}

/// The users whose uploads in a directory of a bucket this user may list. That always includes the user.
pub(super) async fn uploaders(
    context: &Context,
    bucket: &str,
    dir: &str,
) -> S3Result<BTreeSet<Uid>> {
    let mut found = BTreeSet::from([context.user.uid]);
    let mut next = Some(Vec::new());
    while let Some(from) = next {
        let query = KeyQuery {
            name_prefix: UPLOADS_PREFIX.into(),
            from,
            limit: LISTED_KEYS_MAX as u32,
            ..buckets::query(context, bucket, dir)
        };
        let page = match context.client.list_keys(query).await {
            Ok(page) => page,
            Err(error) if is_out_of_reach(&error) => break,
            Err(error) => return Err(error::from_cluster(error)),
        };
        let open = page.entries.iter().filter(|entry| !entry.is_denied);
        found.extend(open.filter_map(|entry| uploader(entry.key.strip_suffix(b"/")?)));
        next = page.next;
    }
    Ok(found)
}

/// The keys of the subdirectories of a bucket that hold an uploads directory. They come from the same index as for the
/// expiry, so this needs no walk.
pub(super) async fn directories_with_uploads(
    client: &Client,
    bucket: InodeId,
) -> Result<BTreeSet<String>> {
    let ReadReply::Settled(settled) = client.read(Read::Settled { dir: bucket }).await? else {
        return Err(Error::bug("the metaserver did not reply with directories"));
    };
    let mut found = BTreeSet::new();
    for some in settled.chunks(PATHS_AT_ONCE) {
        let read = Read::Paths {
            view: View::Live,
            base: bucket,
            inodes: some.iter().map(|settled| settled.dir).collect(),
        };
        let ReadReply::Paths(paths) = client.read(read).await? else {
            return Err(Error::bug("the metaserver did not reply with paths"));
        };
        found.extend(paths.iter().flatten().filter_map(|path| {
            let (dir, name) = std::str::from_utf8(path).ok()?.rsplit_once('/')?;
            uploader(name.as_bytes()).map(|_| format!("{dir}/"))
        }));
    }
    Ok(found)
}
