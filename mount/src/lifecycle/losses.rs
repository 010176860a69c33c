//! Acknowledges the changes that a mount with `-o writeback` has lost.

use crate::lifecycle::mountpoint::{mounted_at, resolved};
use crate::writeback::LOSSES;
use quarry_common::error::{Code, Error, Result};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Lets the calling user make changes on a mount again, or all users if that is root. Returns a description of each
/// loss.
///
/// # Errors
/// There is no Quarry mount at the path, or the caller cannot use it.
pub fn acknowledge_losses(place: &Path) -> Result<Vec<String>> {
    let failed = |cause: String| {
        let text = format!("{}: {cause}", place.display());
        Error::new(Code::Configuration, text)
    };
    let from_io = |error: std::io::Error| failed(error.to_string());
    let at = resolved(place).map_err(from_io)?;
    let there = mounted_at(&at).map_err(from_io)?;
    if !there.is_some_and(|there| there.is_ours()) {
        return Err(failed("not the mount point of a Quarry mount".to_owned()));
    }
    let name = OsStr::from_bytes(LOSSES);
    let Some(text) = xattr::get(&at, name).map_err(from_io)? else {
        return Ok(Vec::new());
    };
    xattr::remove(&at, name).map_err(from_io)?;
    let text = String::from_utf8_lossy(&text);
    Ok(text.lines().map(str::to_owned).collect())
}
