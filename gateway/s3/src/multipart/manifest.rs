//! Checks the list of parts with which a client completes an upload, and derives the object's ETag and checksum.

use super::checksums::Scheme;
use super::names::part_number;
use super::upload::Part;
use crate::object::{self, Checksum, Digest, take_checksum};
use md5::{Digest as _, Md5};
use s3s::dto::CompletedPart;
use s3s::{S3Error, S3Result, s3_error};

/// The smallest part other than the last, as in S3.
const PART_LEN_MIN: u64 = 5 << 20;

/// A part as the client describes it.
struct Listed {
    number: u16,
    etag: String,
    checksum: Option<Checksum>,
}

/// The parts that make up an object, in ascending order.
pub(super) struct Manifest {
    parts: Vec<Listed>,
    etag: String,
}

impl Manifest {
    pub(super) fn parse(parts: Vec<CompletedPart>) -> S3Result<Manifest> {
        let mut listed: Vec<Listed> = Vec::new();
        let mut md5 = Md5::new();
        for mut part in parts {
            let checksum = take_checksum!(part)?;
            let (Some(number), Some(etag)) = (part.part_number, part.e_tag) else {
                return Err(s3_error!(
                    MalformedXML,
                    "each part needs a PartNumber and an ETag"
                ));
            };
            let number = part_number(number)?;
            if listed.last().is_some_and(|last| last.number >= number) {
                return Err(s3_error!(
                    InvalidPartOrder,
                    "part {number} is out of order: list the parts by ascending number, each once"
                ));
            }
            let etag = etag.value().to_ascii_lowercase();
            md5.update(parse_md5(&etag).ok_or_else(|| invalid_part(number, "has another ETag"))?);
            listed.push(Listed {
                number,
                etag,
                checksum,
            });
        }
        if listed.is_empty() {
            return Err(s3_error!(MalformedXML, "an upload needs at least one part"));
        }
        Ok(Manifest {
            etag: format!("{}-{}", object::hex(&md5.finalize()), listed.len()),
            parts: listed,
        })
    }

    /// The object's ETag: the MD5 of the parts' MD5s, and their number.
    pub(super) fn etag(&self) -> &str {
        &self.etag
    }

    /// Picks the listed parts from those that were uploaded, which are in ascending order, and returns them with the
    /// digest of their concatenation.
    pub(super) fn select<'a>(
        &self,
        uploaded: &'a [Part],
        scheme: Option<Scheme>,
    ) -> S3Result<(Vec<&'a Part>, Digest)> {
        let mut parts = Vec::new();
        let mut checksums = Vec::new();
        for listed in &self.parts {
            let number = listed.number;
            let found = uploaded.binary_search_by_key(&number, |part| part.number);
            let part = &uploaded[found.map_err(|_| invalid_part(number, "was not uploaded"))?];
            // A part that was changed by other means has no digest.
            let digest = part
                .digest
                .as_ref()
                .filter(|digest| digest.etag == listed.etag);
            let digest = digest.ok_or_else(|| invalid_part(number, "has another ETag"))?;
            if listed.checksum.is_some() && listed.checksum != digest.checksum {
                return Err(invalid_part(number, "has another checksum"));
            }
            if let Some(Scheme { algorithm, .. }) = scheme {
                let checksum = digest.checksum.as_ref();
                let raw = checksum
                    .filter(|checksum| checksum.algorithm == algorithm)
                    .and_then(Checksum::raw);
                let problem = || format!("has no {} checksum", algorithm.name());
                checksums.push((
                    raw.ok_or_else(|| invalid_part(number, &problem()))?,
                    part.attr.size,
                ));
            }
            parts.push(part);
        }
        let mut all_but_last = parts.iter().take(parts.len() - 1);
        if let Some(part) = all_but_last.find(|part| part.attr.size < PART_LEN_MIN) {
            return Err(s3_error!(
                EntityTooSmall,
                "part {} has {} bytes: every part but the last needs at least 5 MiB",
                part.number,
                part.attr.size
            ));
        }
        let digest = Digest {
            etag: self.etag.clone(),
            checksum: scheme.map(|scheme| scheme.combine(&checksums)),
            parts: parts.iter().map(|part| part.attr.size).collect(),
        };
        Ok((parts, digest))
    }
}

/// Compares the size and checksum that the client expects of the object with those of its parts.
pub(super) fn check_totals(
    digest: &Digest,
    size: Option<i64>,
    checksum: Option<&Checksum>,
) -> S3Result<()> {
    let total: u128 = digest.parts.iter().copied().map(u128::from).sum();
    if let Some(size) = size.filter(|size| u128::try_from(*size) != Ok(total)) {
        return Err(s3_error!(
            InvalidRequest,
            "x-amz-mp-object-size is {size}, but the parts have {total} bytes"
        ));
    }
    let Some(expected) = checksum else {
        return Ok(());
    };
    // Clients send a composite checksum with or without the number of parts.
    let matches = digest.checksum.as_ref().is_some_and(|actual| {
        let bare = actual.value.split('-').next();
        actual.algorithm == expected.algorithm
            && (actual.value == expected.value || bare == Some(expected.value.as_str()))
    });
    if matches {
        Ok(())
    } else {
        Err(s3_error!(
            BadDigest,
            "the {} checksum of the request does not match that of the parts",
            expected.algorithm.name()
        ))
    }
}

fn parse_md5(etag: &str) -> Option<[u8; 16]> {
    let is_hex = etag.len() == 32 && etag.bytes().all(|byte| byte.is_ascii_hexdigit());
    let value = u128::from_str_radix(etag, 16).ok().filter(|_| is_hex)?;
    Some(value.to_be_bytes())
}

fn invalid_part(number: u16, problem: &str) -> S3Error {
    s3_error!(
        InvalidPart,
        "part {number} {problem}: upload it again, or correct the list of parts"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::Algorithm;
    use quarry_common::wire::meta::Attr;
    use s3s::S3ErrorCode;
    use s3s::dto::ETag;

    const SCHEME: Scheme = Scheme {
        algorithm: Algorithm::Crc32,
        is_full: false,
    };

    fn etag(number: u16) -> String {
        format!("{number:032x}")
    }

    fn uploaded(number: u16, size: u64) -> Part {
        Part {
            number,
            attr: Attr {
                size,
                ..Attr::default()
            },
            digest: Some(Digest {
                etag: etag(number),
                checksum: Some(Checksum::new(Algorithm::Crc32, &[0; 4])),
                parts: Vec::new(),
            }),
        }
    }

    fn listed(number: u16) -> CompletedPart {
        CompletedPart {
            part_number: Some(number.into()),
            e_tag: Some(ETag::Strong(etag(number))),
            ..CompletedPart::default()
        }
    }

    fn complete(parts: Vec<CompletedPart>, scheme: Option<Scheme>) -> S3Result<Digest> {
        let changed = Part {
            digest: None,
            ..uploaded(9, 1)
        };
        let all = [
            uploaded(1, PART_LEN_MIN),
            uploaded(2, 1),
            uploaded(7, 3),
            changed,
        ];
        Ok(Manifest::parse(parts)?.select(&all, scheme)?.1)
    }

    fn code<T>(result: S3Result<T>) -> Option<S3ErrorCode> {
        result.err().map(|error| error.code().clone())
    }

    #[test]
    fn the_object_consists_of_the_listed_parts_only() {
        let digest = complete(vec![listed(1), listed(7)], None).unwrap();
        assert_eq!(digest.parts, [PART_LEN_MIN, 3]);
        assert_eq!(digest.etag, "73755911b18fe4c996bda9297c334c7c-2");
    }

    #[test]
    fn a_list_that_does_not_match_the_parts_is_refused() {
        let other_etag = CompletedPart {
            part_number: Some(2),
            ..listed(1)
        };
        let other_checksum = CompletedPart {
            checksum_crc32: Some("AAAAAQ==".into()),
            ..listed(1)
        };
        let cases = [
            (vec![], S3ErrorCode::MalformedXML),
            (vec![listed(2), listed(1)], S3ErrorCode::InvalidPartOrder),
            (vec![listed(1), listed(1)], S3ErrorCode::InvalidPartOrder),
            (vec![listed(1), listed(3)], S3ErrorCode::InvalidPart),
            (vec![listed(9)], S3ErrorCode::InvalidPart),
            (vec![other_etag], S3ErrorCode::InvalidPart),
            (vec![other_checksum], S3ErrorCode::InvalidPart),
            (vec![listed(2), listed(7)], S3ErrorCode::EntityTooSmall),
        ];
        for (parts, expected) in cases {
            assert_eq!(code(complete(parts, None)), Some(expected));
        }
    }

    #[test]
    fn the_expected_size_and_checksum_are_verified() {
        let digest = complete(vec![listed(7)], Some(SCHEME)).unwrap();
        let full = digest.checksum.clone().unwrap();
        let bare = Checksum::new(Algorithm::Crc32, &full.raw().unwrap());
        for checksum in [&full, &bare] {
            assert_eq!(code(check_totals(&digest, Some(3), Some(checksum))), None);
        }
        let wrong = Checksum::new(Algorithm::Crc32, &[0; 4]);
        let refused = check_totals(&digest, None, Some(&wrong));
        assert_eq!(code(refused), Some(S3ErrorCode::BadDigest));
        let refused = check_totals(&digest, Some(4), None);
        assert_eq!(code(refused), Some(S3ErrorCode::InvalidRequest));
    }
}
