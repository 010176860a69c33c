//! Erasure coding schemes, and where the bytes of a chunk lie in its fragments.

use crate::error::{Code, Error, Result};
use crate::limits::{BLOCK_LEN, FRAGMENTS_MAX, PARITY_MAX};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The bytes that go to one fragment before the next one takes its turn. A cell is one checksum block.
pub const CELL_LEN: u32 = BLOCK_LEN as u32;

/// The number of a fragment within its chunk, from 0. Data fragments come before parity fragments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FragmentIndex(pub u8);

impl FragmentIndex {
    /// The position in a placement group's row that holds this fragment.
    pub fn position(self) -> usize {
        usize::from(self.0)
    }
}

impl fmt::Display for FragmentIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A Reed-Solomon code with k data fragments and m parity fragments, written `k+m`. Any k fragments give the chunk.
///
/// Every value is valid: construction, parsing and decoding all check the limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "Counts", into = "Counts")]
pub struct Scheme {
    data: u8,
    parity: u8,
}

impl Scheme {
    /// Creates the scheme `data`+`parity`.
    ///
    /// # Errors
    /// `Invalid` unless 2 ≤ `parity` ≤ `data`, within [`PARITY_MAX`] and [`FRAGMENTS_MAX`].
    pub fn new(data: u8, parity: u8) -> Result<Scheme> {
        let expected = if !(2..=PARITY_MAX).contains(&usize::from(parity)) {
            format!("2 to {PARITY_MAX} parity fragments")
        } else if data < parity {
            "at least as many data fragments as parity fragments".to_owned()
        } else if usize::from(data) + usize::from(parity) > FRAGMENTS_MAX {
            format!("at most {FRAGMENTS_MAX} fragments in total")
        } else {
            return Ok(Scheme { data, parity });
        };
        let text = format!("invalid erasure coding scheme {data}+{parity}: expected {expected}");
        Err(Error::new(Code::Invalid, text))
    }

    /// The number of data fragments, k.
    pub fn data(self) -> usize {
        usize::from(self.data)
    }

    /// The number of parity fragments, m. This many fragments can be lost.
    pub fn parity(self) -> usize {
        usize::from(self.parity)
    }

    /// The number of all fragments, k + m.
    pub fn fragments(self) -> usize {
        self.data() + self.parity()
    }

    /// The indexes of all fragments, ascending.
    pub fn indexes(self) -> impl Iterator<Item = FragmentIndex> + Clone {
        (0..self.data + self.parity).map(FragmentIndex)
    }

    /// Whether the scheme has a fragment with this index.
    pub fn contains(self, index: FragmentIndex) -> bool {
        index.position() < self.fragments()
    }

    /// Whether the fragment holds the chunk's own bytes and not parity.
    pub fn is_data(self, index: FragmentIndex) -> bool {
        index.0 < self.data
    }

    /// The bytes of a chunk in one stripe, which is one cell of each data fragment.
    pub fn stripe_len(self) -> u32 {
        u32::from(self.data) * CELL_LEN
    }

    /// The number of stripes of a chunk. The last one is padded with zeros.
    pub fn stripes(self, chunk_len: u32) -> u32 {
        chunk_len.div_ceil(self.stripe_len())
    }

    /// The length of each fragment of a chunk: its cells and the [`Trailer`](super::Trailer).
    pub fn fragment_len(self, chunk_len: u32) -> u32 {
        self.stripes(chunk_len) * CELL_LEN + super::trailer::encoded_len(chunk_len)
    }

    /// The bytes of all fragments of a chunk together.
    pub fn stored_len(self, chunk_len: u32) -> u64 {
        u64::from(self.fragment_len(chunk_len)) * self.fragments() as u64
    }

    /// The data fragment that holds the chunk's byte at `offset`.
    pub fn fragment_at(self, offset: u32) -> FragmentIndex {
        FragmentIndex((offset / CELL_LEN % u32::from(self.data)) as u8)
    }
}

/// The encoded form of a [`Scheme`]: k and m.
#[derive(Serialize, Deserialize)]
#[serde(rename = "Scheme")]
struct Counts(u8, u8);

impl TryFrom<Counts> for Scheme {
    type Error = Error;

    fn try_from(Counts(data, parity): Counts) -> Result<Scheme> {
        Scheme::new(data, parity)
    }
}

impl From<Scheme> for Counts {
    fn from(scheme: Scheme) -> Counts {
        Counts(scheme.data, scheme.parity)
    }
}

impl fmt::Display for Scheme {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{}+{}", self.data, self.parity))
    }
}

impl std::str::FromStr for Scheme {
    type Err = Error;

    fn from_str(text: &str) -> Result<Scheme> {
        let numbers = text.split_once('+').and_then(|(data, parity)| {
            let number = |digits: &str| {
                let digits = digits.trim();
                digits.parse().ok().filter(|_| !digits.starts_with('+'))
            };
            number(data).zip(number(parity))
        });
        let Some((data, parity)) = numbers else {
            let text = format!(
                "invalid erasure coding scheme '{}': expected the numbers of data and parity fragments, such as 6+3",
                text.escape_debug()
            );
            return Err(Error::new(Code::Invalid, text));
        };
        Scheme::new(data, parity)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;
    use crate::limits::{CHUNK_LEN_MAX, ERASURE_CHUNK_LEN_MIN};

    #[test]
    fn only_valid_schemes_are_parsed_or_decoded() {
        for text in ["2+2", "6+3", "12+4", "10+6"] {
            let scheme: Scheme = text.parse().unwrap();
            assert_eq!(scheme.to_string(), text);
            assert_eq!(
                codec::decode("a scheme", &codec::encode(&scheme)),
                Ok(scheme)
            );
        }
        let invalid = [
            "", "6", "6+", "6++3", "6+3+1", "6+1", "2+3", "0+0", "13+4", "7+7", "255+255", "300+2",
        ];
        for text in invalid {
            assert_eq!(
                text.parse::<Scheme>().unwrap_err().code,
                Code::Invalid,
                "{text}"
            );
        }
        assert!(codec::decode::<Scheme>("a scheme", &[0, 2]).is_err());
    }

    #[test]
    fn large_chunks_take_at_most_155_percent_at_6_plus_3() {
        let scheme = Scheme::new(6, 3).unwrap();
        for len in [ERASURE_CHUNK_LEN_MIN, 16 << 20, CHUNK_LEN_MAX] {
            assert!(
                scheme.stored_len(len) * 100 <= u64::from(len) * 155,
                "{len}"
            );
        }
    }
}
