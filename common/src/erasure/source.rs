//! The interface through which readers get the bytes of fragments.

use super::encode::into_blocks;
use super::{CELL_LEN, FragmentIndex, Scheme};
use crate::error::{Code, Error, Kind, Result};
use crate::limits::FRAME_LEN_MAX;
use bytes::Bytes;
use std::future::Future;
use std::ops::Range;
use std::time::Duration;

/// The cells in one fetch.
pub(super) const FETCH_CELLS_MAX: u32 = FRAME_LEN_MAX as u32 / CELL_LEN;

/// A range of a fragment.
#[derive(Clone, Debug)]
pub struct Fetched {
    /// The length of the whole fragment on the disk that answered.
    pub fragment_len: u32,
    /// Exactly the requested bytes, in any pieces.
    pub pieces: Vec<Bytes>,
}

/// Provides the fragments of one chunk.
pub trait FragmentSource: Sync {
    /// Reads at most 1 MiB of a fragment. The range consists of whole blocks, of which the trailer is the last.
    ///
    /// The future must time out by itself, and may be dropped at any time. Checking the stored block CRCs is optional:
    /// it saves the reader a search for the parity fragment that is corrupt.
    fn fetch(
        &self,
        index: FragmentIndex,
        offset: u32,
        len: u32,
    ) -> impl Future<Output = Result<Fetched>> + Send;

    /// Whether the fragment is probably unavailable. Such a fragment is fetched only if the others do not suffice.
    fn is_suspect(&self, _index: FragmentIndex) -> bool {
        false
    }

    /// How long the reader waits for a fetch before it also fetches other fragments. `None` disables hedged reads.
    fn hedge_after(&self) -> Option<Duration> {
        None
    }

    /// Notes that a hedged read finished while this fragment had still not arrived.
    fn handle_slow(&self, _index: FragmentIndex) {}

    /// Notes that a fragment's bytes failed a check, or were part of a decode that did.
    fn handle_corrupt(&self, _index: FragmentIndex) {}
}

/// Fetches a range of a fragment that must be `fragment_len` long, and returns one piece per block.
pub(super) async fn fetch_blocks(
    source: &impl FragmentSource,
    index: FragmentIndex,
    range: Range<u32>,
    fragment_len: u32,
) -> Result<Vec<Bytes>> {
    let fetched = source
        .fetch(index, range.start, range.end - range.start)
        .await?;
    if fetched.fragment_len != fragment_len {
        source.handle_corrupt(index);
        let text = format!(
            "the fragment has {} bytes, expected {fragment_len}",
            fetched.fragment_len
        );
        return Err(Error::new(Code::ChecksumMismatch, text));
    }
    let len: usize = fetched.pieces.iter().map(Bytes::len).sum();
    if len != range.len() {
        return Err(Error::malformed(format!(
            "received {len} bytes, expected {}",
            range.len()
        )));
    }
    Ok(into_blocks(fetched.pieces))
}

/// Waits for `delay`, or for ever if there is none.
pub(super) async fn hedge_timer(delay: Option<Duration>) {
    match delay {
        Some(delay) => tokio::time::sleep(delay).await,
        None => std::future::pending().await,
    }
}

/// The error for a chunk with too few usable fragments. It is `ChunkMissing` unless a later attempt could succeed.
pub(super) fn unreadable(scheme: Scheme, failures: &[(FragmentIndex, Error)]) -> Error {
    let (lost, transient): (Vec<Code>, Vec<Code>) = failures
        .iter()
        .map(|(_, error)| error.code)
        .partition(|code| code.kind() == Kind::Corrupt);
    let code = match transient.first() {
        _ if transient.contains(&Code::BadCapability) => Code::BadCapability,
        Some(code) if lost.len() <= scheme.parity() => *code,
        _ => Code::ChunkMissing,
    };
    let mut causes: Vec<String> = failures
        .iter()
        .map(|(index, error)| format!("fragment {index}: {error}"))
        .collect();
    if failures.len() <= scheme.parity() {
        causes.push("the parity fragments do not decode to the original checksums".to_owned());
    }
    let needed = scheme.data();
    let all = scheme.fragments();
    let causes = causes.join("; ");
    Error::new(
        code,
        format!("fewer than {needed} of the {all} fragments are readable ({causes})"),
    )
}
