//! Reads a chunk, or rebuilds a fragment, from whichever fragments are available.
//!
//! Each function makes one attempt per fragment. With too few usable fragments, the error is `ChunkMissing` if more
//! than m are missing or corrupt. Otherwise it has the code of a failure that a later attempt may not meet.

use super::code::Encoder;
use super::encode::checked_len;
use super::source::{FETCH_CELLS_MAX, fetch_blocks, hedge_timer, unreadable};
use super::window::Window;
use super::{CELL_LEN, FragmentIndex, FragmentSource, Scheme, Trailer};
use crate::checksum::Crc;
use crate::error::{Code, Error, Result};
use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt};
use std::ops::Range;
use tokio::time::Instant;

/// Reads a chunk's trailer from any fragment, preferably from `first`.
///
/// `committed` is the chunk's length and CRC from the metadata, which the trailer must match. Without it, an additional
/// fetch finds the trailer's position.
///
/// # Errors
/// As [`read`].
pub async fn read_trailer(
    source: &impl FragmentSource,
    scheme: Scheme,
    committed: Option<(u32, Crc)>,
    first: FragmentIndex,
) -> Result<Trailer> {
    if let Some((len, _)) = committed {
        checked_len(len as usize)?;
    }
    let mut order: Vec<FragmentIndex> = scheme.indexes().collect();
    order.sort_by_cached_key(|index| (source.is_suspect(*index), *index != first));
    let mut fetches = FuturesUnordered::new();
    let mut failures: Vec<(FragmentIndex, Error)> = Vec::new();
    let mut started = 0;
    while failures.len() < order.len() {
        if let Some(&index) = order.get(started) {
            fetches.push(
                async move { (index, fetch_trailer(source, scheme, committed, index).await) },
            );
            started += 1;
        }
        let delay = source.hedge_after().filter(|_| started < order.len());
        let (index, fetched) = tokio::select! {
            biased;
            Some(done) = fetches.next() => done,
            () = hedge_timer(delay) => continue,
        };
        match fetched {
            Ok(trailer) => {
                let earlier = order.iter().take_while(|earlier| **earlier != index);
                let overtaken =
                    earlier.filter(|earlier| failures.iter().all(|(failed, _)| failed != *earlier));
                overtaken.for_each(|slow| source.handle_slow(*slow));
                return Ok(trailer);
            }
            Err(error) => failures.push((index, error)),
        }
    }
    failures.sort_by_key(|(index, _)| *index);
    Err(unreadable(scheme, &failures))
}

/// Fetches and validates the trailer of one fragment.
pub(super) async fn fetch_trailer(
    source: &impl FragmentSource,
    scheme: Scheme,
    committed: Option<(u32, Crc)>,
    index: FragmentIndex,
) -> Result<Trailer> {
    let fragment_len = match committed {
        Some((len, _)) => scheme.fragment_len(len),
        None => source.fetch(index, 0, CELL_LEN).await?.fragment_len,
    };
    let range = fragment_len - fragment_len % CELL_LEN..fragment_len;
    let bytes = if range.is_empty() {
        Vec::new()
    } else {
        fetch_blocks(source, index, range, fragment_len)
            .await?
            .concat()
    };
    let checked = Trailer::decode(&bytes).and_then(|trailer| {
        let found = (trailer.chunk_len(), trailer.chunk_crc());
        let matches = trailer.scheme() == scheme
            && scheme.fragment_len(trailer.chunk_len()) == fragment_len
            && committed.is_none_or(|committed| committed == found);
        if matches {
            Ok(trailer)
        } else {
            Err(Error::new(
                Code::ChecksumMismatch,
                "the fragment does not match the committed chunk",
            ))
        }
    });
    checked.inspect_err(|_| source.handle_corrupt(index))
}

/// Reads `len` bytes at `offset` of a chunk, as one piece per block. Every block is checked against its original CRC.
///
/// Only the data fragments that hold the range are fetched, unless one of them is missing, corrupt, suspect or slow.
///
/// # Errors
/// `ChunkMissing` if more than m fragments are missing or corrupt; the code of a fetch that failed for another reason,
/// if that left fewer than k; `Invalid` for a range beyond the chunk.
pub async fn read(
    source: &impl FragmentSource,
    trailer: &Trailer,
    offset: u32,
    len: u32,
) -> Result<Vec<Bytes>> {
    let Some(end) = offset
        .checked_add(len)
        .filter(|end| *end <= trailer.chunk_len())
    else {
        let text = format!(
            "cannot read {len} bytes at offset {offset} of a chunk of {} bytes",
            trailer.chunk_len()
        );
        return Err(Error::new(Code::Invalid, text));
    };
    if len == 0 {
        return Ok(Vec::new());
    }
    let width = trailer.scheme().data() as u32;
    let blocks = offset / CELL_LEN..end.div_ceil(CELL_LEN);
    let mut pieces = Vec::with_capacity(blocks.len());
    for stripes in windows(blocks.start / width..blocks.end.div_ceil(width)) {
        let blocks = blocks.start.max(stripes.start * width)..blocks.end.min(stripes.end * width);
        // The first stripe in which the fragment's block is at or after `block`.
        let from =
            |block: u32, index: FragmentIndex| block.saturating_sub(index.0.into()).div_ceil(width);
        let wanted = |index| from(blocks.start, index)..from(blocks.end, index);
        let mut window = Window::new(trailer, stripes, wanted, |index| source.is_suspect(index));
        run(source, trailer, &mut window).await?;
        for block in blocks {
            let cell = window.cell(FragmentIndex((block % width) as u8), block / width);
            let start = block * CELL_LEN;
            pieces.push(cell.slice(
                offset.saturating_sub(start) as usize..(end - start).min(CELL_LEN) as usize,
            ));
        }
    }
    Ok(pieces)
}

/// Computes `len` bytes at `offset` of the fragment `index` from the other fragments, as one piece per block.
///
/// The range must consist of whole blocks, of which the trailer is the last. The data cells that enter the result are
/// checked against their original CRCs. The caller compares the whole fragment with its committed CRC.
///
/// # Errors
/// As [`read`].
pub async fn rebuild(
    source: &impl FragmentSource,
    trailer: &Trailer,
    index: FragmentIndex,
    offset: u32,
    len: u32,
) -> Result<Vec<Bytes>> {
    let scheme = trailer.scheme();
    let fragment_len = scheme.fragment_len(trailer.chunk_len());
    let end = offset.saturating_add(len);
    let ends_a_block = end == fragment_len || (end < fragment_len && end.is_multiple_of(CELL_LEN));
    if !scheme.contains(index) || !offset.is_multiple_of(CELL_LEN) || !ends_a_block {
        let text = format!(
            "cannot rebuild bytes {offset} to {end} of fragment {index}: expected whole blocks of it"
        );
        return Err(Error::new(Code::Invalid, text));
    }
    let mut pieces = Vec::new();
    for stripes in windows(offset / CELL_LEN..end / CELL_LEN) {
        let wanted =
            |other| if other == index || !scheme.is_data(index) { stripes.clone() } else { 0..0 };
        let mut window = Window::new(trailer, stripes.clone(), wanted, |other| {
            source.is_suspect(other)
        });
        window.handle_fetched(index, Err(Error::new(Code::ChunkMissing, "being rebuilt")));
        run(source, trailer, &mut window).await?;
        let Some(parity) = index.position().checked_sub(scheme.data()) else {
            pieces.extend(stripes.map(|stripe| window.cell(index, stripe).clone()));
            continue;
        };
        let mut encoder = Encoder::new(scheme)?;
        for stripe in stripes {
            let data = scheme.indexes().take(scheme.data());
            let data: Vec<Bytes> = data
                .map(|other| window.cell(other, stripe).clone())
                .collect();
            pieces.push(encoder.parity(&data)?.swap_remove(parity));
        }
    }
    if end == fragment_len {
        pieces.push(trailer.encode());
    }
    Ok(pieces)
}

/// Divides stripes into ranges that take one fetch per fragment.
pub(super) fn windows(stripes: Range<u32>) -> Vec<Range<u32>> {
    let starts = stripes.clone().step_by(FETCH_CELLS_MAX as usize);
    starts
        .map(|start| start..stripes.end.min(start + FETCH_CELLS_MAX))
        .collect()
}

/// Fetches fragments until the window has all its wanted cells.
async fn run(
    source: &impl FragmentSource,
    trailer: &Trailer,
    window: &mut Window<'_>,
) -> Result<()> {
    let begun = Instant::now();
    let mut fetches = FuturesUnordered::new();
    while !window.try_finish()? {
        for (index, stripes) in window.next_fetches() {
            fetches
                .push(async move { (index, fetch_cells(source, trailer, index, stripes).await) });
        }
        // When all fetches are slow, a straggler gets as long again as the others took.
        let delay = source.hedge_after().filter(|_| window.can_hedge());
        let delay = delay.map(|delay| delay.max(begun.elapsed()));
        tokio::select! {
            biased;
            done = fetches.next() => match done {
                Some((index, fetched)) => window.handle_fetched(index, fetched),
                None => return Err(unreadable(trailer.scheme(), &window.failures())),
            },
            () = hedge_timer(delay) => window.handle_hedge_timeout(),
        }
    }
    window
        .late()
        .into_iter()
        .for_each(|index| source.handle_slow(index));
    window
        .rejected_parity()
        .into_iter()
        .for_each(|index| source.handle_corrupt(index));
    Ok(())
}

/// Fetches a fragment's cells in some stripes, and checks them if they are data.
pub(super) async fn fetch_cells(
    source: &impl FragmentSource,
    trailer: &Trailer,
    index: FragmentIndex,
    stripes: Range<u32>,
) -> Result<Vec<Bytes>> {
    let scheme = trailer.scheme();
    let range = stripes.start * CELL_LEN..stripes.end * CELL_LEN;
    let cells = fetch_blocks(
        source,
        index,
        range,
        scheme.fragment_len(trailer.chunk_len()),
    )
    .await?;
    if scheme.is_data(index) {
        for (stripe, cell) in stripes.zip(&cells) {
            let checked = trailer.check_cell(index, stripe, cell);
            checked.inspect_err(|_| source.handle_corrupt(index))?;
        }
    }
    Ok(cells)
}
