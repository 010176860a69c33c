//! Limits that apply while a request is decoded: lists have a maximum length, and operation lists cannot
//! nest.
//!
//! Without them, a few bytes per level could nest lists until the stack overflows, and two bytes per element
//! could become fifty in memory, before the request is validated. Entries in the Raft log were already
//! admitted and are decoded without these limits.

use serde::de::{DeserializeOwned, Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use std::cell::Cell;
use std::fmt;
use std::marker::PhantomData;

/// The decoding context.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Within {
    /// Anything other than a request.
    Anything,
    /// A request.
    Request,
    /// An operation list in a request.
    List,
}

thread_local! {
    /// The innermost context on this thread. Decoding is synchronous, so it never changes threads.
    static WITHIN: Cell<Within> = const { Cell::new(Within::Anything) };
}

/// Restores the outer context when dropped, even if decoding fails.
struct ContextGuard {
    before: Within,
}

impl Drop for ContextGuard {
    fn drop(&mut self) {
        WITHIN.set(self.before);
    }
}

fn enter(now: Within) -> ContextGuard {
    ContextGuard {
        before: WITHIN.replace(now),
    }
}

/// Decodes the body of a request, with the limits in force.
pub(super) fn of_message<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<T, D::Error> {
    let _until = enter(Within::Request);
    T::deserialize(from)
}

/// Decodes a request field of at most `MAX` elements.
pub(super) fn at_most<'de, D, T, const MAX: usize>(from: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned,
{
    match WITHIN.get() {
        Within::Anything => Vec::deserialize(from),
        Within::Request | Within::List => from.deserialize_seq(AtMost::<T, MAX>(PhantomData)),
    }
}

/// Decodes a list of at most `MAX` operations or replies, which must not contain another such list.
pub(super) fn flat<'de, D, T, const MAX: usize>(from: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned,
{
    match WITHIN.get() {
        Within::Anything => Vec::deserialize(from),
        Within::List => Err(D::Error::custom("lists cannot be nested")),
        Within::Request => {
            let _until = enter(Within::List);
            from.deserialize_seq(AtMost::<T, MAX>(PhantomData))
        }
    }
}

struct AtMost<T, const MAX: usize>(PhantomData<T>);

impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for AtMost<T, MAX> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a list of at most {MAX}")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Vec<T>, A::Error> {
        if let Some(len) = elements.size_hint()
            && len > MAX
        {
            return Err(A::Error::invalid_length(len, &self));
        }
        let mut list = Vec::new();
        while let Some(element) = elements.next_element()? {
            if list.len() == MAX {
                return Err(A::Error::invalid_length(MAX + 1, &self));
            }
            list.push(element);
        }
        Ok(list)
    }
}
