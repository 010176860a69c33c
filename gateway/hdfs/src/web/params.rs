//! The parameters of a request, and the text forms of tokens, ACLs and extended attributes.

use crate::auth::writable::{put_bytes, take_bytes};
use crate::error::{Class, RemoteError, Result};
use crate::proto::{AclEntry, FsPermission, Token, Xattr};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use std::str::FromStr;

/// The names of `FsAction`, `AclEntryType` and `XattrNamespace`, by number.
const ACTIONS: [&str; 8] = ["---", "--x", "-w-", "-wx", "r--", "r-x", "rw-", "rwx"];
const ENTRY_TYPES: [&str; 4] = ["user", "group", "mask", "other"];
const NAMESPACES: [&str; 5] = ["user", "trusted", "security", "system", "raw"];

/// Names are case-insensitive. An empty value counts as absent, and the last of several applies.
pub(super) struct Params(Vec<(String, String)>);

pub(super) fn invalid(name: &str, value: &str) -> RemoteError {
    Class::BadParameter.error(format!(
        "Invalid value for webhdfs parameter \"{name}\": {value:.100}"
    ))
}

impl Params {
    pub fn parse(query: &str) -> Params {
        let pairs = form_urlencoded::parse(query.as_bytes()).filter(|(_, value)| !value.is_empty());
        Params(
            pairs
                .map(|(name, value)| (name.to_ascii_lowercase(), value.into_owned()))
                .collect(),
        )
    }

    pub fn all(&self, name: &str) -> Vec<&str> {
        self.0
            .iter()
            .filter(|(own, _)| own == name)
            .map(|(_, value)| value.as_str())
            .collect()
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.all(name).pop()
    }

    pub fn optional<T>(&self, name: &str, parse: impl Fn(&str) -> Option<T>) -> Result<Option<T>> {
        self.get(name)
            .map(|text| parse(text).ok_or_else(|| invalid(name, text)))
            .transpose()
    }

    pub fn required<T>(&self, name: &str, parse: impl Fn(&str) -> Option<T>) -> Result<T> {
        self.optional(name, parse)?
            .ok_or_else(|| invalid(name, "it is required"))
    }

    pub fn text(&self, name: &str) -> Result<String> {
        self.required(name, |text| Some(text.to_owned()))
    }

    /// A number or a boolean. Java's clients write `null` for the default.
    pub fn or<T: FromStr + Copy>(&self, name: &str, default: T) -> Result<T> {
        let parse = |text: &str| {
            text.trim()
                .to_ascii_lowercase()
                .parse()
                .ok()
                .or((text == "null").then_some(default))
        };
        Ok(self.optional(name, parse)?.unwrap_or(default))
    }

    pub fn flag(&self, name: &str) -> Result<bool> {
        self.or(name, false)
    }

    /// Whether a list of options has this one.
    pub fn lists(&self, name: &str, option: &str) -> bool {
        self.get(name).is_some_and(|list| {
            list.split(',')
                .any(|own| own.trim().eq_ignore_ascii_case(option))
        })
    }

    pub fn permission(&self, name: &str) -> Result<Option<FsPermission>> {
        self.optional(name, |text| {
            Some(FsPermission {
                perm: u32::from_str_radix(text, 8)
                    .ok()
                    .filter(|perm| *perm <= 0o1777)?,
            })
        })
    }

    /// The error does not repeat the secret.
    pub fn token(&self, name: &str) -> Result<Token> {
        self.get(name).and_then(parse_token).ok_or_else(|| {
            Class::InvalidToken.error(format!("the parameter {name} is not a delegation token"))
        })
    }
}

fn number_of(names: &[&str], name: &str) -> Option<i32> {
    names
        .iter()
        .position(|own| own.eq_ignore_ascii_case(name))
        .map(|at| at as i32)
}

fn parse_token(text: &str) -> Option<Token> {
    let bytes = URL_SAFE_NO_PAD
        .decode(text.trim().trim_end_matches('='))
        .ok()?;
    let input = &mut &bytes[..];
    Some(Token {
        identifier: take_bytes(input)?.to_vec(),
        password: take_bytes(input)?.to_vec(),
        ..Token::default()
    })
}

/// Formats a token as URLs carry it.
pub(super) fn format_token(token: &Token) -> String {
    let mut bytes = Vec::new();
    for field in [
        &token.identifier,
        &token.password,
        token.kind.as_bytes(),
        token.service.as_bytes(),
    ] {
        put_bytes(&mut bytes, field);
    }
    URL_SAFE_NO_PAD.encode(bytes)
}

pub(super) fn parse_action(text: &str) -> Option<i32> {
    number_of(&ACTIONS, text)
}

/// Parses entries such as `default:user:anna:r-x` between commas. Those of a removal need no permissions.
pub(super) fn parse_acl(text: &str, is_removal: bool) -> Option<Vec<AclEntry>> {
    let entry = |text: &str| {
        let default = text.strip_prefix("default:");
        let mut parts = default.unwrap_or(text).splitn(3, ':');
        Some(AclEntry {
            scope: default.is_some().into(),
            kind: number_of(&ENTRY_TYPES, parts.next()?)?,
            name: parts.next().map(str::to_owned),
            permissions: parts
                .next()
                .and_then(parse_action)
                .or(is_removal.then_some(0))?,
        })
    };
    text.split(',').map(str::trim).map(entry).collect()
}

pub(super) fn format_acl_entry(entry: &AclEntry) -> String {
    let scope = ["", "default:"][entry.scope as usize];
    let name = entry.name.as_deref().unwrap_or("");
    format!(
        "{scope}{}:{name}:{}",
        ENTRY_TYPES[entry.kind as usize], ACTIONS[entry.permissions as usize]
    )
}

pub(super) fn parse_xattr_name(text: &str) -> Option<Xattr> {
    let (namespace, name) = text.split_once('.')?;
    Some(Xattr {
        namespace: number_of(&NAMESPACES, namespace)?,
        name: name.to_owned(),
        value: None,
    })
}

pub(super) fn format_xattr_name(xattr: &Xattr) -> String {
    format!("{}.{}", NAMESPACES[xattr.namespace as usize], xattr.name)
}

pub(super) fn parse_xattr_value(text: &str) -> Option<Vec<u8>> {
    match text.split_at_checked(2) {
        Some(("0x" | "0X", digits)) => (0..digits.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok())
            .collect(),
        Some(("0s" | "0S", digits)) => STANDARD.decode(digits).ok(),
        _ => Some(
            text.strip_prefix('"')
                .and_then(|rest| rest.strip_suffix('"'))
                .unwrap_or(text)
                .into(),
        ),
    }
}

pub(super) fn format_xattr_value(value: &[u8], encoding: &str) -> String {
    match encoding.to_ascii_lowercase().as_str() {
        "hex" => format!("0x{}", hex(value)),
        "base64" => format!("0s{}", STANDARD.encode(value)),
        _ => format!("\"{}\"", String::from_utf8_lossy(value)),
    }
}

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn text_forms_round_trip(bytes: Vec<u8>, entry in "(default:)?(user|group):[a-z]{0,5}:[r-][w-][x-]") {
            let token = Token { identifier: bytes.clone(), password: vec![1; 32], ..Token::default() };
            assert_eq!(Params::parse(&format!("Token={}", format_token(&token))).token("token").unwrap(), token);
            assert_eq!(format_acl_entry(&parse_acl(&entry, false).unwrap()[0]), entry);
            for encoding in ["HEX", "base64"] {
                assert_eq!(parse_xattr_value(&format_xattr_value(&bytes, encoding)).unwrap(), bytes);
            }
        }

        #[test]
        fn damaged_values_are_refused(start in "[a-f0-9:]{0,12}", junk in "[é%?]") {
            let text = format!("{start}{junk}");
            assert!(parse_token(&text).is_none() && parse_acl(&text, true).is_none());
            assert!(parse_xattr_value(&format!("0x{text}")).is_none());
            assert!(Params::parse(&format!("n={text}")).or("n", 0_u64).is_err());
        }
    }
}
