//! The refusals whose text can become part of the state, as values with fields.
//!
//! The reply cache stores the refusal of a mutation, and a schedule stores why its last run failed. At feature level 1
//! the stored text must be the one that release 0.1.0 writes, because its length decides whether later requests are
//! admitted. So a [`Refusal`] has two wordings: the current one in [`current`], which callers see and which may change,
//! and the frozen one in [`first_release`].
//!
//! A refusal travels as the source of an [`Error`], whose text is the current wording. Errors that are never stored
//! (those of reads and of other commands, `Overloaded` and `OldReceipt`) and those that only level 2 can produce need
//! no variant.

mod current;
mod fields;
mod first_release;

pub(crate) use current::Refusal;
pub(crate) use fields::{ExtentFault, Name, OwnerAction, Subject};

use quarry_common::Error;
use quarry_common::version::FeatureLevel;

/// From feature level 2 on, a stored text is cut to this many bytes. Only a text with very long names is longer.
const STORED_LEN_MAX: usize = 1 << 10;

impl std::error::Error for Refusal {}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Error {
        Error::new(refusal.code(), refusal.to_string()).with_source(refusal)
    }
}

/// The text to store for `error` at `level`.
pub(crate) fn stored_text(error: &Error, level: FeatureLevel) -> String {
    if level > FeatureLevel::V1 {
        return shortened(&error.text);
    }
    let source = error.source.as_ref();
    match source.and_then(|source| source.downcast_ref()) {
        Some(refusal) => first_release::text(refusal),
        // The leader put this error into the command, so every metaserver has the same text.
        None => error.text.clone(),
    }
}

fn shortened(text: &str) -> String {
    if text.len() <= STORED_LEN_MAX {
        return text.to_owned();
    }
    let start = (0..=STORED_LEN_MAX - 3)
        .rev()
        .find_map(|end| text.get(..end));
    format!("{}...", start.unwrap_or_default())
}

/// Adds the position of the operation that failed within a list, counted from 1.
pub(crate) fn in_list(mut error: Error, number: usize) -> Error {
    match error.source.take().map(|source| source.downcast()) {
        Some(Ok(refusal)) => Refusal::InList { number, refusal }.into(),
        _ => error.context(format!("operation {number} of the list")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::Code;
    use quarry_common::ids::InodeId;

    #[test]
    fn level_1_stores_the_released_wording_and_level_2_the_current_one() {
        let error = in_list(Refusal::InodeGone { inode: InodeId(17) }.into(), 2);
        let inode = InodeId(17);
        let current = format!("operation 2 of the list: inode {inode} no longer exists");
        let released = format!("operation 2 of the list: inode {inode} does not exist any more");
        assert_eq!(error.clone(), Error::new(Code::Stale, &current));
        assert_eq!(stored_text(&error, FeatureLevel::V1), released);
        assert_eq!(stored_text(&error, FeatureLevel::V2), current);
    }

    #[test]
    fn a_long_text_is_cut_between_characters_from_level_2_on() {
        let error = Error::new(Code::NotFound, "ß".repeat(STORED_LEN_MAX));
        assert_eq!(stored_text(&error, FeatureLevel::V1), error.text);
        let stored = stored_text(&error, FeatureLevel::V2);
        assert_eq!(stored, "ß".repeat(STORED_LEN_MAX / 2 - 2) + "...");
    }
}
