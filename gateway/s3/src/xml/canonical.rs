//! Rewrites a document as plain elements and text, or refuses it.
//!
//! s3s skips CDATA sections, stray text, attributes, some unknown elements, and whatever follows the digits of a number.
//! A filter or a key that loses a part selects other objects, so s3s reads only the output of this module.

use super::schema::{self, Contents};
use s3s::{S3Error, S3Result, s3_error};

const SPACE: [char; 4] = [' ', '\t', '\r', '\n'];

/// The most bytes of a document that an error quotes.
const QUOTED_LEN_MAX: usize = 40;

/// Returns the canonical form of a document, or `MalformedXML` with the cause.
///
/// Unlike XML 1.0 it keeps carriage returns and control characters, because clients send keys with them unescaped.
pub(crate) fn canonical(document: &[u8]) -> S3Result<String> {
    let text = str::from_utf8(document).map_err(|_| malformed("it is not in UTF-8"))?;
    let mut parser = Parser {
        rest: text
            .trim_start_matches('\u{feff}')
            .trim_start_matches(SPACE),
        output: String::with_capacity(text.len()),
    };
    parser.declaration()?;
    parser.space("before the root element")?;
    let root = parser.start()?;
    parser.element(root)?;
    parser.space("after the root element")?;
    match parser.rest {
        "" => Ok(parser.output),
        _ => Err(parser.expected("the end of the document")),
    }
}

fn malformed(cause: impl std::fmt::Display) -> S3Error {
    s3_error!(MalformedXML, "invalid XML document: {cause}")
}

fn quoted(text: &str) -> String {
    let start = &text[..text.floor_char_boundary(QUOTED_LEN_MAX)];
    format!("'{}'", start.escape_debug())
}

/// The character for `&name;`.
fn reference(name: &str) -> Option<char> {
    let code = match name {
        "amp" => return Some('&'),
        "lt" => return Some('<'),
        "gt" => return Some('>'),
        "quot" => return Some('"'),
        "apos" => return Some('\''),
        _ => name.strip_prefix('#').filter(|code| !code.contains('+'))?,
    };
    let (digits, radix) = code.strip_prefix('x').map_or((code, 10), |hex| (hex, 16));
    match u32::from_str_radix(digits, radix) {
        Ok(code @ 1..) => char::from_u32(code),
        _ => None,
    }
}

struct Parser<'a> {
    rest: &'a str,
    output: String,
}

impl<'a> Parser<'a> {
    fn expected(&self, wanted: &str) -> S3Error {
        match self.rest {
            "" => malformed(format!("expected {wanted}, but the document ends")),
            rest => malformed(format!("expected {wanted} at {}", quoted(rest))),
        }
    }

    /// Consumes `token` if it comes next.
    fn take(&mut self, token: &str) -> bool {
        let rest = self.rest.strip_prefix(token);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn take_after_space(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_start_matches(SPACE);
        self.take(token)
    }

    fn take_while(&mut self, is_taken: impl Fn(char) -> bool) -> &'a str {
        let len = self.rest.find(|letter| !is_taken(letter));
        let (taken, rest) = self.rest.split_at(len.unwrap_or(self.rest.len()));
        self.rest = rest;
        taken
    }

    /// Consumes everything through `end`, and returns the text before it.
    fn until(&mut self, end: &str) -> S3Result<&'a str> {
        let Some((taken, rest)) = self.rest.split_once(end) else {
            return Err(self.expected(&format!("text that ends in '{end}'")));
        };
        self.rest = rest;
        Ok(taken)
    }

    fn name(&mut self) -> S3Result<&'a str> {
        match self.take_while(|letter| letter.is_alphanumeric() || ":_-.".contains(letter)) {
            "" => Err(self.expected("a name")),
            name => Ok(name),
        }
    }

    fn attribute(&mut self) -> S3Result<(&'a str, &'a str)> {
        let name = self.name()?;
        if self.take_after_space("=") {
            for quote in ["\"", "'"] {
                if self.take_after_space(quote) {
                    // With a missing quote, the value would swallow elements.
                    let value = self.take_while(|letter| letter != '<' && !quote.contains(letter));
                    return if self.take(quote) {
                        Ok((name, value))
                    } else {
                        Err(self.expected("a closing quote"))
                    };
                }
            }
        }
        Err(self.expected("the quoted value of an attribute"))
    }

    fn declaration(&mut self) -> S3Result<()> {
        let rest = self.rest.strip_prefix("<?xml");
        let Some(rest) = rest.filter(|rest| rest.starts_with(SPACE)) else {
            return Ok(());
        };
        self.rest = rest;
        let is_ascii = rest.is_ascii();
        while !self.take_after_space("?>") {
            let (name, value) = self.attribute()?;
            if name == "encoding"
                && !is_ascii
                && !value.replace('-', "").eq_ignore_ascii_case("utf8")
            {
                return Err(malformed(format!(
                    "its encoding is {}: use UTF-8",
                    quoted(value)
                )));
            }
        }
        Ok(())
    }

    /// Decodes the text up to the next tag.
    fn text(&mut self) -> S3Result<String> {
        let mut text = String::new();
        loop {
            text.push_str(self.take_while(|letter| letter != '<' && letter != '&'));
            if self.take("&") {
                let name = self.until(";")?;
                let unknown = || malformed(format!("unknown entity {}", quoted(name)));
                text.push(reference(name).ok_or_else(unknown)?);
            } else if self.take("<![CDATA[") {
                text.push_str(self.until("]]>")?);
            } else if self.take("<!--") {
                self.until("--")?;
                if !self.take(">") {
                    return Err(self.expected("the end of a comment after '--'"));
                }
            } else if self.take("<?") {
                if self.name()?.eq_ignore_ascii_case("xml") {
                    return Err(malformed("the XML declaration must come first"));
                }
                self.until("?>")?;
            } else if self.take("<!DOCTYPE") {
                return Err(malformed("a DOCTYPE is not supported"));
            } else {
                return Ok(text);
            }
        }
    }

    /// Skips to the next tag in a place that cannot have text.
    fn space(&mut self, place: impl std::fmt::Display) -> S3Result<()> {
        match self.text()?.trim_matches(SPACE) {
            "" => Ok(()),
            text => Err(malformed(format!(
                "unexpected text {} {place}",
                quoted(text)
            ))),
        }
    }

    /// Reads a start tag as far as its name.
    fn start(&mut self) -> S3Result<&'a str> {
        if self.take("<") { self.name() } else { Err(self.expected("a tag")) }
    }

    /// Copies the rest of a start tag, and returns whether it also ends the element.
    fn attributes(&mut self, element: &str) -> S3Result<bool> {
        loop {
            let is_empty = self.take_after_space("/>");
            if is_empty || self.take(">") {
                self.output.push('>');
                return Ok(is_empty);
            }
            match self.attribute()? {
                (name, _) if name == "xmlns" || name.starts_with("xmlns:") => {}
                ("xsi:type", kind) if element == "Grantee" && !kind.contains('"') => {
                    self.output.extend([" xsi:type=\"", kind, "\""]);
                }
                (name, _) => {
                    let (element, name) = (quoted(element), quoted(name));
                    return Err(malformed(format!(
                        "{element} cannot have the attribute {name}"
                    )));
                }
            }
        }
    }

    /// Copies an element whose name has been read.
    fn element(&mut self, name: &str) -> S3Result<()> {
        self.output.extend(["<", name]);
        if !self.attributes(name)? {
            match schema::contents(name) {
                Contents::Elements(allowed) => self.children(name, allowed)?,
                kind => self.value(name, kind)?,
            }
            let rest = self.rest;
            if !(self.take("</") && self.take(name) && self.take_after_space(">")) {
                self.rest = rest;
                return Err(self.expected(&format!("the end of {}", quoted(name))));
            }
        }
        self.output.extend(["</", name, ">"]);
        Ok(())
    }

    fn children(&mut self, parent: &str, allowed: &str) -> S3Result<()> {
        let mut seen = Vec::new();
        loop {
            self.space(format_args!("in '{parent}'"))?;
            if self.rest.starts_with("</") {
                return Ok(());
            }
            let name = self.start()?;
            match allowed
                .split(' ')
                .find(|known| known.trim_end_matches('*') == name)
            {
                Some(known) if known.ends_with('*') => {}
                Some(_) if !seen.contains(&name) => seen.push(name),
                Some(_) => return Err(malformed(format!("'{parent}' can have only one '{name}'"))),
                None => {
                    let name = quoted(name);
                    let known = allowed.replace('*', "").replace(' ', ", ");
                    return Err(malformed(format!(
                        "'{parent}' cannot contain {name}, only {known}"
                    )));
                }
            }
            self.element(name)?;
        }
    }

    fn value(&mut self, name: &str, kind: Contents) -> S3Result<()> {
        let text = self.text()?;
        let value = match kind {
            Contents::Text => &text,
            _ => text.trim_matches(SPACE),
        };
        if matches!(kind, Contents::Integer) && value.parse::<i64>().is_err() {
            return Err(malformed(format!(
                "'{name}' must be a whole number, not {}",
                quoted(value)
            )));
        }
        for letter in value.chars() {
            match letter {
                '&' => self.output.push_str("&amp;"),
                '<' => self.output.push_str("&lt;"),
                '>' => self.output.push_str("&gt;"),
                _ => self.output.push(letter),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::xml::{decode, encode};
    use proptest::prelude::*;
    use s3s::dto::Delete;

    fn delete(key: &str) -> Delete {
        let document = format!(
            "\u{feff}<?xml version='1.0' encoding='utf-8'?>\r\n<!-- a --><Delete xmlns='s3'>\n\
             <Object><Key>{key}</Key ><Size> 1 </Size></Object></Delete>\n"
        );
        decode(document.as_bytes()).unwrap()
    }

    #[test]
    fn every_spelling_of_a_text_is_honoured() {
        for (spelling, key) in [
            ("a<![CDATA[<&amp;]]]]><![CDATA[>]]>b", "a<&amp;]]>b"),
            ("a<!-- <b> -->c<?d e?>f", "acf"),
            ("&amp;lt;&#47;&#x1F642;&apos;", "&lt;/🙂'"),
            (" a\r\n", " a\r\n"),
        ] {
            assert_eq!(delete(spelling).objects[0].key, key);
        }
    }

    #[test]
    fn no_part_of_a_document_is_skipped() {
        for document in [
            "<Filter>tmp/</Filter>",
            "<Filter><![CDATA[tmp/]]></Filter>",
            "<Filter Prefix='tmp/'/>",
            "<Filter xmlns='><Prefix>a</Prefix>'/>",
            "<Filter><prefix>a</prefix></Filter>",
            "<Filter><Prefix/><Prefix>a</Prefix></Filter>",
            "<Filter><Prefix><Key>a</Key></Prefix></Filter>",
            "<Filter><!-- <Prefix>a</Prefix> <!-- b --></Filter>",
            "<Filter><Prefix>&tmp;</Prefix></Filter>",
            "<Filter></Filters>",
            "<Filter>",
            "<Filter/><Filter/>",
            "<Filter/>a",
            "<Days>1,000</Days>",
            "<!DOCTYPE a><Filter/>",
            "<?xml version='1.0' encoding='latin1'?><Key>é</Key>",
            "<LifecycleConfiguration><Filter/></LifecycleConfiguration>",
        ] {
            assert!(canonical(document.as_bytes()).is_err(), "{document}");
        }
    }

    proptest! {
        #[test]
        fn any_text_survives_storage(key in "[a<>&;#'\"\\[ \r\n\u{1}\u{feff}🙂]{0,9}") {
            let stored = encode(&delete(&format!("<![CDATA[{key}]]>")));
            prop_assert_eq!(&decode::<Delete>(&stored).unwrap().objects[0].key, &key);
        }
    }
}
