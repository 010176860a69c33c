//! `GetObject`, `HeadObject` and `GetObjectAttributes`. A small object costs one lookup and one read from a dataserver.

use super::conditions::{Conditions, Verdict, precondition_failed};
use super::digest::{last_modified, part_range};
use super::metadata::http_date;
use super::send::send;
use super::set_checksum;
use super::source::{Object, is_outdated, modified, open_contents};
use crate::context::Context;
use crate::error::{custom, from_cluster};
use http::header::{CACHE_CONTROL, ETAG, IF_RANGE, LAST_MODIFIED};
use http::{HeaderMap, HeaderValue, StatusCode};
use s3s::dto::{
    self, ChecksumMode, ETag, GetObjectAttributesInput, GetObjectAttributesOutput,
    GetObjectAttributesParts, GetObjectInput, GetObjectOutput, HeadObjectInput, HeadObjectOutput,
    ObjectAttributes, StorageClass, StreamingBlob,
};
use s3s::{S3Error, S3ErrorCode, S3Request, S3Response, S3Result, s3_error};
use std::ops::Range;

/// How often a get starts. A fragmented file's extents take a second request, and a log is often appended to in between.
const ATTEMPTS_MAX: u32 = 16;

/// The parameters that a get and a head share.
#[derive(Default)]
struct Selection {
    conditions: Conditions,
    range: Option<dto::Range>,
    if_range: Option<HeaderValue>,
    part_number: Option<i32>,
    wants_checksum: bool,
}

/// Takes the [`Selection`] out of a get or a head.
macro_rules! take_selection {
    ($request:expr) => {
        Selection {
            conditions: Conditions {
                if_match: $request.input.if_match.take(),
                if_none_match: $request.input.if_none_match.take(),
                if_modified_since: $request.input.if_modified_since.take(),
                if_unmodified_since: $request.input.if_unmodified_since.take(),
            },
            range: $request.input.range,
            if_range: $request.headers.remove(IF_RANGE),
            part_number: $request.input.part_number,
            wants_checksum: ($request.input.checksum_mode.take())
                .is_some_and(|mode| mode.as_str().eq_ignore_ascii_case(ChecksumMode::ENABLED)),
        }
    };
}

impl Selection {
    /// Checks the conditions, and returns the headers of the response and the bytes that belong in it.
    fn apply(&self, object: &Object) -> S3Result<(HeadObjectOutput, Range<u64>)> {
        let etag = object.etag();
        let time = last_modified(&object.attr);
        match self.conditions.evaluate(&etag, &time) {
            Verdict::Proceed => {}
            Verdict::NotModified => return Err(not_modified(object)),
            Verdict::Failed => return Err(precondition_failed()),
        }
        let size = object.size();
        let mut output = object.metadata.to_output();
        let selected = self.bytes(object)?;
        if let Some(range) = selected.as_ref().filter(|range| !range.is_empty()) {
            let first = range.start;
            let last = range.end - 1;
            output.content_range = Some(format!("bytes {first}-{last}/{size}"));
        }
        let range = selected.unwrap_or(0..size);
        // A client compares the checksum with the body, so it must cover the same bytes.
        if self.wants_checksum && range == (0..size) {
            set_checksum!(output, object.checksum());
            output.checksum_type = object.checksum().map(|checksum| checksum.kind());
        }
        if self.part_number.is_some() && !object.parts().is_empty() {
            output.parts_count = Some(object.parts().len() as i32);
        }
        output.accept_ranges = Some("bytes".to_owned());
        output.content_length = Some((range.end - range.start) as i64);
        output.e_tag = Some(ETag::Strong(etag));
        output.last_modified = Some(time);
        Ok((output, range))
    }

    /// The range or part that was asked for, or `None` for the whole object.
    fn bytes(&self, object: &Object) -> S3Result<Option<Range<u64>>> {
        let size = object.size();
        match (self.range, self.part_number) {
            (None, None) => Ok(None),
            (Some(_), Some(_)) => Err(s3_error!(
                InvalidRequest,
                "a request cannot have both a range and a part number"
            )),
            (Some(_), None) if !self.is_range_current(object) => Ok(None),
            (Some(range), None) => range.check(size).map(Some).map_err(|_| {
                s3_error!(
                    InvalidRange,
                    "the range is outside the object, which has {size} bytes"
                )
            }),
            (None, Some(number)) => match part_range(object.parts(), size, number) {
                Some(range) => Ok(Some(range)),
                None => Err(custom(
                    "InvalidPartNumber",
                    StatusCode::RANGE_NOT_SATISFIABLE,
                    format!("the object has no part {number}"),
                )),
            },
        }
    }

    /// Evaluates `If-Range`, with which a resumed download avoids joining two versions.
    fn is_range_current(&self, object: &Object) -> bool {
        self.if_range.as_ref().is_none_or(|given| {
            let date = http_date(&last_modified(&object.attr));
            *given == quoted_etag(object) || date.is_some_and(|date| *given == date)
        })
    }
}

fn quoted_etag(object: &Object) -> String {
    format!("\"{}\"", object.etag())
}

/// The response with status 304, which repeats the headers that caches need.
fn not_modified(object: &Object) -> S3Error {
    let cache_control = object.metadata.headers.get("cache-control");
    let mut headers = HeaderMap::new();
    for (name, value) in [
        (ETAG, Some(quoted_etag(object))),
        (LAST_MODIFIED, http_date(&last_modified(&object.attr))),
        (CACHE_CONTROL, cache_control.cloned()),
    ] {
        if let Some(Ok(value)) = value.map(HeaderValue::try_from) {
            headers.insert(name, value);
        }
    }
    let mut error = S3Error::new(S3ErrorCode::NotModified);
    error.set_headers(headers);
    error
}

pub(crate) async fn head_object(
    context: &Context,
    mut request: S3Request<HeadObjectInput>,
) -> S3Result<S3Response<HeadObjectOutput>> {
    let selection = take_selection!(request);
    let input = &request.input;
    let version = input.version_id.as_deref();
    let object = open_contents(context, &input.bucket, &input.key, version).await?;
    Ok(S3Response::with_headers(
        selection.apply(&object)?.0,
        object.metadata.content_headers(),
    ))
}

pub(crate) async fn get_object(
    context: &Context,
    mut request: S3Request<GetObjectInput>,
) -> S3Result<S3Response<GetObjectOutput>> {
    let selection = take_selection!(request);
    let input = &request.input;
    for _ in 0..ATTEMPTS_MAX {
        let version = input.version_id.as_deref();
        let object = open_contents(context, &input.bucket, &input.key, version).await?;
        let (head, range) = selection.apply(&object)?;
        let tags = object.metadata.tags.len();
        let headers = object.metadata.content_headers();
        match Box::pin(send(context, object, range)).await {
            Ok(body) => {
                return Ok(S3Response::with_headers(
                    with_body(head, body, tags),
                    headers,
                ));
            }
            Err(error) if is_outdated(&error) => {}
            Err(error) => return Err(from_cluster(error)),
        }
    }
    Err(modified())
}

fn with_body(head: HeadObjectOutput, body: StreamingBlob, tags: usize) -> GetObjectOutput {
    GetObjectOutput {
        body: Some(body),
        accept_ranges: head.accept_ranges,
        checksum_crc32: head.checksum_crc32,
        checksum_crc32c: head.checksum_crc32c,
        checksum_crc64nvme: head.checksum_crc64nvme,
        checksum_sha1: head.checksum_sha1,
        checksum_sha256: head.checksum_sha256,
        checksum_type: head.checksum_type,
        content_length: head.content_length,
        content_range: head.content_range,
        e_tag: head.e_tag,
        last_modified: head.last_modified,
        metadata: head.metadata,
        parts_count: head.parts_count,
        tag_count: (tags > 0).then_some(tags as i32),
        ..GetObjectOutput::default()
    }
}

pub(crate) async fn get_object_attributes(
    context: &Context,
    request: S3Request<GetObjectAttributesInput>,
) -> S3Result<S3Response<GetObjectAttributesOutput>> {
    let input = &request.input;
    let version = input.version_id.as_deref();
    let object = open_contents(context, &input.bucket, &input.key, version).await?;
    let wants = |wanted: &str| {
        let lists = input.object_attributes.iter();
        let mut names = lists.flat_map(|list| list.as_str().split(','));
        names.any(|name| name.trim() == wanted)
    };
    let checksum = object.checksum().map(|checksum| {
        let mut fields = dto::Checksum {
            checksum_type: Some(checksum.kind()),
            ..dto::Checksum::default()
        };
        set_checksum!(fields, Some(checksum));
        fields
    });
    let parts = (!object.parts().is_empty()).then(|| GetObjectAttributesParts {
        total_parts_count: Some(object.parts().len() as i32),
        ..GetObjectAttributesParts::default()
    });
    Ok(S3Response::new(GetObjectAttributesOutput {
        checksum: checksum.filter(|_| wants(ObjectAttributes::CHECKSUM)),
        // s3s adds no quotes in this response.
        e_tag: wants(ObjectAttributes::ETAG).then(|| ETag::Strong(quoted_etag(&object))),
        last_modified: Some(last_modified(&object.attr)),
        object_parts: parts.filter(|_| wants(ObjectAttributes::OBJECT_PARTS)),
        object_size: wants(ObjectAttributes::OBJECT_SIZE).then_some(object.size() as i64),
        storage_class: wants(ObjectAttributes::STORAGE_CLASS)
            .then(|| StorageClass::from_static(StorageClass::STANDARD)),
        ..GetObjectAttributesOutput::default()
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::{Algorithm, Checksum, Digest, Metadata};
    use quarry_common::wire::meta::Attr;

    fn object() -> Object {
        Object {
            attr: Attr {
                size: 23,
                ..Attr::default()
            },
            digest: Some(Digest {
                etag: "abc-3".to_owned(),
                checksum: Some(Checksum::new(Algorithm::Crc32, &[1, 2, 3, 4])),
                parts: vec![10, 10, 3],
            }),
            metadata: Metadata::default(),
            extents: None,
        }
    }

    fn select(range: &str, if_range: Option<&'static str>) -> S3Result<HeadObjectOutput> {
        let selection = Selection {
            range: Some(dto::Range::parse(range).unwrap()),
            if_range: if_range.map(HeaderValue::from_static),
            wants_checksum: true,
            ..Selection::default()
        };
        selection.apply(&object()).map(|(output, _)| output)
    }

    #[test]
    fn a_range_is_cut_at_the_end_and_has_no_checksum() {
        for range in ["bytes=20-", "bytes=20-99", "bytes=-3"] {
            let output = select(range, Some("\"abc-3\"")).unwrap();
            assert_eq!(output.content_range.as_deref(), Some("bytes 20-22/23"));
            assert_eq!(output.content_length, Some(3));
            assert_eq!(output.checksum_crc32, None);
        }
        let error = select("bytes=23-", None).unwrap_err();
        assert_eq!(*error.code(), S3ErrorCode::InvalidRange);
    }

    #[test]
    fn a_download_of_another_version_starts_again() {
        let output = select("bytes=20-", Some("\"other\"")).unwrap();
        assert_eq!(output.content_range, None);
        assert_eq!(output.content_length, Some(23));
        assert_eq!(output.checksum_crc32.as_deref(), Some("AQIDBA=="));
    }

    #[test]
    fn a_part_is_served_as_a_range() {
        let selection = Selection {
            part_number: Some(2),
            ..Selection::default()
        };
        let (output, range) = selection.apply(&object()).unwrap();
        assert_eq!((output.parts_count, range), (Some(3), 10..20));
    }
}
