//! The fields that the requests and responses of all listings share.

use crate::context::Context;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use quarry_common::ids::Uid;
use s3s::dto::{CommonPrefix, EncodingType, Owner};
use s3s::{S3Result, s3_error};

/// Keys, parts or uploads in one response, as in S3.
const PAGE_MAX: usize = 1_000;

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'*');

/// Encodes a text for the path or the query of a URL.
pub(crate) fn url_encode(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

/// Returns the size of a page, given the value of the parameter `name`.
pub(crate) fn page_size(name: &str, asked: Option<i32>) -> S3Result<usize> {
    match asked.map(usize::try_from) {
        None => Ok(PAGE_MAX),
        Some(Ok(size)) => Ok(size.min(PAGE_MAX)),
        Some(Err(_)) => Err(s3_error!(InvalidArgument, "{name} cannot be negative")),
    }
}

/// Describes a user. The id is the uid.
pub(crate) fn owner(context: &Context, uid: Uid) -> Owner {
    Owner {
        display_name: Some(context.user_name(uid)),
        id: Some(uid.0.to_string()),
    }
}

/// How a response spells keys. XML cannot hold every character, so clients may ask for percent-encoding.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Encoding {
    is_url: bool,
}

impl Encoding {
    pub(crate) fn parse(asked: Option<&EncodingType>) -> S3Result<Encoding> {
        match asked.map(EncodingType::as_str) {
            None => Ok(Encoding { is_url: false }),
            Some(EncodingType::URL) => Ok(Encoding { is_url: true }),
            Some(other) => Err(s3_error!(
                InvalidArgument,
                "invalid encoding-type {other:?}: expected 'url'"
            )),
        }
    }

    pub(crate) fn encode(self, text: &str) -> String {
        if self.is_url { url_encode(text) } else { text.to_owned() }
    }

    /// Encodes a field that is left out if it is empty.
    pub(crate) fn optional(self, text: &str) -> Option<String> {
        (!text.is_empty()).then(|| self.encode(text))
    }

    pub(crate) fn common_prefixes(self, prefixes: &[String]) -> Option<Vec<CommonPrefix>> {
        let encoded = prefixes.iter().map(|prefix| CommonPrefix {
            prefix: Some(self.encode(prefix)),
        });
        (!prefixes.is_empty()).then(|| encoded.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_encoding_keeps_slashes_and_escapes_what_a_decoder_would_change() {
        let url = EncodingType::from_static(EncodingType::URL);
        let encoded = Encoding::parse(Some(&url))
            .unwrap()
            .encode("a+b c/%\u{1}é.txt");
        assert_eq!(encoded, "a%2Bb%20c/%25%01%C3%A9.txt");
        assert_eq!(Encoding::parse(None).unwrap().encode("a+b c"), "a+b c");
    }
}
