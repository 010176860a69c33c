//! Splits the cloning of a file into ranges that each fit in one metadata operation.

use quarry_common::error::{Code, Result};
use quarry_common::limits::CHUNK_LEN_MAX;

/// The bytes that the first step clones. A typical file has one extent per chunk, and so stays well below the limit of
/// one command. Steps shrink where extents are short, and grow in holes.
pub const STEP_LEN: u64 = 256 * CHUNK_LEN_MAX as u64;

/// The consecutive ranges in which a file is cloned. A range with too many extents is halved, and the length doubles
/// after each success.
pub struct Steps {
    size: u64,
    offset: u64,
    step: u64,
}

impl Steps {
    /// Covers a file of `size` bytes.
    pub fn new(size: u64) -> Steps {
        let offset = 0;
        let step = STEP_LEN;
        Steps { size, offset, step }
    }

    /// The offset and length of the next step; `None` at the end.
    pub fn next(&self) -> Option<(u64, u64)> {
        let len = self.step.min(self.size - self.offset);
        (len > 0).then_some((self.offset, len))
    }

    /// Records the result of a step.
    ///
    /// # Errors
    /// The step's error, unless a shorter step can help.
    pub fn handle(&mut self, (offset, len): (u64, u64), done: Result<()>) -> Result<()> {
        match done {
            Ok(()) => {
                self.offset = offset + len;
                self.step = self.step.saturating_mul(2);
                Ok(())
            }
            // A power of two, so that chunks are cut at few places.
            Err(error) if error.code == Code::TooBig && len > 1 => {
                self.step = (len / 2).next_power_of_two();
                Ok(())
            }
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::Error;

    #[test]
    fn a_file_of_many_extents_is_shared_in_shorter_steps_that_grow_again() {
        // Records of ten bytes, then long extents.
        let (records_end, size) = (50_000, 100 * STEP_LEN);
        let too_big = || Err(Error::new(Code::TooBig, "too many extents"));
        let mut done = Vec::new();
        let mut refused = 0;
        let mut steps = Steps::new(size);
        while let Some((offset, len)) = steps.next() {
            let records = records_end.min(offset + len).saturating_sub(offset) / 10;
            let outcome = if records > 1_000 {
                refused += 1;
                too_big()
            } else {
                done.push((offset, len));
                Ok(())
            };
            steps.handle((offset, len), outcome).unwrap();
        }
        let mut end = 0;
        for (offset, len) in &done {
            assert_eq!(*offset, end);
            end += len;
        }
        assert_eq!(end, size);
        assert!(done.len() < 150, "{}", done.len());
        assert!(refused < 50);
        let mut never = Steps::new(1);
        let error = never.handle((0, 1), too_big()).unwrap_err();
        assert_eq!(error.code, Code::TooBig);
    }
}
