//! Handles the headers that HTTP allows and s3s would refuse.

use super::Query;
use crate::auth::Signer;
use http::header::{HeaderMap, HeaderValue, RANGE};
use http::request::Parts;
use jiff::Timestamp;
use jiff::fmt::rfc2822::{DateTimeParser, DateTimePrinter};
use s3s::{S3Result, s3_error};
use std::collections::BTreeMap;

const DATES: [&str; 4] = [
    "if-modified-since",
    "if-unmodified-since",
    "x-amz-copy-source-if-modified-since",
    "x-amz-copy-source-if-unmodified-since",
];

/// The standard headers to store with an object. They are in the request's extensions.
#[derive(Clone, Default)]
pub(crate) struct ContentHeaders(pub BTreeMap<String, String>);

impl ContentHeaders {
    pub const NAMES: [&str; 6] = [
        "cache-control",
        "content-disposition",
        "content-encoding",
        "content-language",
        "content-type",
        "expires",
    ];
}

/// Parses a date in any of the three formats of HTTP, or in that of ISO 8601.
pub(crate) fn parse_date(text: &str) -> Option<Timestamp> {
    let obsolete = |format| {
        let time = jiff::civil::DateTime::strptime(format, text).ok()?;
        jiff::tz::Offset::UTC.to_timestamp(time).ok()
    };
    let usual = DateTimeParser::new()
        .relaxed_weekday(true)
        .parse_timestamp(text);
    usual.or_else(|_| text.parse()).ok().or_else(|| {
        ["%A, %d-%b-%y %T GMT", "%a %b %e %T %Y"]
            .into_iter()
            .find_map(obsolete)
    })
}

/// All values of a header as one text. Bytes that are not UTF-8 are taken as Latin-1.
fn joined(headers: &HeaderMap, name: &str) -> String {
    let bytes = Vec::from_iter(headers.get_all(name).iter().map(HeaderValue::as_bytes)).join(&b',');
    String::from_utf8(bytes)
        .unwrap_or_else(|error| error.as_bytes().iter().copied().map(char::from).collect())
}

/// Moves the content headers to the extensions, and removes the dates and ranges that RFC 9110 says to ignore.
pub(super) fn normalize(head: &mut Parts) {
    let headers = &mut head.headers;
    let mut content = ContentHeaders::default();
    for name in ContentHeaders::NAMES {
        let text = joined(headers, name);
        if headers.remove(name).is_some() && !text.is_empty() {
            content.0.insert(name.to_owned(), text);
        }
    }
    head.extensions.insert(content);
    for name in DATES {
        let date = headers
            .remove(name)
            .and_then(|value| parse_date(value.to_str().ok()?));
        let text = date.and_then(|date| {
            DateTimePrinter::new()
                .timestamp_to_rfc9110_string(&date)
                .ok()
        });
        if let Some(Ok(value)) = text.map(HeaderValue::try_from) {
            headers.insert(name, value);
        }
    }
    if headers.contains_key(RANGE) && s3s::dto::Range::parse(&joined(headers, "range")).is_err() {
        headers.remove(RANGE);
    }
    let user = headers
        .keys()
        .filter(|name| name.as_str().starts_with("x-amz-meta-"));
    for name in Vec::from_iter(user.cloned()) {
        if let Ok(value) = joined(headers, name.as_str()).into_bytes().try_into() {
            headers.insert(name, value);
        }
    }
}

/// The headers that the `response-*` parameters of a read ask for.
pub(super) fn overrides(head: &Parts, query: &Query) -> S3Result<HeaderMap> {
    let mut overrides = HeaderMap::new();
    if !head.method.is_safe() || query.0.is_empty() {
        return Ok(overrides);
    }
    // Otherwise an attacker could make a link that shows a public file as a web page.
    let is_signed = head.extensions.get::<Signer>().is_some();
    for name in ContentHeaders::NAMES {
        let text = query.get(&format!("response-{name}"));
        let is_harmless =
            |text: &str| name == "content-disposition" && text.starts_with("attachment");
        if let Some(text) = text.filter(|text| is_signed || is_harmless(text)) {
            let value = HeaderValue::from_bytes(text.as_bytes());
            overrides.insert(
                name,
                value.map_err(|_| {
                    s3_error!(
                        InvalidArgument,
                        "response-{name} contains a control character"
                    )
                })?,
            );
        }
    }
    Ok(overrides)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_are_read_in_every_format() {
        for text in [
            "Tue, 03 Mar 2026 04:05:06 GMT",
            "Tue, 3 Mar 2026 05:05:06 +0100",
            "Tuesday, 03-Mar-26 04:05:06 GMT",
            "Tue Mar  3 04:05:06 2026",
        ] {
            assert_eq!(
                parse_date(text),
                "2026-03-03T04:05:06Z".parse().ok(),
                "{text}"
            );
        }
        assert_eq!(parse_date("0"), None);
    }
}
