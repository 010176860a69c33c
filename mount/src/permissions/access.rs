//! The permission bits that a system call needs. The cluster decides whether to grant them.

/// Requested permissions, as the `rwx` bits of one class of a mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AccessMask(u8);

impl AccessMask {
    /// Read permission.
    pub const READ: AccessMask = AccessMask(4);
    /// Write permission.
    pub const WRITE: AccessMask = AccessMask(2);
    /// Permission to search a directory.
    pub const SEARCH: AccessMask = AccessMask(1);

    /// The bits.
    pub fn bits(self) -> u8 {
        self.0
    }

    /// The permissions that access(2) asks about.
    pub fn of_access(mask: i32) -> AccessMask {
        AccessMask((mask & 7) as u8)
    }

    /// The permissions needed to open a file with these flags.
    pub fn of_open(flags: i32) -> AccessMask {
        let access = match flags & libc::O_ACCMODE {
            libc::O_RDONLY => AccessMask::READ,
            libc::O_WRONLY => AccessMask::WRITE,
            _ => AccessMask(6),
        };
        match flags & libc::O_TRUNC {
            0 => access,
            _ => AccessMask(access.0 | AccessMask::WRITE.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn emptying_a_file_is_writing() {
        for (flags, bits) in [
            (libc::O_RDONLY, 4),
            (libc::O_WRONLY | libc::O_APPEND, 2),
            (libc::O_RDWR, 6),
            (libc::O_RDONLY | libc::O_TRUNC, 6),
        ] {
            assert_eq!(AccessMask::of_open(flags).bits(), bits);
        }
        assert_eq!(
            AccessMask::of_access(libc::R_OK | libc::X_OK),
            AccessMask(5)
        );
    }
}
