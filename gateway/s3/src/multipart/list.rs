//! Lists uploads by key. They are stored by id, so each page scans them all and keeps the first ones.

use super::checksums::Scheme;
use super::names::{self, UploadId};
use super::upload::{Record, UPLOAD_XATTR};
use super::{sharing, upload_dir};
use crate::context::Context;
use crate::listing::{Encoding, Selection, owner, page_size};
use crate::{buckets, error, xml};
use quarry_common::Code;
use quarry_common::ids::Uid;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::key_listing::{KEY_LEN_MAX, KeyQuery, LISTED_KEYS_MAX};
use s3s::dto::{
    ListMultipartUploadsInput, ListMultipartUploadsOutput, MultipartUpload, StorageClass,
};
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result};
use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

/// The creator, creation time and checksum scheme of an upload.
type Details = (Uid, Nanos, Option<Scheme>);

/// The first uploads and common prefixes of a selection, and one more if there is one.
struct FirstUploads<'a> {
    selection: Selection<'a>,
    /// Uploads whose key is `selection.after` are listed if their id is greater than this.
    after_id: Option<&'a str>,
    /// A common prefix has neither an id nor details.
    items: BTreeMap<(String, Option<UploadId>), Option<Details>>,
}

impl FirstUploads<'_> {
    fn offer(&mut self, key: &str, id: UploadId, details: Details) {
        let Selection {
            prefix,
            after,
            limit,
            ..
        } = self.selection;
        if !key.starts_with(prefix) {
            return;
        }
        if let Some(common) = self.selection.common_prefix(key) {
            if common > after {
                self.items.insert((common.to_owned(), None), None);
            }
        } else if key > after
            || (key == after
                && self
                    .after_id
                    .is_some_and(|marker| id.to_string().as_str() > marker))
        {
            self.items.insert((key.to_owned(), Some(id)), Some(details));
        }
        if self.items.len() > limit + 1 {
            self.items.pop_last();
        }
    }

    /// Offers all uploads of a bucket that the user can see.
    async fn scan_bucket(&mut self, context: &Context, bucket: &str) -> S3Result<()> {
        let top = buckets::find(context, bucket).await?.inode;
        let mut dirs = match sharing::directories_with_uploads(&context.client, top).await {
            // The uploads that lie on the way to the prefix are still found.
            Err(error) if error.code == Code::TooBig => BTreeSet::new(),
            found => found.map_err(|error| error::in_bucket(error, bucket))?,
        };
        dirs.retain(|dir| dir.starts_with(self.selection.prefix));
        let is_key = |dir: &&str| dir.len() <= KEY_LEN_MAX;
        dirs.extend(
            names::directories(self.selection.prefix)
                .take_while(is_key)
                .map(str::to_owned),
        );
        for dir in &dirs {
            for uid in sharing::uploaders(context, bucket, dir).await? {
                self.scan(context, bucket, dir, uid).await?;
            }
        }
        Ok(())
    }

    /// Offers the uploads that a user has started in one directory of a bucket.
    async fn scan(
        &mut self,
        context: &Context,
        bucket: &str,
        above: &str,
        uid: Uid,
    ) -> S3Result<()> {
        let dir = format!("{above}{}", names::uploads_name(uid));
        let mut next = Some(Vec::new());
        while let Some(from) = next {
            let query = KeyQuery {
                from,
                limit: LISTED_KEYS_MAX as u32,
                xattr: UPLOAD_XATTR.to_vec(),
                ..buckets::query(context, bucket, &dir)
            };
            let page = match context.client.list_keys(query).await {
                Ok(page) => page,
                Err(error) if sharing::is_out_of_reach(&error) => break,
                Err(error) => return Err(error::from_cluster(error)),
            };
            for entry in &page.entries {
                let name = entry.key.strip_suffix(b"/").unwrap_or_default();
                if let Some((id, false)) = UploadId::of_directory(name)
                    && upload_dir::is_own_directory(&entry.attr, uid)
                    && let Some(record) = Record::of(entry)
                    && id.above(&record.key) == Some(above)
                {
                    self.offer(&record.key, id, (uid, entry.attr.btime, record.checksum));
                }
            }
            next = page.next;
        }
        Ok(())
    }
}

/// Aborts the uploads below `prefix` whose time of creation `is_due`.
pub(crate) async fn abort_uploads(
    context: &Context,
    bucket: &str,
    prefix: &str,
    is_due: impl Fn(Nanos) -> bool,
) -> S3Result<()> {
    let mut after = (String::new(), String::new());
    loop {
        let selection = Selection {
            prefix,
            delimiter: "",
            after: &after.0,
            limit: LISTED_KEYS_MAX,
        };
        let mut first = FirstUploads {
            selection,
            after_id: Some(&after.1),
            items: BTreeMap::new(),
        };
        first.scan_bucket(context, bucket).await?;
        let has_more = first.items.len() > selection.limit;
        for ((key, id), details) in first.items {
            after = (key, id.map(|id| id.to_string()).unwrap_or_default());
            if details.is_some_and(|(_, created, _)| is_due(created)) {
                match super::abort(context, bucket, &after.0, &after.1).await {
                    Err(error)
                        if matches!(
                            error.code(),
                            S3ErrorCode::NoSuchUpload | S3ErrorCode::AccessDenied
                        ) => {}
                    aborted => aborted?,
                }
            }
        }
        if !has_more {
            return Ok(());
        }
    }
}

pub(crate) async fn list_multipart_uploads(
    context: &Context,
    request: S3Request<ListMultipartUploadsInput>,
) -> S3Result<S3Response<ListMultipartUploadsOutput>> {
    let input = request.input;
    let encoding = Encoding::parse(input.encoding_type.as_ref())?;
    let selection = Selection {
        prefix: input.prefix.as_deref().unwrap_or_default(),
        delimiter: input.delimiter.as_deref().unwrap_or_default(),
        after: input.key_marker.as_deref().unwrap_or_default(),
        limit: page_size("max-uploads", input.max_uploads)?,
    };
    let (slashes, canonical) = selection.without_slashes();
    let mut first = FirstUploads {
        selection: canonical,
        after_id: input
            .upload_id_marker
            .as_deref()
            .filter(|id| !id.is_empty()),
        items: BTreeMap::new(),
    };
    first.scan_bucket(context, &input.bucket).await?;
    let mut items: BTreeMap<_, _> = (first.items.into_iter())
        .map(|((key, id), details)| ((format!("{slashes}{key}"), id), details))
        .collect();
    let has_more = items.len() > selection.limit && items.pop_last().is_some();
    let last = items.last_key_value().map(|(item, _)| item.clone());
    let last = last.filter(|_| has_more);
    let mut uploads = Vec::new();
    let mut prefixes = Vec::new();
    for ((key, id), details) in items {
        let Some((id, (uid, initiated, scheme))) = id.zip(details) else {
            prefixes.push(key);
            continue;
        };
        uploads.push(MultipartUpload {
            key: Some(encoding.encode(&key)),
            upload_id: Some(id.to_string()),
            initiated: Some(SystemTime::from(initiated).into()),
            initiator: Some(super::initiator(context, uid)),
            owner: Some(owner(context, uid)),
            storage_class: Some(StorageClass::from_static(StorageClass::STANDARD)),
            checksum_algorithm: scheme.map(Scheme::name),
            checksum_type: scheme.map(Scheme::kind),
        });
    }
    Ok(xml::reply(&ListMultipartUploadsOutput {
        bucket: Some(input.bucket),
        prefix: Some(encoding.encode(selection.prefix)),
        delimiter: encoding.optional(selection.delimiter),
        key_marker: Some(encoding.encode(selection.after)),
        upload_id_marker: Some(input.upload_id_marker.unwrap_or_default()),
        max_uploads: Some(selection.limit as i32),
        is_truncated: Some(last.is_some()),
        next_key_marker: last.as_ref().map(|(key, _)| encoding.encode(key)),
        next_upload_id_marker: last.map(|(_, id)| id.map(|id| id.to_string()).unwrap_or_default()),
        uploads: Some(uploads),
        common_prefixes: encoding.common_prefixes(&prefixes),
        encoding_type: input.encoding_type,
        request_charged: None,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uploads_are_listed_by_key_and_then_by_age() {
        let id = |second: i64| UploadId::new(Nanos::from_parts(second, 0), 0, 0);
        let stored = [
            ("z", 1),
            ("d/x", 2),
            ("a", 3),
            ("d/y", 4),
            ("a", 5),
            ("b", 6),
        ];
        let marker = id(3).to_string();
        let mut first = FirstUploads {
            selection: Selection {
                prefix: "",
                delimiter: "/",
                after: "a",
                limit: 2,
            },
            after_id: Some(marker.as_str()),
            items: BTreeMap::new(),
        };
        for (key, second) in stored {
            first.offer(key, id(second), (Uid(7), Nanos(0), None));
        }
        let listed: Vec<_> = first
            .items
            .keys()
            .map(|(key, id)| (key.as_str(), *id))
            .collect();
        assert_eq!(
            listed,
            [("a", Some(id(5))), ("b", Some(id(6))), ("d/", None)]
        );
    }
}
