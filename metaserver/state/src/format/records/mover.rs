//! The encoding of a [`Mover`] at the end of a directory entry, from feature level 4 on.

use super::DentryRecord;
use quarry_common::ids::Uid;
use quarry_common::wire::meta::Mover;

/// The length of the index prefix that may come first. A mover is shorter.
const INDEX_PREFIX_LEN: usize = 24;

impl DentryRecord {
    fn trailer(&self) -> (&[u8], &[u8]) {
        let parts = self.filed.split_at_checked(INDEX_PREFIX_LEN);
        parts.unwrap_or((&[], &self.filed))
    }

    /// The [`dead_since`](crate::format::keys::dead_since) prefix under which `dead` indexes the creation of this name.
    /// Empty if no snapshot held the directory.
    pub(crate) fn index_prefix(&self) -> &[u8] {
        self.trailer().0
    }

    pub(crate) fn mover(&self) -> Mover {
        match *self.trailer().1 {
            [0] => Mover::Unrestricted,
            [1, a, b, c, d] => Mover::User(Uid(u32::from_be_bytes([a, b, c, d]))),
            _ => Mover::Unknown,
        }
    }

    pub(crate) fn set_mover(&mut self, mover: Mover) {
        self.filed.truncate(self.index_prefix().len());
        match mover {
            Mover::Unknown => {}
            Mover::Unrestricted => self.filed.push(0),
            Mover::User(uid) => {
                self.filed.push(1);
                self.filed.extend(uid.0.to_be_bytes());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::history_records::CoverId;
    use crate::format::keys::dead_since;
    use crate::format::records::Record;
    use quarry_common::ids::Version;

    #[test]
    fn the_mover_follows_the_index_prefix() {
        let (newest, hash) = (Version(1), 2);
        for prefix in [Vec::new(), dead_since(CoverId { newest, hash }, newest)] {
            let released = [&[1, 17, 0, 9], &prefix[..]].concat();
            let mut dentry = DentryRecord::from_bytes(&released).unwrap();
            for (mover, golden) in [
                (Mover::User(Uid(258)), &[1, 0, 0, 1, 2][..]),
                (Mover::Unrestricted, &[0]),
                (Mover::Unknown, &[]),
            ] {
                dentry.set_mover(mover);
                assert_eq!(dentry.to_bytes(), [&released, golden].concat());
                assert_eq!((dentry.index_prefix(), dentry.mover()), (&*prefix, mover));
            }
        }
    }
}
