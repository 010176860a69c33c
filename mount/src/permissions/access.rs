//! What a system call wants to do with a file, in the words of a mode. Whether it may the cluster knows.

/// What is wanted: bits of a class of a mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Want(u8);

impl Want {
    /// To read.
    pub const READ: Want = Want(4);
    /// To write.
    pub const WRITE: Want = Want(2);
    /// To walk through a directory.
    pub const SEARCH: Want = Want(1);

    /// The bits.
    pub fn bits(self) -> u8 {
        self.0
    }

    /// What access(2) asks for.
    pub fn of_access(mask: i32) -> Want {
        Want((mask & 7) as u8)
    }

    /// What opening with these flags takes.
    pub fn of_open(flags: i32) -> Want {
        let access = match flags & libc::O_ACCMODE {
            libc::O_RDONLY => Want::READ,
            libc::O_WRONLY => Want::WRITE,
            _ => Want(6),
        };
        match flags & libc::O_TRUNC {
            0 => access,
            _ => Want(access.0 | Want::WRITE.0),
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
            assert_eq!(Want::of_open(flags).bits(), bits);
        }
        assert_eq!(Want::of_access(libc::R_OK | libc::X_OK), Want(5));
    }
}
