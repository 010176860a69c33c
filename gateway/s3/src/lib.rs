//! The S3 gateway. A bucket is a directory and a key is a path.
