//! The address of a backup repository, as commands, schedules and password files spell it.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Where a repository is. Addresses that differ only in repeated or trailing slashes are equal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    /// A local directory.
    Directory(PathBuf),
    /// `s3://BUCKET/FOLDER`, `gs://BUCKET/FOLDER` or `az://CONTAINER/FOLDER`.
    Cloud {
        /// The scheme and the bucket.
        bucket: Vec<u8>,
        /// The folder, without empty names.
        folder: Vec<u8>,
    },
    /// `quarry://NAME/DIR`.
    Cluster {
        /// The name of the client file, which is empty for the current cluster.
        name: Vec<u8>,
        /// The directory, which is empty if the address lacks it.
        dir: PathBuf,
    },
}

impl Address {
    /// Parses an address without any IO. Anything but a supported URL is a directory.
    pub fn parse(typed: impl AsRef<OsStr>) -> Address {
        let bytes = typed.as_ref().as_bytes();
        let path = |bytes| PathBuf::from(OsStr::from_bytes(bytes));
        let parts: Vec<&[u8]> = bytes.split(|byte| *byte == b'/').collect();
        match &parts[..] {
            [b"quarry:", b"", name, ..] => Address::Cluster {
                name: name.to_vec(),
                dir: path(&bytes["quarry://".len() + name.len()..]),
            },
            [b"s3:" | b"gs:" | b"az:", b"", _, names @ ..] => {
                let names = names.iter().copied().filter(|name| !name.is_empty());
                Address::Cloud {
                    bucket: parts[..3].join(&b'/'),
                    folder: Vec::from_iter(names).join(&b'/'),
                }
            }
            _ => Address::Directory(path(bytes)),
        }
    }

    /// Makes a directory absolute. This does not touch its file system, which may be hung.
    pub fn absolute(self) -> Address {
        self.with_directory(|path| std::path::absolute(path).ok())
    }

    /// Makes a directory absolute and, if it exists, resolves its symbolic links and `..`.
    pub fn resolved(self) -> Address {
        self.absolute()
            .with_directory(|path| path.canonicalize().ok())
    }

    /// The storage whose repositories would hang together: the bucket, the cluster, or the second-level directory, which
    /// is a likely mount point.
    pub fn storage(mut self) -> Address {
        match &mut self {
            Address::Directory(path) => *path = path.components().take(3).collect(),
            Address::Cloud { folder, .. } => folder.clear(),
            Address::Cluster { dir, .. } => dir.clear(),
        }
        self
    }

    fn with_directory(self, change: impl FnOnce(&Path) -> Option<PathBuf>) -> Address {
        match self {
            Address::Directory(path) => Address::Directory(change(&path).unwrap_or(path)),
            remote => remote,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_one_address_are_equal_and_others_are_not() {
        let spellings = [
            ["/mnt/b", "/mnt/.//b/"],
            ["s3://mnt/b", "s3://mnt//b/"],
            ["gs://mnt/b", "gs://mnt/b//"],
            ["s3://mnt", "s3://mnt/"],
            ["quarry://mnt/b", "quarry://mnt/./b/"],
            ["quarry:///mnt/b", "quarry:///mnt/b/"],
        ];
        for [one, same] in spellings {
            for [_, other] in spellings {
                assert_eq!(
                    Address::parse(one) == Address::parse(other),
                    other == same,
                    "{one} {other}"
                );
            }
        }
    }

    #[test]
    fn repositories_share_the_storage_of_a_bucket_or_second_level_directory() {
        for (target, storage) in [
            ("/mnt/nas/home/anna", "/mnt/nas"),
            ("/backup", "/backup"),
            ("s3://bucket/a/b", "s3://bucket"),
        ] {
            assert_eq!(Address::parse(target).storage(), Address::parse(storage));
        }
    }
}
