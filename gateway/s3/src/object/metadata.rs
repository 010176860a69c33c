//! The headers, user metadata and tags of an object, their limits, and their stored form.
//!
//! Headers and tags are each stored as a JSON object of strings. Any user who may write the file can also write these
//! attributes, so values that cannot be sent are left out when they are read.

use crate::access::CannedAcl;
use crate::error::not_implemented;
use crate::request::ContentHeaders;
use http::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::percent_decode_str;
use quarry_common::wire::meta::object::{fingerprint, stamped_digest};
use quarry_common::wire::meta::{Attr, FileKind};
use s3s::dto::{HeadObjectOutput, StorageClass, Timestamp, TimestampFormat};
use s3s::{S3Error, S3Result, s3_error};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};

/// The start of the header names of user metadata.
const USER_PREFIX: &str = "x-amz-meta-";

/// Parts of the names under which clients such as rclone and s3cmd store the checksum or time of a file.
const CONTENT_WORDS: [&str; 8] = [
    "md5",
    "sha1",
    "sha256",
    "sha512",
    "crc",
    "checksum",
    "mtime",
    "s3cmd-attrs",
];

/// The content type of an object that was stored without one.
const DEFAULT_CONTENT_TYPE: &str = "application/octet-stream";

/// The limits of S3: bytes of user metadata and of all stored headers, tags, and characters of a tag.
const USER_LEN_MAX: usize = 2 << 10;
const HEADERS_LEN_MAX: usize = 8 << 10;
const TAGS_MAX: usize = 10;
const TAG_KEY_LEN_MAX: usize = 128;
const TAG_VALUE_LEN_MAX: usize = 256;

/// Names and values.
pub(super) type Pairs = BTreeMap<String, String>;

/// The headers, tags and ACL that a client stores with an object.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Metadata {
    /// By lower-case header name, including user metadata.
    pub headers: Pairs,
    pub tags: Pairs,
    /// The ACL that a new object gets. It is stored apart from the rest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acl: Option<CannedAcl>,
}

/// The fields that all requests to create an object share.
#[derive(Default)]
pub(crate) struct Requested {
    pub content: ContentHeaders,
    pub user: Option<HashMap<String, String>>,
    pub tagging: Option<String>,
    pub acl: Option<CannedAcl>,
    pub storage_class: Option<StorageClass>,
    pub has_encryption: bool,
    pub has_lock: bool,
    pub has_redirect: bool,
}

/// Takes the [`Metadata`] out of the input of a put, a copy or the start of a multipart upload.
macro_rules! take_metadata {
    ($context:expr, $request:expr, $input:expr) => {
        $crate::object::Metadata::new($crate::object::Requested {
            content: $request.extensions.remove().unwrap_or_default(),
            user: $input.metadata.take(),
            tagging: $input.tagging.take(),
            acl: $crate::access::CannedAcl::requested($context, &$request.headers)?,
            storage_class: $input.storage_class.take(),
            has_encryption: $input.server_side_encryption.is_some()
                || $input.sse_customer_algorithm.is_some()
                || $input.sse_customer_key.is_some()
                || $input.ssekms_key_id.is_some(),
            has_lock: $input.object_lock_mode.is_some()
                || $input.object_lock_retain_until_date.is_some()
                || $input.object_lock_legal_hold_status.is_some(),
            has_redirect: $input.website_redirect_location.is_some(),
        })
    };
}

pub(crate) use take_metadata;

impl Requested {
    fn check_supported(&self) -> S3Result<()> {
        let class = self.storage_class.as_ref();
        let is_standard = class.is_none_or(|class| {
            matches!(
                class.as_str(),
                StorageClass::STANDARD | StorageClass::REDUCED_REDUNDANCY
            )
        });
        let features = [
            (!is_standard, "a storage class other than STANDARD"),
            (self.has_encryption, "server-side encryption"),
            (self.has_lock, "object lock"),
            (self.has_redirect, "a website redirect"),
        ];
        match features.into_iter().find(|(is_used, _)| *is_used) {
            Some((_, what)) => Err(not_implemented(what)),
            None => Ok(()),
        }
    }
}

impl Metadata {
    /// Checks the fields of a request.
    pub(crate) fn new(requested: Requested) -> S3Result<Metadata> {
        requested.check_supported()?;
        let mut headers = requested.content.0;
        if let Some((name, encoding)) = headers.remove_entry("content-encoding") {
            headers.extend(stored_encoding(encoding).map(|encoding| (name, encoding)));
        }
        let user: Pairs = requested.user.into_iter().flatten().collect();
        let user_len = pairs_len(&user);
        if user_len > USER_LEN_MAX || user_len + pairs_len(&headers) > HEADERS_LEN_MAX {
            return Err(s3_error!(
                MetadataTooLarge,
                "user metadata is limited to {USER_LEN_MAX} bytes, and all stored headers to \
                 {HEADERS_LEN_MAX}"
            ));
        }
        for (name, value) in user {
            headers.insert(format!("{USER_PREFIX}{name}"), value);
        }
        let tags = parse_tagging(&requested.tagging.unwrap_or_default())?;
        Ok(Metadata {
            headers,
            tags,
            acl: requested.acl,
        })
    }

    /// Parses the values of `METADATA_XATTR` and `TAGS_XATTR`.
    pub(super) fn decode(headers: &[u8], tags: &[u8]) -> Metadata {
        let mut headers = decode(headers);
        // s3s encodes the values of user metadata that a header cannot hold.
        headers.retain(|name, value| {
            HeaderName::from_bytes(name.as_bytes()).is_ok()
                && (name.starts_with(USER_PREFIX)
                    || HeaderValue::from_bytes(value.as_bytes()).is_ok())
        });
        let tags = decode(tags);
        Metadata {
            headers,
            tags,
            acl: None,
        }
    }

    /// Drops the user metadata that describes other contents than the file has now. Clients trust the checksums and times
    /// in it, because in S3 it never outlives the contents.
    pub(super) fn without_stale(mut self, attr: &Attr, stamp: &[u8]) -> Metadata {
        if self.headers.is_empty()
            || attr.kind == FileKind::Directory
            || stamped_digest(attr, stamp).is_some()
        {
            return self;
        }
        let is_same_inode = stamp.starts_with(format!("{}.", attr.inode).as_bytes());
        if !is_same_inode && stamp.ends_with(&fingerprint(attr)) {
            return self;
        }
        // Any other file may be an unchanged copy, which needs the rest: it can hold the key of client-side encryption.
        // A file that was restored into a new cluster can have its old inode number, but is younger than its contents.
        let is_edited = is_same_inode && attr.mtime > attr.btime;
        let is_stale =
            |name: &str| is_edited || CONTENT_WORDS.iter().any(|word| name.contains(word));
        self.headers
            .retain(|name, _| !name.strip_prefix(USER_PREFIX).is_some_and(is_stale));
        self
    }

    /// The standard headers. The types of s3s cannot hold all of their values.
    pub(super) fn content_headers(&self) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(
            http::header::CONTENT_TYPE,
            HeaderValue::from_static(DEFAULT_CONTENT_TYPE),
        );
        for name in ContentHeaders::NAMES {
            if let Some(Ok(value)) = self
                .headers
                .get(name)
                .map(|text| HeaderValue::from_bytes(text.as_bytes()))
            {
                headers.insert(name, value);
            }
        }
        headers
    }

    /// A response with the user metadata.
    pub(super) fn to_output(&self) -> HeadObjectOutput {
        let user = self.headers.iter().filter_map(|(name, value)| {
            Some((name.strip_prefix(USER_PREFIX)?.to_owned(), value.clone()))
        });
        HeadObjectOutput {
            metadata: Some(user.collect()),
            ..HeadObjectOutput::default()
        }
    }
}

fn pairs_len(pairs: &Pairs) -> usize {
    let lens = pairs.iter().map(|(name, value)| name.len() + value.len());
    lens.sum()
}

/// The stored form of headers or tags. It is empty if there are none.
pub(super) fn encode(pairs: &Pairs) -> Vec<u8> {
    if pairs.is_empty() {
        Vec::new()
    } else {
        serde_json::to_vec(pairs).expect("a map of strings is valid JSON")
    }
}

fn decode(value: &[u8]) -> Pairs {
    if value.is_empty() {
        Pairs::new()
    } else {
        serde_json::from_slice(value).unwrap_or_default()
    }
}

/// Removes `aws-chunked`, which describes the request and not the object.
fn stored_encoding(encoding: String) -> Option<String> {
    if !encoding.contains("aws-chunked") {
        return Some(encoding);
    }
    let codings = encoding.split(',').map(str::trim);
    let codings: Vec<&str> = codings.filter(|coding| *coding != "aws-chunked").collect();
    (!codings.is_empty()).then(|| codings.join(", "))
}

/// Formats a time for a header.
pub(super) fn http_date(time: &Timestamp) -> Option<String> {
    let mut text = Vec::new();
    time.format(TimestampFormat::HttpDate, &mut text).ok()?;
    String::from_utf8(text).ok()
}

fn invalid_tag(why: &str) -> S3Error {
    s3_error!(InvalidTag, "invalid tags: {why}")
}

/// Parses the header `x-amz-tagging`, which is encoded like a query string.
fn parse_tagging(header: &str) -> S3Result<Pairs> {
    let unescape = |text: &str| -> S3Result<String> {
        let bytes: Vec<u8> = percent_decode_str(&text.replace('+', " ")).collect();
        String::from_utf8(bytes).map_err(|_| invalid_tag("x-amz-tagging is not encoded UTF-8"))
    };
    let mut tags = Vec::new();
    for tag in header.split('&').filter(|tag| !tag.is_empty()) {
        let (key, value) = tag.split_once('=').unwrap_or((tag, ""));
        tags.push((unescape(key)?, unescape(value)?));
    }
    check_tags(tags)
}

/// Checks the limits of a set of tags.
pub(super) fn check_tags(given: Vec<(String, String)>) -> S3Result<Pairs> {
    if given.len() > TAGS_MAX {
        return Err(invalid_tag(&format!("an object has at most {TAGS_MAX}")));
    }
    let mut tags = Pairs::new();
    for (key, value) in given {
        if !(1..=TAG_KEY_LEN_MAX).contains(&key.chars().count())
            || value.chars().count() > TAG_VALUE_LEN_MAX
        {
            return Err(invalid_tag(&format!(
                "a key has 1 to {TAG_KEY_LEN_MAX} characters, and a value at most {TAG_VALUE_LEN_MAX}"
            )));
        }
        if key.chars().chain(value.chars()).any(char::is_control) {
            return Err(invalid_tag("control characters are not allowed"));
        }
        if tags.insert(key, value).is_some() {
            return Err(invalid_tag("a key occurs twice"));
        }
    }
    Ok(tags)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::{InodeId, Version};
    use quarry_common::time::Nanos;
    use quarry_common::wire::meta::object::stamp;
    use s3s::S3ErrorCode;

    fn refusal(requested: Requested) -> S3ErrorCode {
        Metadata::new(requested).unwrap_err().code().clone()
    }

    #[test]
    fn headers_and_tags_come_back_as_they_were_sent() {
        let user = HashMap::from([("color".to_owned(), "grün".to_owned())]);
        let metadata = Metadata::new(Requested {
            content: ContentHeaders(
                [
                    ("content-encoding", "aws-chunked,gzip"),
                    ("content-type", "text/plain"),
                    ("expires", "0"),
                ]
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into(),
            ),
            user: Some(user.clone()),
            tagging: Some("a+b=c%26d&flag".to_owned()),
            ..Requested::default()
        });
        let metadata = metadata.unwrap();
        let tags = encode(&metadata.tags);
        assert_eq!(tags, br#"{"a b":"c&d","flag":""}"#);
        let stored = Metadata::decode(&encode(&metadata.headers), &tags);
        assert_eq!(stored, metadata);
        let output = stored.to_output();
        let headers = stored.content_headers();
        assert_eq!(headers["content-encoding"], "gzip");
        assert_eq!(headers["content-type"], "text/plain");
        assert_eq!(headers["expires"], "0");
        assert_eq!(output.metadata, Some(user));
    }

    #[test]
    fn user_metadata_survives_a_restore_but_not_an_edit() {
        let file = |inode, version, btime, mtime| Attr {
            inode: InodeId(inode),
            data_version: Version(version),
            btime: Nanos(btime),
            mtime: Nanos(mtime),
            ..Attr::default()
        };
        let put = file(1, 1, 10, 10);
        let stamp = [stamp(&put, b"etag"), fingerprint(&put)].concat();
        let names = ["content-type", "x-amz-meta-color", "x-amz-meta-md5chksum"];
        let stored = Metadata {
            headers: names.map(|name| (name.to_owned(), String::new())).into(),
            ..Metadata::default()
        };
        for (what, attr, kept) in [
            ("unchanged", put, 3),
            ("restored", file(2, 5, 30, 10), 3),
            ("edited", file(1, 2, 10, 20), 1),
            ("edited with its time reset", file(1, 2, 10, 10), 2),
            ("edited and then restored", file(2, 5, 30, 20), 2),
            ("restored and then edited", file(2, 6, 30, 40), 2),
        ] {
            let headers = stored.clone().without_stale(&attr, &stamp).headers;
            assert_eq!(Vec::from_iter(headers.into_keys()), names[..kept], "{what}");
        }
    }

    #[test]
    fn what_cannot_be_kept_is_refused() {
        let encrypted = Requested {
            has_encryption: true,
            ..Requested::default()
        };
        assert_eq!(refusal(encrypted), S3ErrorCode::NotImplemented);
        let long = Requested {
            user: Some(HashMap::from([("a".to_owned(), "v".repeat(USER_LEN_MAX))])),
            ..Requested::default()
        };
        assert_eq!(refusal(long), S3ErrorCode::MetadataTooLarge);
        for header in ["a=1&a=2", "=1", "a=%ff", "a=%00", "a&b&c&d&e&f&g&h&i&j&k"] {
            let error = parse_tagging(header).unwrap_err();
            assert_eq!(*error.code(), S3ErrorCode::InvalidTag, "{header}");
        }
    }

    #[test]
    fn a_malformed_attribute_does_not_make_the_object_unreadable() {
        let headers = br#"{"content-type":"a\r\nb: c","x-amz-meta-a b":"c"}"#;
        assert_eq!(Metadata::decode(headers, b"[1"), Metadata::default());
    }
}
