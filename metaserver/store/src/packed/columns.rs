//! Columns of numbers and of byte strings. Each is either written or read, and a read returns `None` for invalid data.

/// The bits that do not compress, from all columns of a block. The lowest bit comes first.
#[derive(Default)]
pub(super) struct Bits {
    bytes: Vec<u8>,
    read: usize,
    pending: u128,
    pending_len: u32,
}

impl Bits {
    pub(super) fn of(bytes: &[u8]) -> Bits {
        Bits {
            bytes: bytes.to_vec(),
            ..Bits::default()
        }
    }

    pub(super) fn finish(mut self) -> Vec<u8> {
        self.write(0, 63);
        self.bytes
    }

    /// Appends the lowest `len` bits of `value`, at most 63.
    #[inline]
    fn write(&mut self, value: u64, len: u32) {
        self.pending |= u128::from(value & ((1 << len) - 1)) << self.pending_len;
        self.pending_len += len;
        if self.pending_len >= 64 {
            self.bytes
                .extend_from_slice(&(self.pending as u64).to_le_bytes());
            self.pending >>= 64;
            self.pending_len -= 64;
        }
    }

    #[inline]
    fn read(&mut self, len: u32) -> Option<u64> {
        if self.pending_len < len {
            let word = u64::from_le_bytes(*self.bytes.get(self.read..)?.first_chunk()?);
            self.read += 8;
            self.pending |= u128::from(word) << self.pending_len;
            self.pending_len += 64;
        }
        let value = self.pending as u64 & ((1 << len) - 1);
        self.pending >>= len;
        self.pending_len -= len;
        Some(value)
    }
}

/// Numbers, each as its difference from the previous one or from a prediction, whichever is nearer.
///
/// A tag byte holds twice the bit length of the zigzag-encoded difference, plus 1 if it is from the prediction. The
/// bits below the highest go to [`Bits`].
#[derive(Clone, Default)]
pub(super) struct Numbers {
    tags: Vec<u8>,
    read: usize,
    previous: u64,
}

impl Numbers {
    pub(super) fn stream(&mut self) -> &mut Vec<u8> {
        &mut self.tags
    }

    #[inline]
    pub(super) fn write(&mut self, bits: &mut Bits, number: u64, predicted: u64) {
        if number == self.previous {
            self.tags.push(0)
        } else {
            self.write_changed(bits, number, predicted)
        }
    }

    fn write_changed(&mut self, bits: &mut Bits, number: u64, predicted: u64) {
        let from = |base: u64| {
            let difference = number.wrapping_sub(base).cast_signed();
            ((difference << 1) ^ (difference >> 63)).cast_unsigned()
        };
        let difference = from(predicted).min(from(self.previous));
        let len = u64::BITS - difference.leading_zeros();
        self.tags
            .push(2 * len as u8 + u8::from(difference == from(predicted)));
        bits.write(difference, len.saturating_sub(1));
        self.previous = number;
    }

    #[inline]
    pub(super) fn read(&mut self, bits: &mut Bits, predicted: u64) -> Option<u64> {
        let tag = *self.tags.get(self.read)?;
        self.read += 1;
        match tag {
            0 => Some(self.previous),
            _ => self.read_changed(bits, tag, predicted),
        }
    }

    fn read_changed(&mut self, bits: &mut Bits, tag: u8, predicted: u64) -> Option<u64> {
        let difference = match u32::from(tag / 2) {
            0 => 0,
            len @ 1..=64 => (1 << (len - 1)) | bits.read(len - 1)?,
            _ => return None,
        };
        let base = if tag & 1 == 1 { predicted } else { self.previous };
        self.previous = base.wrapping_add((difference >> 1) ^ (difference & 1).wrapping_neg());
        Some(self.previous)
    }
}

/// Byte strings, each without the prefix that it shares with the previous one.
#[derive(Default)]
pub(super) struct Texts {
    shared: Numbers,
    lens: Numbers,
    suffixes: Vec<u8>,
    read: usize,
    previous: Vec<u8>,
}

impl Texts {
    pub(super) fn streams(&mut self) -> [&mut Vec<u8>; 3] {
        [self.shared.stream(), self.lens.stream(), &mut self.suffixes]
    }

    #[inline]
    pub(super) fn write(&mut self, bits: &mut Bits, text: &[u8]) {
        self.lens.write(bits, text.len() as u64, 0);
        if text.is_empty() {
            return;
        }
        let pairs = text.iter().zip(&self.previous);
        let shared = pairs.take_while(|(new, old)| new == old).count();
        self.shared.write(bits, shared as u64, 0);
        self.suffixes.extend_from_slice(&text[shared..]);
        text.clone_into(&mut self.previous);
    }

    #[inline]
    pub(super) fn read(&mut self, bits: &mut Bits) -> Option<&[u8]> {
        let len = self.lens.read(bits, 0)? as usize;
        if len == 0 {
            return Some(&[]);
        }
        let shared = self.shared.read(bits, 0)? as usize;
        let suffix = self
            .suffixes
            .get(self.read..)?
            .get(..len.checked_sub(shared)?)?;
        self.read += suffix.len();
        self.previous.truncate(shared);
        self.previous.extend_from_slice(suffix);
        Some(&self.previous)
    }
}
