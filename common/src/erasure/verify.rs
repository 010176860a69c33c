//! Verifies all fragments of a chunk, before a conversion gives up its replicas.

use super::code::Decoder;
use super::encode::checked_len;
use super::read::{fetch_cells, fetch_trailer, windows};
use super::{CELL_LEN, FragmentIndex, FragmentSource, Scheme};
use crate::checksum::Crc;
use crate::error::{Code, Error, Result};
use bytes::Bytes;
use futures::future::join_all;

/// Reads all k + m fragments of the chunk with this length and CRC, checks every byte, and returns the fragments' CRCs.
///
/// The data fragments must give the chunk, and so must a decode that uses all parity fragments. The caller compares
/// the returned CRCs with those that it commits.
///
/// # Errors
/// `ChecksumMismatch` if a check fails, or the error of any fetch.
pub async fn verify(
    source: &impl FragmentSource,
    scheme: Scheme,
    len: u32,
    crc: Crc,
) -> Result<Vec<Crc>> {
    checked_len(len as usize)?;
    let indexes: Vec<FragmentIndex> = scheme.indexes().collect();
    let mut fetches = Vec::new();
    for &index in &indexes {
        fetches.push(fetch_trailer(source, scheme, Some((len, crc)), index));
    }
    let trailers = all_fragments(join_all(fetches).await)?;
    let trailer = &trailers[0];
    if trailers.iter().any(|other| other != trailer) {
        return Err(Error::new(
            Code::ChecksumMismatch,
            "the fragments have different trailers",
        ));
    }
    // Each parity cell influences the m cells that are decoded from the last k fragments.
    let (left_out, inputs) = indexes.split_at(scheme.parity());
    let mut decoder = Decoder::new(scheme, inputs)?;
    let mut crcs = vec![Crc::default(); scheme.fragments()];
    for stripes in windows(0..scheme.stripes(len)) {
        let mut fetches = Vec::new();
        for &index in &indexes {
            fetches.push(fetch_cells(source, trailer, index, stripes.clone()));
        }
        let fragments: Vec<Vec<Bytes>> = all_fragments(join_all(fetches).await)?;
        for (at, stripe) in stripes.enumerate() {
            let cells: Vec<&[u8]> = fragments.iter().map(|cells| &cells[at][..]).collect();
            for &index in left_out {
                if decoder.cell(index, &cells[scheme.parity()..])? != cells[index.position()] {
                    let text = format!(
                        "the parity of stripe {stripe} does not decode to the original bytes"
                    );
                    return Err(Error::new(Code::ChecksumMismatch, text));
                }
            }
            for (crc, cell) in crcs.iter_mut().zip(cells) {
                *crc = crc.then(Crc::of(cell), CELL_LEN.into());
            }
        }
    }
    let end = trailer.encode();
    Ok(crcs
        .iter()
        .map(|crc| crc.then(Crc::of(&end), end.len() as u64))
        .collect())
}

/// Returns the result for each fragment, or the first error with its fragment's index.
fn all_fragments<T>(results: Vec<Result<T>>) -> Result<Vec<T>> {
    let named = |(index, result): (usize, Result<T>)| {
        result.map_err(|error| error.context(format!("fragment {index}")))
    };
    results.into_iter().enumerate().map(named).collect()
}
