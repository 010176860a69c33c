//! The name of a Kerberos service.

use quarry_common::{Code, Error, typed};
use std::fmt;
use std::str::FromStr;

/// A service principal, written as `hdfs/worker1.example.com@EXAMPLE.COM`. `_HOST` stands for the gateway's host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Principal {
    pub(crate) service: String,
    pub(crate) host: String,
    pub(crate) realm: String,
}

impl Principal {
    /// Returns the same service on another host.
    #[must_use]
    pub fn with_host(&self, host: &str) -> Principal {
        Principal {
            host: host.to_owned(),
            ..self.clone()
        }
    }
}

impl FromStr for Principal {
    type Err = Error;

    fn from_str(text: &str) -> Result<Principal, Error> {
        let text = typed::clean(text);
        let part = |part: &str| {
            let is_allowed = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);
            ((1..=128).contains(&part.len()) && part.chars().all(is_allowed))
                .then(|| part.to_owned())
        };
        let parse = || {
            let (name, realm) = text.split_once('@')?;
            let (service, host) = name.split_once('/')?;
            Some(Principal {
                service: part(service)?,
                host: part(host)?,
                realm: part(realm)?,
            })
        };
        parse().ok_or_else(|| {
            let text = format!("invalid principal '{text}': expected SERVICE/HOST@REALM, such as hdfs/_HOST@EXAMPLE.COM");
            Error::new(Code::Configuration, text)
        })
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}@{}", self.service, self.host, self.realm)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn only_a_whole_principal_parses(text in "[a-z]{1,9}/[a-z_.]{1,9}@[A-Z]{1,9}") {
            assert_eq!(format!(" {text}\r\n").parse::<Principal>().unwrap().to_string(), text);
            for damaged in [text.replace('/', ""), text.replace('@', "/"), format!("{text}@X")] {
                assert!(damaged.parse::<Principal>().is_err());
            }
        }
    }
}
