//! Builds a transaction of the client library from the items that Python has collected.

use bytes::Bytes;
use quarry_client::{Client, FileVersion, Removal, Transaction, Upload};
use quarry_common::byte_path;
use quarry_common::wire::meta::{Destination, NewMode, Step};
use quarry_common::{Error, Result};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// A precondition or a change: its kind, its path, and a byte string and a number whose meanings depend on the kind.
pub(crate) type Item = (String, Vec<u8>, Vec<u8>, i64);

/// Converts a path as `os.fsencode` returns it.
pub(crate) fn local_path(path: Vec<u8>) -> PathBuf {
    PathBuf::from(OsString::from_vec(path))
}

fn exactly(path: Vec<u8>) -> Destination {
    Destination {
        path,
        name_in_directory: None,
    }
}

pub(crate) fn build(client: &Client, items: Vec<Item>, umask: u16) -> Result<Transaction> {
    let mode = |bits: u16| NewMode { bits, umask };
    let mut transaction = client.transaction();
    for (kind, path, argument, number) in items {
        let remove = |what: Removal| Step::Remove {
            path: path.clone(),
            what,
            force: number != 0,
        };
        let _chained = match kind.as_str() {
            "absent" => transaction.absent(&path),
            "exists" => transaction.exists(&path),
            "unchanged" => {
                let version: FileVersion = String::from_utf8_lossy(&argument).parse()?;
                transaction.unchanged(&path, version)
            }
            "put" => {
                let mode = NewMode::from((number & 0o777) as u16).keeping_access();
                transaction.upload(exactly(path), Upload::Bytes(Bytes::from(argument), mode))
            }
            "put_file" => transaction.put_file(local_path(argument), &path),
            "put_spooled" => {
                transaction.upload(exactly(path), Upload::Spooled(local_path(argument)))
            }
            "mkdir" => transaction.mkdir(&path, mode(0o777)),
            "makedirs" => transaction.mkdir_all(&path, mode(0o777)),
            "rename" => transaction.rename(&path, &argument),
            "move" => {
                let to = Destination {
                    path: argument,
                    name_in_directory: Some(byte_path::last_name(&path).to_vec()),
                };
                transaction.step(Step::Rename { from: path, to })
            }
            "unlink" => transaction.step(remove(Removal::File)),
            "rmdir" => transaction.step(remove(Removal::EmptyDirectory)),
            "remove_tree" => transaction.step(remove(Removal::Tree)),
            "symlink" => transaction.step(Step::Symlink {
                target: argument,
                to: exactly(path),
                force: number != 0,
            }),
            "counter_add" => transaction.counter_add(&path, number, mode(0o666)),
            other => return Err(Error::bug(format!("unknown transaction item '{other}'"))),
        };
    }
    Ok(transaction)
}
