//! An upload in progress. All of its state is in the cluster, so any gateway can continue it.

use super::checksums::Scheme;
use super::names::{self, UploadId};
use super::sharing;
use super::upload_dir::{self, UploadDir};
use crate::context::Context;
use crate::object::{Digest, Metadata};
use crate::{buckets, error, key};
use quarry_client::Client;
use quarry_common::Error;
use quarry_common::ids::{InodeId, Uid};
use quarry_common::wire::meta::key_listing::{KeyEntry, KeyQuery};
use quarry_common::wire::meta::object::{OBJECT_XATTR, ObjectPath};
use quarry_common::wire::meta::{Attr, FileKind, Op, XattrMode};
use s3s::{S3Error, S3Result, s3_error};
use serde::{Deserialize, Serialize};

/// The extended attribute of an upload's directory that holds its [`Record`] as JSON.
pub(super) const UPLOAD_XATTR: &[u8] = b"user.s3.upload";

/// The parameters with which an upload was created.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Record {
    pub key: String,
    pub checksum: Option<Scheme>,
    pub metadata: Metadata,
}

impl Record {
    /// Reads the record of a listed directory. There is none if a gateway died while it created the upload.
    pub(super) fn of(entry: &KeyEntry) -> Option<Record> {
        serde_json::from_slice(entry.xattr.as_deref()?).ok()
    }
}

/// A part that was uploaded.
pub(super) struct Part {
    pub number: u16,
    pub attr: Attr,
    pub digest: Option<Digest>,
}

/// An upload that had not ended when it was looked up.
pub(super) struct Upload {
    pub dir: UploadDir,
    pub record: Record,
    pub uploader: Uid,
    /// The absolute path of the directory.
    path: Vec<u8>,
}

impl Upload {
    /// Starts an upload.
    pub(super) async fn create(
        context: &Context,
        bucket: &str,
        record: &Record,
    ) -> S3Result<UploadId> {
        let value = serde_json::to_vec(record).map_err(S3Error::internal_error)?;
        let client = &context.client;
        let top = buckets::find(context, bucket).await?;
        let failed = |error| error::in_bucket(error, bucket);
        let path = key::path(context.root(), bucket, &record.key)?;
        let (dir, sharing) = UploadDir::create(context, top, &path)
            .await
            .map_err(failed)?;
        let ops = vec![
            sharing.open_parts(dir.inode).map_err(failed)?,
            Op::SetXattr {
                inode: dir.inode,
                name: UPLOAD_XATTR.to_vec(),
                value,
                mode: XattrMode::Set,
            },
        ];
        upload_dir::apply(client, ops).await.map_err(failed)?;
        Ok(dir.id)
    }

    /// Looks up one of the user's uploads.
    pub(super) async fn find(
        context: &Context,
        bucket: &str,
        key: &str,
        id: &str,
    ) -> S3Result<Option<Upload>> {
        Upload::find_of(context, context.user.uid, bucket, key, id).await
    }

    async fn find_of(
        context: &Context,
        uid: Uid,
        bucket: &str,
        key: &str,
        id: &str,
    ) -> S3Result<Option<Upload>> {
        key::check(key)?;
        let place = UploadId::parse(id).and_then(|id| Some((id, id.directory(key, uid)?)));
        if let Some((id, directory)) = place {
            let query = KeyQuery {
                xattr: UPLOAD_XATTR.to_vec(),
                ..buckets::query(context, bucket, &directory)
            };
            let top = match context.client.list_keys(query).await {
                Ok(page) => Some(page.top),
                Err(error) if upload_dir::is_gone(&error) => None,
                Err(error) => return Err(error::from_cluster(error)),
            };
            if let Some(top) = top.filter(|top| upload_dir::is_own_directory(&top.attr, uid))
                && let Some(record) = Record::of(&top).filter(|record| record.key == key)
            {
                let mut path = key::bucket_path(context.root(), bucket)?;
                path.push(b'/');
                path.extend_from_slice(directory.as_bytes());
                let dir = UploadDir {
                    id,
                    inode: top.attr.inode,
                    uploads: top.attr.parent,
                };
                return Ok(Some(Upload {
                    dir,
                    record,
                    uploader: uid,
                    path,
                }));
            }
        }
        buckets::find(context, bucket).await?;
        Ok(None)
    }

    /// Like [`Upload::find`], but fails with `NoSuchUpload`.
    pub(super) async fn open(
        context: &Context,
        bucket: &str,
        key: &str,
        id: &str,
    ) -> S3Result<Upload> {
        let found = Upload::find(context, bucket, key, id).await?;
        found.ok_or_else(no_such_upload)
    }

    /// Like [`Upload::open`], but also finds the uploads that others [share](sharing) with the user.
    pub(super) async fn open_any(
        context: &Context,
        bucket: &str,
        key: &str,
        id: &str,
    ) -> S3Result<Upload> {
        if let Some(own) = Upload::find(context, bucket, key, id).await? {
            return Ok(own);
        }
        let above = UploadId::parse(id).and_then(|id| id.above(key));
        for uid in sharing::uploaders(context, bucket, above.ok_or_else(no_such_upload)?).await? {
            if uid != context.user.uid
                && let Some(upload) = Upload::find_of(context, uid, bucket, key, id).await?
            {
                return Ok(upload);
            }
        }
        Err(no_such_upload())
    }

    /// Where a part is stored. The path no longer resolves once the upload has ended.
    pub(super) fn part_path(&self, number: u16) -> ObjectPath {
        ObjectPath {
            base: InodeId::ROOT,
            bucket: self.path.clone(),
            key: names::part_name(number).into_bytes(),
        }
    }

    /// Returns up to `count` parts whose numbers are greater than `after`, in ascending order.
    pub(super) async fn parts(
        &self,
        client: &Client,
        after: u16,
        count: usize,
    ) -> S3Result<Vec<Part>> {
        let mut parts = Vec::new();
        let mut next = Some(names::part_name(after.saturating_add(1)).into_bytes());
        while let Some(from) = next.take().filter(|_| parts.len() < count) {
            let query = KeyQuery {
                base: self.dir.inode,
                path: Vec::new(),
                below: Vec::new(),
                name_prefix: Vec::new(),
                from,
                is_recursive: false,
                limit: (count - parts.len()) as u32,
                xattr: OBJECT_XATTR.to_vec(),
            };
            let page = client.list_keys(query).await.map_err(in_upload)?;
            parts.extend(page.entries.into_iter().filter_map(|entry| {
                // Other users who may remove the upload must not supply its parts.
                let is_part = entry.attr.kind == FileKind::File && entry.attr.uid == self.uploader;
                Some(Part {
                    number: names::parse_part_name(&entry.key).filter(|_| is_part)?,
                    digest: Digest::of(&entry.attr, entry.xattr.as_deref()),
                    attr: entry.attr,
                })
            }));
            next = page.next;
        }
        Ok(parts)
    }
}

pub(super) fn no_such_upload() -> S3Error {
    s3_error!(
        NoSuchUpload,
        "you have no upload with this id and key: it may have been completed or aborted, or have expired"
    )
}

/// Converts the error of an operation on an upload's directory.
pub(super) fn in_upload(error: Error) -> S3Error {
    if upload_dir::is_gone(&error) {
        no_such_upload()
    } else {
        error::from_cluster(error)
    }
}
