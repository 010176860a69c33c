//! Parses the ids of disks and servers, bare or with the word that other commands print before them.

use quarry_common::ids::{DiskId, ServerId};
use quarry_common::typed::clean;

/// Parses `3`, `disk 3` or `disk-3`.
pub fn disk(text: &str) -> Result<DiskId, String> {
    number(text, &["disk"], "disk list").map(DiskId)
}

/// Parses `3`, `dataserver 3`, `dataserver-3` or `data-3`.
pub fn dataserver(text: &str) -> Result<ServerId, String> {
    number(text, &["dataserver", "data", "server"], "disk list").map(ServerId)
}

/// Parses `3`, `metaserver 3`, `metaserver-3` or `meta-3`.
pub fn metaserver(text: &str) -> Result<ServerId, String> {
    number(text, &["metaserver", "meta", "server"], "metaserver status").map(ServerId)
}

fn number(text: &str, words: &[&str], listed_by: &str) -> Result<u32, String> {
    let cleaned = clean(text).to_lowercase();
    let after_word = words.iter().find_map(|word| cleaned.strip_prefix(word));
    let digits = after_word.map_or(&*cleaned, |rest| rest.trim_start_matches([' ', '-', '_']));
    digits.parse().map_err(|_| {
        format!(
            "invalid {} id '{}': expected a number from 'quarry {listed_by}'",
            words[0],
            text.escape_debug()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_may_be_typed_as_it_is_printed() {
        for text in ["3", " 3\n", "disk 3", "Disk-3", "'3'"] {
            assert_eq!(disk(text), Ok(DiskId(3)), "{text}");
        }
        for text in ["3", "dataserver 3", "dataserver-3", "data-3"] {
            assert_eq!(dataserver(text), Ok(ServerId(3)), "{text}");
        }
    }

    #[test]
    fn an_id_of_another_kind_is_refused() {
        for text in ["", "-3", "3.5", "dataserver 3", "/srv/disk-3", "4294967296"] {
            assert!(disk(text).is_err(), "{text}");
        }
        for text in ["disk 3", "meta-3", "metaserver 3"] {
            assert!(dataserver(text).is_err(), "{text}");
        }
    }
}
