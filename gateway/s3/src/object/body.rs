//! Reads the body of an object or a part, and verifies it before it can be committed.

use super::checksum::{Algorithm, Checksum};
use super::digest::{Digest, hex};
use crate::error::custom;
use crate::request::FileLength;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use http::{HeaderMap, StatusCode};
use s3s::dto::StreamingBlob;
use s3s::stream::ByteStream;
use s3s::stream::aws_chunked_stream::AwsChunkedStreamError;
use s3s::stream::upload_stream::UploadStreamError;
use s3s::{S3Error, S3ErrorCode, S3Result, StdError, TrailingHeaders, s3_error};

/// The largest body, as in S3.
const LEN_MAX: u64 = 5 << 30;

/// The start of the names of headers and trailers that hold a checksum.
const CHECKSUM_PREFIX: &str = "x-amz-checksum-";

/// A request body, with the length and checksums that its headers declare.
pub(crate) struct Upload {
    /// The length in bytes, or the greatest allowed one for the file of a form.
    pub len: u64,
    /// The least allowed length for the file of a form.
    len_min: Option<u64>,
    has_ended: bool,
    /// The checksum to compute. A caller may choose one if the request does not.
    pub algorithm: Option<Algorithm>,
    /// The ETag that `Content-MD5` implies.
    etag: Option<String>,
    /// The checksum in the headers.
    checksum: Option<Checksum>,
    /// The name of the trailer that holds a checksum.
    trailer: Option<String>,
    trailers: Option<TrailingHeaders>,
    body: Option<StreamingBlob>,
    /// Bytes that were received but not returned in a block yet.
    pending: Bytes,
    /// The number of bytes that were not received yet.
    missing: u64,
}

/// Takes the [`Upload`] out of a request that puts an object or a part.
macro_rules! take_upload {
    ($request:expr) => {
        $crate::object::Upload::new(
            &$request.headers,
            $request.input.body.take(),
            $request.extensions.remove(),
            $request.extensions.remove(),
        )
    };
}

pub(crate) use take_upload;

fn text<'a>(headers: &'a HeaderMap, name: &str) -> S3Result<Option<&'a str>> {
    match headers.get(name).map(|value| value.to_str()).transpose() {
        Ok(text) => Ok(text.map(str::trim)),
        Err(_) => Err(s3_error!(InvalidArgument, "the header {name} is not ASCII")),
    }
}

fn declared_len(headers: &HeaderMap, body: Option<&StreamingBlob>) -> S3Result<u64> {
    let decoded = text(headers, "x-amz-decoded-content-length")?;
    let len: Option<u64> = match (decoded.or(text(headers, "content-length")?), body) {
        (Some(text), _) => text.parse().ok(),
        (None, Some(body)) => body.remaining_length().exact().map(|len| len as u64),
        (None, None) => Some(0),
    };
    match len {
        Some(len) if len <= LEN_MAX => Ok(len),
        Some(_) => Err(s3_error!(
            EntityTooLarge,
            "one request is limited to 5 GiB: use a multipart upload with smaller parts"
        )),
        None => Err(s3_error!(
            MissingContentLength,
            "the request needs a valid Content-Length"
        )),
    }
}

fn declared_etag(headers: &HeaderMap) -> S3Result<Option<String>> {
    match text(headers, "content-md5")?.map(|text| BASE64_STANDARD.decode(text)) {
        None => Ok(None),
        Some(Ok(md5)) if md5.len() == 16 => Ok(Some(hex(&md5))),
        Some(_) => Err(s3_error!(
            InvalidDigest,
            "Content-MD5 must be 16 bytes in base64"
        )),
    }
}

/// The checksums in the headers. An unknown algorithm is refused, because the client relies on the check.
fn declared_checksums(headers: &HeaderMap) -> S3Result<Vec<Checksum>> {
    let mut checksums = Vec::new();
    for name in headers.keys() {
        match name.as_str().strip_prefix(CHECKSUM_PREFIX) {
            None | Some("algorithm" | "mode" | "type") => {}
            Some(algorithm) => checksums.push(Checksum {
                algorithm: Algorithm::parse(algorithm)?,
                value: text(headers, name.as_str())?.unwrap_or_default().to_owned(),
            }),
        }
    }
    Ok(checksums)
}

pub(crate) fn body_error(error: StdError) -> S3Error {
    let error = match error.downcast::<S3Error>() {
        Ok(error) => return *error,
        Err(error) => error,
    };
    // The streams of s3s wrap the errors of the connection.
    let cause = error
        .source()
        .and_then(|cause| cause.downcast_ref::<S3Error>());
    if matches!(
        error.downcast_ref(),
        Some(UploadStreamError::Sha256Mismatch)
    ) {
        let text = "the body does not match x-amz-content-sha256: nothing was stored";
        custom("XAmzContentSHA256Mismatch", StatusCode::BAD_REQUEST, text)
    } else if matches!(
        error.downcast_ref(),
        Some(AwsChunkedStreamError::SignatureMismatch)
    ) {
        s3_error!(
            SignatureDoesNotMatch,
            "a chunk of the body has a wrong signature: nothing was stored"
        )
    } else if cause.is_some_and(|cause| *cause.code() == S3ErrorCode::RequestTimeout) {
        s3_error!(RequestTimeout, "the body stalled: nothing was stored")
    } else {
        s3_error!(
            IncompleteBody,
            "cannot read the body, so nothing was stored: {error}"
        )
    }
}

impl Upload {
    pub(crate) fn new(
        headers: &HeaderMap,
        body: Option<StreamingBlob>,
        trailers: Option<TrailingHeaders>,
        form: Option<FileLength>,
    ) -> S3Result<Upload> {
        let (len_min, len) = match form {
            Some(FileLength(allowed)) => (Some(*allowed.start()), LEN_MAX.min(*allowed.end())),
            None => (None, declared_len(headers, body.as_ref())?),
        };
        let trailer = text(headers, "x-amz-trailer")?.map(str::to_ascii_lowercase);
        let mut checksums = declared_checksums(headers)?;
        if checksums.len() + usize::from(trailer.is_some()) > 1 {
            return Err(s3_error!(
                InvalidRequest,
                "the request has several x-amz-checksum values: send only one"
            ));
        }
        let checksum = checksums.pop();
        let name = match (&checksum, &trailer) {
            (Some(checksum), _) => Some(checksum.algorithm.name()),
            (None, Some(trailer)) => Some(trailer.trim_start_matches(CHECKSUM_PREFIX)),
            (None, None) => text(headers, "x-amz-sdk-checksum-algorithm")?,
        };
        let algorithm = name.map(Algorithm::parse).transpose()?;
        Ok(Upload {
            len,
            len_min,
            has_ended: false,
            algorithm,
            etag: declared_etag(headers)?,
            checksum,
            trailer,
            trailers,
            body,
            pending: Bytes::new(),
            missing: len,
        })
    }

    /// Receives more bytes, or returns `None` at the end of a body that has the declared length.
    async fn receive_more(&mut self) -> S3Result<Option<Bytes>> {
        let next = match &mut self.body {
            Some(body) => body.next().await.transpose().map_err(body_error)?,
            None => None,
        };
        match next {
            Some(bytes) if bytes.len() as u64 <= self.missing => {
                self.missing -= bytes.len() as u64;
                Ok(Some(bytes))
            }
            None if self.len - self.missing >= self.len_min.unwrap_or(self.len) => Ok(None),
            Some(_) if self.len_min.is_some() => Err(s3_error!(
                EntityTooLarge,
                "the file of this form is limited to {} bytes: nothing was stored",
                self.len
            )),
            None if self.len_min.is_some() => Err(s3_error!(
                EntityTooSmall,
                "the file is shorter than the policy of the form allows: nothing was stored"
            )),
            _ => Err(s3_error!(
                IncompleteBody,
                "the body does not have the declared length of {} bytes: nothing was stored",
                self.len
            )),
        }
    }

    /// The most bytes that can still follow.
    pub(super) fn left(&self) -> u64 {
        self.missing + self.pending.len() as u64
    }

    /// Whether the stream has ended, and so has passed the checks of its signature.
    pub(super) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Receives until `block` has `len` bytes or the body has ended. Cancel-safe.
    pub(super) async fn fill(&mut self, block: &mut BytesMut, len: usize) -> S3Result<()> {
        while !self.has_ended && (block.len() < len || self.left() == 0) {
            if self.pending.is_empty() {
                match self.receive_more().await? {
                    Some(bytes) => self.pending = bytes,
                    None => self.has_ended = true,
                }
            }
            let missing = len - block.len();
            block.reserve(missing);
            block.extend_from_slice(&self.pending.split_to(self.pending.len().min(missing)));
        }
        Ok(())
    }

    /// Compares the digest of the whole body with the MD5 and checksum that the client sent.
    pub(super) fn verify(&self, digest: &Digest) -> S3Result<()> {
        let mismatch = |what: &str| {
            s3_error!(
                BadDigest,
                "the body does not match its {what}: nothing was stored"
            )
        };
        if self.etag.as_ref().is_some_and(|etag| *etag != digest.etag) {
            return Err(mismatch("Content-MD5"));
        }
        let sent = match &self.trailer {
            Some(name) => Some(self.trailer_value(name)?),
            None => self.checksum.as_ref().map(|sent| sent.value.clone()),
        };
        let computed = digest.checksum.as_ref().map(|computed| &computed.value);
        if sent.is_some_and(|sent| Some(&sent) != computed) {
            return Err(mismatch("x-amz-checksum"));
        }
        Ok(())
    }

    fn trailer_value(&self, name: &str) -> S3Result<String> {
        let trailers = self.trailers.as_ref().and_then(TrailingHeaders::take);
        match text(&trailers.unwrap_or_default(), name)? {
            Some(value) => Ok(value.to_owned()),
            None => Err(s3_error!(
                IncompleteBody,
                "the declared trailer {name} is missing: nothing was stored"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::BLOCK_LEN;
    use crate::object::hashing::Hashing;
    use http::HeaderValue;
    use std::io;

    const MD5: (&str, &str) = ("content-md5", "JfnnlDI7RTiF9RgfG2JNCw==");
    const CRC32: (&str, &str) = ("x-amz-checksum-crc32", "y/Q5Jg==");

    fn piece(text: &'static str) -> io::Result<Bytes> {
        Ok(Bytes::from_static(text.as_bytes()))
    }

    /// Does what `receive` does without a cluster, and returns the blocks.
    async fn read(
        len: usize,
        declared: &[(&'static str, &'static str)],
        pieces: Vec<io::Result<Bytes>>,
    ) -> Result<Vec<Bytes>, S3ErrorCode> {
        let mut headers = HeaderMap::new();
        headers.insert("content-length", HeaderValue::from(len));
        for (name, value) in declared {
            headers.insert(*name, HeaderValue::from_static(value));
        }
        let code = |error: S3Error| error.code().clone();
        let body = StreamingBlob::wrap(futures::stream::iter(pieces));
        let mut upload = Upload::new(&headers, Some(body), None, None).map_err(code)?;
        let (mut blocks, mut hashing) = (Vec::new(), Hashing::new(upload.algorithm));
        while !upload.has_ended() {
            let mut block = BytesMut::new();
            upload.fill(&mut block, BLOCK_LEN).await.map_err(code)?;
            let block = block.freeze();
            hashing = hashing.update(block.clone()).await.unwrap();
            blocks.extend((!block.is_empty()).then_some(block));
        }
        upload
            .verify(&hashing.finish().await.unwrap())
            .map_err(code)?;
        Ok(blocks)
    }

    #[tokio::test]
    async fn a_body_is_accepted_only_if_it_is_as_declared() {
        let pieces = vec![piece("1234"), piece(""), piece("56789")];
        assert_eq!(read(9, &[MD5, CRC32], pieces).await.unwrap(), ["123456789"]);
        assert_eq!(read(0, &[], Vec::new()).await, Ok(Vec::new()));
        let trailer = ("x-amz-trailer", "x-amz-checksum-crc32");
        for (len, declared, expected) in [
            (9, vec![MD5], S3ErrorCode::BadDigest),
            (9, vec![CRC32], S3ErrorCode::BadDigest),
            (9, vec![("content-md5", "abc")], S3ErrorCode::InvalidDigest),
            (9, vec![trailer], S3ErrorCode::IncompleteBody),
            (
                9,
                vec![("x-amz-checksum-sha512", "a")],
                S3ErrorCode::InvalidRequest,
            ),
            (8, vec![], S3ErrorCode::IncompleteBody),
            (10, vec![], S3ErrorCode::IncompleteBody),
            (6 << 30, vec![], S3ErrorCode::EntityTooLarge),
        ] {
            let result = read(len, &declared, vec![piece("123456780")]).await;
            assert_eq!(result, Err(expected), "{len} {declared:?}");
        }
    }

    #[test]
    fn the_errors_of_signed_streams_have_their_own_codes() {
        let stalled = || StdError::from(s3_error!(RequestTimeout));
        let cases: [(StdError, &str); 6] = [
            (
                UploadStreamError::Sha256Mismatch.into(),
                "XAmzContentSHA256Mismatch",
            ),
            (
                UploadStreamError::Underlying(stalled()).into(),
                "RequestTimeout",
            ),
            (UploadStreamError::Incomplete.into(), "IncompleteBody"),
            (
                AwsChunkedStreamError::SignatureMismatch.into(),
                "SignatureDoesNotMatch",
            ),
            (
                AwsChunkedStreamError::Underlying(stalled()).into(),
                "RequestTimeout",
            ),
            (
                AwsChunkedStreamError::LengthMismatch.into(),
                "IncompleteBody",
            ),
        ];
        for (error, code) in cases {
            assert_eq!(body_error(error).code().as_str(), code);
        }
    }

    #[tokio::test]
    async fn an_error_after_the_last_byte_fails_the_body() {
        let len = BLOCK_LEN;
        let pieces = vec![Ok(vec![7; len].into()), Err(io::Error::other("late"))];
        assert_eq!(
            read(len, &[], pieces).await,
            Err(S3ErrorCode::IncompleteBody)
        );
    }

    #[tokio::test]
    async fn pieces_are_gathered_into_blocks() {
        let data: Bytes = (0..2_100_000_u32).map(|at| (at % 251) as u8).collect();
        let pieces = data.chunks(700_000).map(|piece| Ok(data.slice_ref(piece)));
        let blocks = read(data.len(), &[], pieces.collect()).await.unwrap();
        let lens: Vec<usize> = blocks.iter().map(Bytes::len).collect();
        assert_eq!(lens, [1 << 20, 1 << 20, 2_848]);
        assert!(blocks.concat() == data);
    }
}
