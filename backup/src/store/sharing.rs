//! Decides who may use the objects of a repository that several users write.
//!
//! Every new object gets the owner, group and permissions of the repository's configuration, regardless of the
//! writer and the umask. A backup by root therefore does not lock the owner out, and `chmod -R g+rwX` shares a
//! repository for good.

/// The mode of objects that are not shared.
pub const PRIVATE: u32 = 0o600;

const SET_GID: u32 = 0o2000;

/// The owner, group and mode of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rights {
    /// The owner.
    pub uid: u32,
    /// The group.
    pub gid: u32,
    /// The permission bits.
    pub mode: u32,
}

impl Rights {
    /// The mode of a new object, if these are the rights of the configuration.
    pub fn object_mode(self) -> u32 {
        PRIVATE | (self.mode & 0o066)
    }

    /// The mode of a new folder: the mode of objects, plus search permission for readers.
    pub fn folder_mode(self) -> u32 {
        let mode = self.object_mode();
        mode | ((mode & 0o444) >> 2)
    }

    /// Whether the owner of the configuration can read an object with the rights `object`.
    pub fn can_read(self, object: Rights) -> bool {
        let by_group = object.gid == self.gid && object.mode & 0o040 != 0;
        self.uid == 0 || object.uid == self.uid || by_group || object.mode & 0o004 != 0
    }

    /// The mode of the first configuration in a directory with these rights. A set-group-ID directory that its group
    /// may write was prepared for sharing; a directory that is group-writable only by the umask was not.
    pub fn first_mode(self) -> u32 {
        let shared = SET_GID | 0o070;
        if self.mode & shared == shared { PRIVATE | 0o060 } else { PRIVATE }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rights(uid: u32, gid: u32, mode: u32) -> Rights {
        Rights { uid, gid, mode }
    }

    #[test]
    fn objects_and_folders_are_shared_as_far_as_the_configuration() {
        for (configuration, object, folder) in [
            (0o600, 0o600, 0o700),
            (0o400, 0o600, 0o700),
            (0o640, 0o640, 0o750),
            (0o770, 0o660, 0o770),
            (0o644, 0o644, 0o755),
        ] {
            let model = rights(1, 1, configuration);
            assert_eq!((model.object_mode(), model.folder_mode()), (object, folder));
        }
        for (directory, first) in [(0o775, 0o600), (0o2755, 0o600), (0o2770, 0o660)] {
            assert_eq!(rights(1, 1, directory).first_mode(), first);
        }
    }

    #[test]
    fn an_object_of_another_user_is_readable_only_through_the_group() {
        let model = rights(1, 10, 0o660);
        assert!(model.can_read(rights(1, 0, 0o600)));
        assert!(model.can_read(rights(2, 10, 0o660)));
        assert!(!model.can_read(rights(2, 20, 0o660)));
        assert!(!model.can_read(rights(0, 10, 0o600)));
    }
}
