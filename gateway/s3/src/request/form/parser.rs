//! Parses a `multipart/form-data` body as a stream: the fields, and then the file.

use bytes::{Buf, Bytes, BytesMut};
use futures::StreamExt;
use memchr::memmem;
use s3s::{Body, S3Error, S3Result, s3_error};
use std::collections::BTreeMap;

/// The bytes before the file, and again after it. The former are read before the signature is known.
const FIELDS_LEN_MAX: usize = 64 << 10;

/// As in RFC 2046.
const BOUNDARY_LEN_MAX: usize = 70;

/// Values by lower-case name.
pub(super) type Fields = BTreeMap<String, String>;

fn malformed(cause: &str) -> S3Error {
    s3_error!(MalformedPOSTRequest, "invalid form: {cause}")
}

/// The value of `name` in a header such as `form-data; name="file"; filename="a;b"`.
fn parameter<'a>(header: &'a str, name: &str) -> Option<&'a str> {
    let mut is_quoted = false;
    let parts = header.split(|letter| {
        is_quoted ^= letter == '"';
        letter == ';' && !is_quoted
    });
    let (_, value) = parts
        .filter_map(|part| part.split_once('='))
        .find(|(key, _)| key.trim().eq_ignore_ascii_case(name))?;
    Some(value.trim().trim_matches('"'))
}

/// A form that is being received.
pub(super) struct Parser {
    body: Body,
    /// Precedes each part, and follows the last one.
    delimiter: Vec<u8>,
    buffer: BytesMut,
    fields_len: usize,
}

impl Parser {
    pub fn new(content_type: &str, body: Body) -> S3Result<Parser> {
        let boundary = parameter(content_type, "boundary")
            .filter(|text| (1..=BOUNDARY_LEN_MAX).contains(&text.len()));
        let boundary =
            boundary.ok_or_else(|| malformed("its Content-Type has no valid boundary"))?;
        Ok(Parser {
            body,
            delimiter: format!("\r\n--{boundary}").into(),
            // The first delimiter may lack its line break.
            buffer: "\r\n".into(),
            fields_len: 0,
        })
    }

    async fn receive(&mut self) -> S3Result<()> {
        let next = self
            .body
            .next()
            .await
            .ok_or_else(|| malformed("it ends early, or has no field 'file'"))?;
        self.buffer
            .extend_from_slice(&next.map_err(crate::object::body_error)?);
        Ok(())
    }

    /// Returns the text before `end`, and skips both.
    async fn text_until(&mut self, end: &[u8]) -> S3Result<String> {
        let mut searched = 0;
        loop {
            let found = memmem::find(&self.buffer[searched..], end).map(|at| searched + at);
            if self.fields_len + found.unwrap_or(self.buffer.len()) > FIELDS_LEN_MAX {
                return Err(s3_error!(
                    MaxPostPreDataLengthExceededError,
                    "the fields before the field 'file' are limited to {FIELDS_LEN_MAX} bytes"
                ));
            }
            if let Some(len) = found {
                let text = String::from_utf8(self.buffer[..len].to_vec());
                self.buffer.advance(len + end.len());
                self.fields_len += len + end.len();
                return text.map_err(|_| malformed("a field is not UTF-8"));
            }
            searched = self.buffer.len().saturating_sub(end.len());
            self.receive().await?;
        }
    }

    /// Reads up to the contents of the file. Returns the fields before it, and its name without any directory.
    pub async fn fields(&mut self) -> S3Result<(Fields, String)> {
        let mut fields = Fields::new();
        let delimiter = self.delimiter.clone();
        self.text_until(&delimiter).await?;
        loop {
            let head = self.text_until(b"\r\n\r\n").await?;
            let mut headers = head.lines().filter_map(|line| line.split_once(':'));
            let disposition =
                headers.find(|(name, _)| name.eq_ignore_ascii_case("content-disposition"));
            let disposition = disposition.map_or("", |(_, value)| value);
            let name =
                parameter(disposition, "name").ok_or_else(|| malformed("a field has no name"))?;
            if name.eq_ignore_ascii_case("file") {
                let path = parameter(disposition, "filename").unwrap_or_default();
                return Ok((
                    fields,
                    path.rsplit(['/', '\\'])
                        .next()
                        .unwrap_or_default()
                        .to_owned(),
                ));
            }
            let value = self.text_until(&delimiter).await?;
            if fields
                .insert(name.to_ascii_lowercase(), value.clone())
                .is_some_and(|earlier| earlier != value)
            {
                return Err(malformed(&format!("the field {name:?} has two values")));
            }
        }
    }

    /// Returns the next bytes of the file, or `None` once its end has arrived.
    pub async fn next_of_file(&mut self) -> S3Result<Option<Bytes>> {
        loop {
            let undecided = self.buffer.len().saturating_sub(self.delimiter.len());
            match memmem::find(&self.buffer, &self.delimiter) {
                Some(0) => break,
                None if undecided == 0 => self.receive().await?,
                found => {
                    return Ok(Some(
                        self.buffer.split_to(found.unwrap_or(undecided)).freeze(),
                    ));
                }
            }
        }
        // Later fields are ignored, as in S3. Reading them keeps the connection usable.
        while self.buffer.len() < FIELDS_LEN_MAX && self.receive().await.is_ok() {}
        match self
            .buffer
            .get(self.delimiter.len()..self.delimiter.len() + 2)
        {
            Some(b"--" | b"\r\n") => Ok(None),
            _ => Err(malformed(
                "it ends early, or the file contains the boundary",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use s3s::dto::StreamingBlob;

    fn parse(form: &[u8], step: usize) -> S3Result<(Fields, String, Vec<u8>)> {
        let pieces = Vec::from_iter(
            form.chunks(step)
                .map(|piece| std::io::Result::Ok(Bytes::copy_from_slice(piece))),
        );
        let body = StreamingBlob::wrap(futures::stream::iter(pieces)).into();
        let parsing = async {
            let mut parser = Parser::new("multipart/form-data; boundary=\"xy\"", body)?;
            let ((fields, name), mut file) = (parser.fields().await?, Vec::new());
            while let Some(bytes) = parser.next_of_file().await? {
                file.extend(bytes);
            }
            Ok((fields, name, file))
        };
        futures::FutureExt::now_or_never(parsing).unwrap()
    }

    fn form(value: &str, file: &str) -> Vec<u8> {
        format!(
            "--xy\r\nContent-Disposition: form-data; name=\"Key\"\r\n\r\n{value}\r\n--xy\r\ncontent-disposition: form-data; \
             filename=\"C:\\d\\a; name=b\"; name=file\r\nContent-Type: a/b\r\n\r\n{file}\r\n--xy--"
        ).into()
    }

    proptest! {
        #[test]
        fn a_form_arrives_whole_or_fails(text in "(\r|\n|-|x|\r\n--x|é){0,40}", step in 1..300_usize, cut: prop::sample::Index) {
            let form = form(&text, &text);
            let expected = ([("key".to_owned(), text.clone())].into(), "a; name=b".to_owned(), text.into_bytes());
            prop_assert_eq!(parse(&form, step).unwrap(), expected);
            prop_assert!(parse(&form[..cut.index(form.len())], step).is_err());
        }
    }

    #[test]
    fn only_the_file_may_be_long() {
        let long = "a".repeat(2 * FIELDS_LEN_MAX);
        assert!(parse(&form("", &long), usize::MAX).is_ok());
        assert!(parse(&form(&long, ""), 1_000).is_err());
        assert!(parse(&form("", "a\r\n--xyz and more"), 1_000).is_err());
    }
}
