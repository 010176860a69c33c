//! The Reed-Solomon code, applied to one stripe. Its output is a stored format, pinned by test vectors.

use super::{CELL_LEN, FragmentIndex, Scheme};
use crate::error::{Error, Result};
use crate::limits::FRAGMENTS_MAX;
use crate::sync::lock;
use bytes::Bytes;
use reed_solomon_simd::engine::{DefaultEngine, Engine, GfElement, tables, utils};
use reed_solomon_simd::{ReedSolomonDecoder, ReedSolomonEncoder};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// The library works on units of 32 symbols of GF(2^16): their low bytes, followed by their high bytes.
const UNIT_LEN: usize = 64;
const UNIT_SYMBOLS: usize = UNIT_LEN / 2;

const _: () = assert!(FRAGMENTS_MAX <= UNIT_SYMBOLS);

fn failed(error: reed_solomon_simd::Error) -> Error {
    Error::bug(format!("Reed-Solomon coding failed: {error}"))
}

/// Computes parity cells.
pub(super) struct Encoder(ReedSolomonEncoder);

impl Encoder {
    pub fn new(scheme: Scheme) -> Result<Encoder> {
        let encoder = ReedSolomonEncoder::new(scheme.data(), scheme.parity(), CELL_LEN as usize);
        encoder.map(Encoder).map_err(failed)
    }

    /// Returns the m parity cells for the k data cells of a stripe.
    pub fn parity(&mut self, data: &[Bytes]) -> Result<Vec<Bytes>> {
        for cell in data {
            self.0.add_original_shard(cell).map_err(failed)?;
        }
        let encoded = self.0.encode().map_err(failed)?;
        Ok(encoded
            .recovery_iter()
            .map(Bytes::copy_from_slice)
            .collect())
    }
}

/// Computes missing data cells from a fixed set of k fragments.
///
/// The library's decoder is built for thousands of shards, and is slow for a few. The code is linear, so the library
/// decodes only unit vectors, once. That gives the coefficients with which each missing cell is a sum of the inputs.
pub(super) struct Decoder {
    engine: DefaultEngine,
    coefficients: Arc<Coefficients>,
    product: Vec<[u8; UNIT_LEN]>,
}

/// For each data fragment that is not an input, one coefficient per input.
type Coefficients = Vec<(FragmentIndex, Vec<GfElement>)>;

/// The cache of coefficients is emptied at this size. 6+3 has 84 sets of inputs.
const CACHED_MAX: usize = 1_024;

/// Returns the coefficients for `inputs`. They are cached, because deriving them takes longer than decoding a stripe.
fn coefficients(scheme: Scheme, inputs: &[FragmentIndex]) -> Result<Arc<Coefficients>> {
    type Cache = BTreeMap<(Scheme, Vec<FragmentIndex>), Arc<Coefficients>>;
    static CACHE: Mutex<Cache> = Mutex::new(BTreeMap::new());
    let cache = || lock(&CACHE);
    let key = (scheme, inputs.to_vec());
    if let Some(found) = cache().get(&key) {
        return Ok(Arc::clone(found));
    }
    let derived = Arc::new(derive_coefficients(scheme, inputs)?);
    let mut cache = cache();
    if cache.len() >= CACHED_MAX {
        cache.clear();
    }
    cache.insert(key, Arc::clone(&derived));
    Ok(derived)
}

fn derive_coefficients(scheme: Scheme, inputs: &[FragmentIndex]) -> Result<Coefficients> {
    let mut decoder =
        ReedSolomonDecoder::new(scheme.data(), scheme.parity(), UNIT_LEN).map_err(failed)?;
    for (symbol, index) in inputs.iter().enumerate() {
        let mut unit = [0; UNIT_LEN];
        unit[symbol] = 1;
        let added = match index.position().checked_sub(scheme.data()) {
            None => decoder.add_original_shard(index.position(), unit),
            Some(parity) => decoder.add_recovery_shard(parity, unit),
        };
        added.map_err(failed)?;
    }
    let decoded = decoder.decode().map_err(failed)?;
    let coefficients = decoded.restored_original_iter().map(|(position, unit)| {
        let symbol = |at: usize| GfElement::from_le_bytes([unit[at], unit[UNIT_SYMBOLS + at]]);
        (
            FragmentIndex(position as u8),
            (0..inputs.len()).map(symbol).collect(),
        )
    });
    Ok(coefficients.collect())
}

impl Decoder {
    /// Prepares to decode from `inputs`, which are k different fragments.
    pub fn new(scheme: Scheme, inputs: &[FragmentIndex]) -> Result<Decoder> {
        Ok(Decoder {
            engine: DefaultEngine::new(),
            coefficients: coefficients(scheme, inputs)?,
            product: vec![[0; UNIT_LEN]; CELL_LEN as usize / UNIT_LEN],
        })
    }

    /// Returns the cell of the data fragment `missing`, given the stripe's cells in the order of the inputs.
    pub fn cell(&mut self, missing: FragmentIndex, inputs: &[&[u8]]) -> Result<Bytes> {
        let found = self
            .coefficients
            .iter()
            .find(|(index, _)| *index == missing);
        let Some((_, coefficients)) = found else {
            return Err(Error::bug(format!(
                "fragment {missing} is not a missing data fragment"
            )));
        };
        let logarithms = &tables::get_exp_log().log;
        let mut sum = vec![0; CELL_LEN as usize];
        for (input, &coefficient) in inputs.iter().zip(coefficients) {
            // Zero has no logarithm.
            if coefficient != 0 {
                self.product.as_flattened_mut().copy_from_slice(input);
                self.engine
                    .mul(&mut self.product, logarithms[usize::from(coefficient)]);
                utils::xor(sum.as_chunks_mut().0, &self.product);
            }
        }
        Ok(Bytes::from(sum))
    }
}
