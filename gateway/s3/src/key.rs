//! Maps buckets to directories and keys to paths.

use quarry_client::SNAPSHOT_FOLDER;
use quarry_common::ids::InodeId;
use quarry_common::limits::NAME_LEN_MAX;
use quarry_common::wire::meta::object::{OBJECT_KEY_LEN_MAX, ObjectPath, UPLOADS_PREFIX};
use s3s::{S3Result, s3_error};

/// Whether a name belongs to Quarry, and so cannot be a component of a key.
pub(crate) fn is_reserved(name: &[u8]) -> bool {
    name == SNAPSHOT_FOLDER || name.starts_with(UPLOADS_PREFIX.as_bytes())
}

/// A key or a prefix without its leading slashes, which mean nothing, as in MinIO.
///
/// Slashes alone stay, and match no key: a script that deletes `"$unset/"` must not reach the whole bucket.
pub(crate) fn canonical(key: &str) -> &str {
    match key.trim_start_matches('/') {
        "" => key,
        rest => rest,
    }
}

/// Refuses a key that cannot be a path. A final slash names a directory.
pub(crate) fn check(key: &str) -> S3Result<()> {
    if key.len() > OBJECT_KEY_LEN_MAX {
        return Err(s3_error!(
            KeyTooLongError,
            "the key has {} bytes: the limit is {OBJECT_KEY_LEN_MAX}",
            key.len()
        ));
    }
    for name in key.strip_suffix('/').unwrap_or(key).split('/') {
        if name.len() > NAME_LEN_MAX {
            return Err(s3_error!(
                KeyTooLongError,
                "a key is a path, and this one has a component of {} bytes: the limit between \
                 slashes is {NAME_LEN_MAX}",
                name.len()
            ));
        }
        let rule = match name {
            "" => "be empty, be only '/' or contain '//'",
            "." | ".." => "have '.' or '..' as a component",
            _ if name.contains('\0') => "contain a NUL character",
            _ if is_reserved(name.as_bytes()) => {
                "have a component that is '.snapshot' or starts with '.quarry-uploads'"
            }
            _ => continue,
        };
        return Err(s3_error!(
            InvalidArgument,
            "invalid key '{}': a key is a path, and cannot {rule}",
            key.escape_debug()
        ));
    }
    Ok(())
}

/// The directory of a bucket. `root` has no final slash.
pub(crate) fn bucket_path(root: &[u8], bucket: &str) -> S3Result<Vec<u8>> {
    if bucket.contains('/') || check(bucket).is_err() {
        let name = bucket.escape_debug();
        return Err(s3_error!(InvalidBucketName, "invalid bucket name '{name}'"));
    }
    Ok([root, b"/", bucket.as_bytes()].concat())
}

/// The name of an object in the cluster.
pub(crate) fn path(root: &[u8], bucket: &str, key: &str) -> S3Result<ObjectPath> {
    let bucket = bucket_path(root, bucket)?;
    check(key)?;
    Ok(ObjectPath {
        base: InodeId::ROOT,
        bucket,
        key: key.into(),
    })
}

/// The name of the bucket of an object, for messages.
pub(crate) fn bucket_name(path: &ObjectPath) -> String {
    let name = path.bucket.rsplit(|byte| *byte == b'/').next();
    String::from_utf8_lossy(name.unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use s3s::S3ErrorCode;

    #[test]
    fn a_key_stays_inside_its_bucket() {
        for key in [
            "a",
            "d/",
            "d/e/f",
            " ",
            "a+b %20 ü",
            "...",
            ".snapshots",
            "a\\b",
        ] {
            let path = path(b"/s3", "b", key).unwrap();
            assert_eq!(path.bucket, b"/s3/b");
            assert_eq!(path.key, key.as_bytes());
            assert_eq!(bucket_name(&path), "b");
        }
        for key in [
            "",
            "/",
            "/a",
            "a//b",
            "a//",
            "..",
            "a/../../b",
            "./a",
            "a\0",
            "d/.snapshot/s/f",
            ".quarry-uploads-0/id/1",
        ] {
            let error = check(key).unwrap_err();
            assert_eq!(*error.code(), S3ErrorCode::InvalidArgument, "{key:?}");
        }
        for bucket in ["", "..", "a/b", "a/"] {
            assert!(bucket_path(b"", bucket).is_err(), "{bucket:?}");
        }
    }

    #[test]
    fn lengths_are_limited_in_bytes() {
        assert!(check(&"a".repeat(255)).is_ok() && check(&"a/".repeat(512)).is_ok());
        for key in ["ü".repeat(128), "a/".repeat(512) + "a"] {
            assert_eq!(
                *check(&key).unwrap_err().code(),
                S3ErrorCode::KeyTooLongError
            );
        }
    }
}
