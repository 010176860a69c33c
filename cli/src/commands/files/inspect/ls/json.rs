//! The JSON form of listings.

use crate::output::format::{kind_word, rfc3339};
use crate::parse::path::json_object;
use anyhow::Result;
use quarry_common::wire::meta::{Attr, FileVersion};
use serde_json::{Value, json};
use std::io::Write;

/// Returns an inode's attributes and symbolic link target as JSON.
pub fn attr_json(path: &[u8], attr: &Attr, target: Option<&[u8]>) -> Value {
    let fields = json!({
        "inode": attr.inode.to_string(),
        "kind": kind_word(attr.kind),
        "mode": format!("{:04o}", attr.mode),
        "uid": attr.uid,
        "gid": attr.gid,
        "size": attr.size,
        "stored": attr.stored,
        "links": attr.links,
        "device": attr.device,
        "mtime": rfc3339(attr.mtime),
        "ctime": rfc3339(attr.ctime),
        "atime": rfc3339(attr.atime),
        "btime": rfc3339(attr.btime),
        "data_version": attr.data_version,
        "version": FileVersion::of(attr).to_string(),
        "has_xattrs": attr.has_xattrs,
        "has_acl": attr.has_acl,
    });
    let mut paths = vec![("path", path)];
    paths.extend(target.map(|target| ("target", target)));
    json_object(&paths, fields)
}

/// A JSON array that is streamed to standard output.
pub struct JsonList {
    wanted: bool,
    begun: bool,
}

impl JsonList {
    /// Writes nothing unless `wanted`.
    pub fn new(wanted: bool) -> JsonList {
        JsonList {
            wanted,
            begun: false,
        }
    }

    /// Writes a value on its own line.
    ///
    /// # Errors
    /// Standard output cannot be written.
    pub fn add(&mut self, value: &Value) -> Result<()> {
        let mut out = std::io::stdout().lock();
        out.write_all(if self.begun { b",\n" } else { b"[\n" })?;
        self.begun = true;
        Ok(serde_json::to_writer(out, value).map_err(std::io::Error::from)?)
    }

    /// Closes the array, or writes an empty one.
    ///
    /// # Errors
    /// Standard output cannot be written.
    pub fn end(&mut self) -> Result<()> {
        if !self.wanted {
            return Ok(());
        }
        let mut out = std::io::stdout().lock();
        out.write_all(if self.begun { b"\n]\n" } else { b"[]\n" })?;
        Ok(out.flush()?)
    }
}
