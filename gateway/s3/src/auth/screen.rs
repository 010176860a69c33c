//! Checks the head of a request before its signature is verified.
//!
//! The signature must cover the host and the `x-amz-*` headers, or the holder of a presigned upload URL could choose
//! another bucket, or add `x-amz-copy-source` and so read other objects. s3s does not require the host, and has
//! other error codes for malformed dates and credentials.

use crate::request::Query;
use http::header::{AUTHORIZATION, HeaderMap, HeaderName, HeaderValue};
use s3s::region::Region;
use s3s::{S3Error, S3Result, s3_error};
use std::time::Duration;

const ALGORITHM: &str = "AWS4-HMAC-SHA256";

/// A signature in a header covers this value as the payload hash. In a presigned request it only adds a check.
const PAYLOAD_HASH: &str = "x-amz-content-sha256";

/// The prefixes of the headers that SDKs move into the query of a presigned URL. Checksums are left out, because some
/// SDKs add that of an empty body.
const HOISTED: [&str; 10] = [
    "x-amz-acl",
    "x-amz-copy-source",
    "x-amz-grant-",
    "x-amz-meta-",
    "x-amz-metadata-directive",
    "x-amz-object-lock-",
    "x-amz-server-side-encryption",
    "x-amz-storage-class",
    "x-amz-tagging",
    "x-amz-write-offset-bytes",
];

/// The parts of a Signature V4 that are checked here.
struct Signature<'a> {
    credential: &'a str,
    date: &'a str,
    /// The names, separated by semicolons.
    signed_headers: &'a str,
}

/// How a request claims to be signed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Signing {
    Anonymous,
    Version2,
    Version4,
    /// With Signature V4, for a region whose name s3s refuses, such as the `US` of s3cmd.
    InvalidRegion,
}

/// Refuses a signature that does not claim to cover everything that the gateway acts on. Turns the `x-amz-*` parameters
/// of a presigned URL back into headers.
pub(crate) fn screen(
    headers: &mut HeaderMap,
    query: &Query,
    presigned_life_max: Duration,
) -> S3Result<Signing> {
    let is_presigned = query.get("X-Amz-Signature").is_some();
    let signature = match (
        headers.get(AUTHORIZATION),
        is_presigned,
        query.get("Signature"),
    ) {
        (None, false, None) => return Ok(Signing::Anonymous),
        // This signature covers the parameters as headers.
        (None, false, Some(_)) => {
            return restore_headers(query, &["x-amz-"], headers).map(|()| Signing::Version2);
        }
        (Some(value), false, None) if value.as_bytes().starts_with(b"AWS ") => {
            return Ok(Signing::Version2);
        }
        (Some(value), false, None) => from_header(value, headers)?,
        (None, true, None) => from_query(query, presigned_life_max)?,
        _ => {
            return Err(s3_error!(
                InvalidArgument,
                "a request may have only one signature, in its Authorization header or in its URL"
            ));
        }
    };
    let signing = signature.check_scope()?;
    signature.check_coverage(headers)?;
    if is_presigned {
        restore_headers(query, &HOISTED, headers)?;
    }
    Ok(signing)
}

fn not_version_4() -> S3Error {
    s3_error!(
        InvalidRequest,
        "unknown signature algorithm: expected Signature V4 ({ALGORITHM}) or V2"
    )
}

fn from_header<'a>(
    authorization: &'a HeaderValue,
    headers: &'a HeaderMap,
) -> S3Result<Signature<'a>> {
    let text = authorization.to_str().unwrap_or_default();
    let Some((ALGORITHM, fields)) = text.split_once(' ') else {
        return Err(not_version_4());
    };
    // To s3s, a space before a comma is part of a header's name. Trimming it would count that header as signed.
    let mut fields = fields.split(',').map(str::trim_start);
    let mut field = |name: &str| fields.next().and_then(|field| field.strip_prefix(name));
    let (Some(credential), Some(signed_headers), Some(_)) = (
        field("Credential="),
        field("SignedHeaders="),
        field("Signature="),
    ) else {
        return Err(s3_error!(
            AuthorizationHeaderMalformed,
            "expected Credential, SignedHeaders and Signature in the Authorization header"
        ));
    };
    let date = headers
        .get("x-amz-date")
        .and_then(|date| date.to_str().ok());
    Ok(Signature {
        credential,
        date: date.unwrap_or_default(),
        signed_headers,
    })
}

fn from_query(query: &Query, life_max: Duration) -> S3Result<Signature<'_>> {
    let parameter = |name: &str| {
        let missing = || {
            s3_error!(
                AuthorizationQueryParametersError,
                "the presigned URL has no {name}"
            )
        };
        query.get(name).ok_or_else(missing)
    };
    if parameter("X-Amz-Algorithm")? != ALGORITHM {
        return Err(not_version_4());
    }
    if life_max.is_zero() {
        return Err(s3_error!(
            AccessDenied,
            "this gateway accepts no presigned URLs"
        ));
    }
    let life = parameter("X-Amz-Expires")?;
    let life_max = life_max.as_secs();
    if !life.parse::<u64>().is_ok_and(|life| life <= life_max) {
        return Err(s3_error!(
            AuthorizationQueryParametersError,
            "X-Amz-Expires must be at most {life_max} seconds: presign the URL for a shorter time"
        ));
    }
    Ok(Signature {
        credential: parameter("X-Amz-Credential")?,
        date: parameter("X-Amz-Date")?,
        signed_headers: parameter("X-Amz-SignedHeaders")?,
    })
}

impl Signature<'_> {
    fn check_scope(&self) -> S3Result<Signing> {
        if !has_form(self.date, "00000000T000000Z") {
            return Err(s3_error!(
                AccessDenied,
                "expected an x-amz-date of the form YYYYMMDDTHHMMSSZ"
            ));
        }
        let parts: Vec<&str> = self.credential.split('/').collect();
        match parts[..] {
            [_, day, region, "s3", "aws4_request"] if has_form(day, "00000000") => {
                Ok(if region.is_empty() || Region::new(region.into()).is_ok() {
                    Signing::Version4
                } else {
                    Signing::InvalidRegion
                })
            }
            _ => Err(s3_error!(
                AuthorizationHeaderMalformed,
                "expected a credential of the form ACCESS_KEY/YYYYMMDD/REGION/s3/aws4_request"
            )),
        }
    }

    fn check_coverage(&self, headers: &HeaderMap) -> S3Result<()> {
        let is_listed = |name: &str| self.signed_headers.split(';').any(|signed| signed == name);
        for (name, value) in headers {
            let name = name.as_str();
            // The host can name the bucket.
            if name != "host" && !name.starts_with("x-amz-") {
                continue;
            }
            // s3s would report this as a wrong signature.
            if str::from_utf8(value.as_bytes()).is_err() {
                return Err(s3_error!(InvalidArgument, "the header {name} is not UTF-8"));
            }
            if name != PAYLOAD_HASH && !is_listed(name) {
                return Err(s3_error!(
                    AccessDenied,
                    "the header {name} is not signed: sign it, or leave it out"
                ));
            }
        }
        Ok(())
    }
}

/// Whether `text` equals `form`, in which `0` stands for any digit.
fn has_form(text: &str, form: &str) -> bool {
    let fits =
        |(byte, wanted): (u8, u8)| byte == wanted || (wanted == b'0' && byte.is_ascii_digit());
    text.len() == form.len() && text.bytes().zip(form.bytes()).all(fits)
}

/// The signature covers the query. Without this, a presigned copy would store an empty object.
fn restore_headers(query: &Query, prefixes: &[&str], headers: &mut HeaderMap) -> S3Result<()> {
    for (name, value) in &query.0 {
        let name = name.to_ascii_lowercase();
        if !prefixes.iter().any(|prefix| name.starts_with(prefix)) {
            continue;
        }
        let invalid = || {
            s3_error!(
                InvalidArgument,
                "invalid parameter '{}'",
                name.escape_debug()
            )
        };
        let header = HeaderName::from_bytes(name.as_bytes()).map_err(|_| invalid())?;
        let value = HeaderValue::from_bytes(value.as_bytes()).map_err(|_| invalid())?;
        if !headers.contains_key(&header) {
            headers.try_insert(header, value).map_err(|_| invalid())?;
        }
    }
    Ok(())
}

/// Removes the headers that [`screen`] has restored and that the signature covers only as parameters. s3s would refuse
/// them as unsigned.
pub(super) fn take_restored(headers: &mut HeaderMap, query: &Query) -> HeaderMap {
    let mut restored = HeaderMap::new();
    let (Some(_), Some(listed)) = (
        query.get("X-Amz-Signature"),
        query.get("X-Amz-SignedHeaders"),
    ) else {
        return restored;
    };
    for (name, _) in &query.0 {
        if let Ok(header) = HeaderName::from_bytes(name.as_bytes())
            && HOISTED
                .iter()
                .any(|prefix| header.as_str().starts_with(prefix))
            && !listed.split(';').any(|signed| header == signed)
            && let Some(value) = headers.remove(&header)
        {
            restored.insert(header, value);
        }
    }
    restored
}

/// Refuses the malformed encoded word `=?=` (RFC 2047). s3s does so only in a value that starts and ends like one.
pub(crate) fn check_metadata(headers: &HeaderMap) -> S3Result<()> {
    for (name, value) in headers {
        if !name.as_str().starts_with("x-amz-meta-") {
            continue;
        }
        let text = String::from_utf8_lossy(value.as_bytes());
        if text.split_whitespace().any(|word| word == "=?=") {
            return Err(s3_error!(
                InvalidArgument,
                "the header {name} has an invalid encoded word"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::Request;
    use s3s::S3ErrorCode::{self, *};

    const HOUR: Duration = Duration::from_secs(3_600);
    const CREDENTIAL: &str = "KEY/20260102/us-east-1/s3/aws4_request";

    fn request(query: &str, headers: &[(&str, &str)]) -> Request<()> {
        let mut builder = Request::post(format!("/bucket/key?{query}")).header("host", "localhost");
        for (name, value) in headers {
            builder = builder.header(*name, *value);
        }
        builder.body(()).unwrap()
    }

    fn signed(credential: &str, signed: &str, more: &[(&str, &str)]) -> Request<()> {
        let authorization =
            format!("{ALGORITHM} Credential={credential}, SignedHeaders={signed},Signature=0");
        let mut headers = vec![
            ("authorization", authorization.as_str()),
            ("x-amz-date", "20260102T030405Z"),
            (PAYLOAD_HASH, "UNSIGNED-PAYLOAD"),
        ];
        headers.extend_from_slice(more);
        request("", &headers)
    }

    fn presigned(life: &str) -> String {
        format!(
            "X-Amz-Algorithm={ALGORITHM}&X-Amz-Credential={}&X-Amz-Date=20260102T030405Z&X-Amz-Expires={life}\
             &X-Amz-SignedHeaders=host&X-Amz-Signature=0",
            CREDENTIAL.replace('/', "%2F")
        )
    }

    fn screen(request: &mut Request<()>, life: Duration) -> S3Result<Signing> {
        let query = Query::of(request.uri());
        let signing = super::screen(request.headers_mut(), &query, life)?;
        check_metadata(request.headers()).map(|()| signing)
    }

    fn refusal(mut request: Request<()>) -> Option<S3ErrorCode> {
        let error = screen(&mut request, HOUR).err()?;
        Some(error.code().clone())
    }

    #[test]
    fn a_request_has_at_most_one_signature() {
        let version_2 = [("authorization", "AWS KEY:c2lnbmF0dXJl")];
        for (mut request, expected) in [
            (
                signed(CREDENTIAL, "host;x-amz-date", &[]),
                Signing::Version4,
            ),
            (request(&presigned("60"), &[]), Signing::Version4),
            (
                request(&presigned("60").replace("us-east-1", "US"), &[]),
                Signing::InvalidRegion,
            ),
            (request("", &[]), Signing::Anonymous),
            (request("", &version_2), Signing::Version2),
        ] {
            assert_eq!(screen(&mut request, HOUR).unwrap(), expected);
        }
        let escaped = presigned("60") + "&%53ignature=0";
        assert_eq!(refusal(request(&escaped, &[])), Some(InvalidArgument));
        let both = request(&presigned("60"), &version_2);
        assert_eq!(refusal(both), Some(InvalidArgument));
    }

    #[test]
    fn the_host_and_every_amz_header_must_be_signed() {
        let copy = [("x-amz-copy-source", "other/secret")];
        let all = "host;x-amz-copy-source;x-amz-date";
        assert_eq!(refusal(signed(CREDENTIAL, all, &copy)), None);
        for request in [
            signed(CREDENTIAL, "host;x-amz-date", &copy),
            signed(CREDENTIAL, "host;x-amz-date;x-amz-copy-source ", &copy),
            signed(CREDENTIAL, "x-amz-date", &[]),
            request(&presigned("60"), &copy),
        ] {
            assert_eq!(refusal(request), Some(AccessDenied));
        }
        let mut binary = signed(CREDENTIAL, all, &[]);
        let value = HeaderValue::from_bytes(b"other/\xff").unwrap();
        binary.headers_mut().insert("x-amz-copy-source", value);
        assert_eq!(refusal(binary), Some(InvalidArgument));
    }

    #[test]
    fn the_life_of_a_presigned_url_is_limited() {
        assert_eq!(refusal(request(&presigned("3600"), &[])), None);
        for life in ["3601", "-1", ""] {
            let refused = refusal(request(&presigned(life), &[]));
            assert_eq!(refused, Some(AuthorizationQueryParametersError), "{life}");
        }
        assert!(screen(&mut request(&presigned("0"), &[]), Duration::ZERO).is_err());
    }

    #[test]
    fn the_parameters_of_a_presigned_url_become_headers() {
        let query = presigned("60") + "&X-Amz-Copy-Source=b%2Fk&x-amz-checksum-crc32=AAAAAA%3D%3D";
        let mut request = request(&query, &[]);
        screen(&mut request, HOUR).unwrap();
        assert_eq!(request.headers()["x-amz-copy-source"], "b/k");
        assert_eq!(request.headers().len(), 2);
    }

    #[test]
    fn a_restored_header_is_verified_only_if_it_is_listed() {
        let query = presigned("60").replace("=host", "=host;x-amz-acl")
            + "&x-amz-acl=private&X-Amz-Meta-A=b";
        let mut request = request(&query, &[]);
        screen(&mut request, HOUR).unwrap();
        let query = Query::of(request.uri());
        let restored = take_restored(request.headers_mut(), &query);
        assert_eq!(Vec::from_iter(restored.keys()), ["x-amz-meta-a"]);
        assert_eq!(request.headers()["x-amz-acl"], "private");
    }

    #[test]
    fn malformed_dates_and_encoded_words_are_refused() {
        let dashes = signed(
            "KEY/2026-1-2/us-east-1/s3/aws4_request",
            "host;x-amz-date",
            &[],
        );
        assert_eq!(refusal(dashes), Some(AuthorizationHeaderMalformed));
        let date = presigned("60").replace("20260102T030405Z", "2026-1-2T030405Z");
        assert_eq!(refusal(request(&date, &[])), Some(AccessDenied));
        let word = signed(
            CREDENTIAL,
            "host;x-amz-date;x-amz-meta-a",
            &[("x-amz-meta-a", "=?=")],
        );
        assert_eq!(refusal(word), Some(InvalidArgument));
    }
}
