//! The state of a read of consecutive stripes: which fragments to fetch, and how to decode from those that arrived.
//!
//! Data cells are checked against their original CRCs when they arrive, so only parity can be wrong unnoticed. Decoded
//! cells are checked in the same way, and after a mismatch the other combinations of parity fragments are tried.

use super::code::Decoder;
use super::{FragmentIndex, Trailer};
use crate::error::{Error, Result};
use bytes::Bytes;
use std::ops::Range;

/// The progress of one fragment.
#[derive(Default)]
struct Slot {
    /// The stripes whose cells the caller needs.
    wanted: Range<u32>,
    is_suspect: bool,
    /// The stripes of the fetch in flight.
    pending: Option<Range<u32>>,
    /// Whether that fetch has outlasted the hedge delay.
    is_late: bool,
    /// The stripe of the first of `cells`.
    first: u32,
    cells: Vec<Bytes>,
    failure: Option<Error>,
}

impl Slot {
    fn has(&self, stripes: &Range<u32>) -> bool {
        stripes.is_empty()
            || (self.first <= stripes.start && stripes.end <= self.first + self.cells.len() as u32)
    }

    fn cell(&self, stripe: u32) -> &Bytes {
        &self.cells[(stripe - self.first) as usize]
    }
}

/// A read of some cells of consecutive stripes.
pub(super) struct Window<'a> {
    trailer: &'a Trailer,
    stripes: Range<u32>,
    slots: Vec<Slot>,
    /// The sets of inputs that decoded to wrong bytes.
    rejected: Vec<Vec<FragmentIndex>>,
}

impl<'a> Window<'a> {
    /// Starts a read. `wanted` gives the part of `stripes` that is needed from each data fragment.
    pub fn new(
        trailer: &'a Trailer,
        stripes: Range<u32>,
        wanted: impl Fn(FragmentIndex) -> Range<u32>,
        is_suspect: impl Fn(FragmentIndex) -> bool,
    ) -> Window<'a> {
        let scheme = trailer.scheme();
        let slot = |index| Slot {
            wanted: if scheme.is_data(index) { wanted(index) } else { 0..0 },
            is_suspect: is_suspect(index),
            ..Slot::default()
        };
        Window {
            trailer,
            stripes,
            slots: scheme.indexes().map(slot).collect(),
            rejected: Vec::new(),
        }
    }

    fn select(&self, keep: impl Fn(&Slot) -> bool) -> Vec<FragmentIndex> {
        let all = self.trailer.scheme().indexes();
        all.filter(|index| keep(&self.slots[index.position()]))
            .collect()
    }

    /// Returns the fetches to start now. If there are none and none is in flight, the read has failed.
    pub fn next_fetches(&mut self) -> Vec<(FragmentIndex, Range<u32>)> {
        let is_idle = |slot: &Slot| slot.pending.is_none() && slot.failure.is_none();
        let is_doubtful = |slot: &Slot| slot.is_suspect || slot.is_late || slot.failure.is_some();
        let must_decode = self
            .slots
            .iter()
            .any(|slot| !slot.has(&slot.wanted) && is_doubtful(slot));
        let chosen = if must_decode {
            let complete = self.select(|slot| slot.has(&self.stripes)).len();
            // A fetch of fewer stripes counts too: it is repeated for all of them when it arrives.
            let coming = self
                .select(|slot| slot.pending.is_some() && !slot.is_late)
                .len();
            // With k complete fragments, decoding has failed and needs one more.
            let needed = self.trailer.scheme().data().max(complete + 1);
            let mut idle = self.select(|slot| is_idle(slot) && !slot.has(&self.stripes));
            idle.sort_by_key(|index| self.slots[index.position()].is_suspect);
            idle.truncate(needed.saturating_sub(complete + coming));
            idle
        } else {
            self.select(|slot| is_idle(slot) && !slot.has(&slot.wanted))
        };
        let start = |index: FragmentIndex| {
            let slot = &mut self.slots[index.position()];
            let stripes = if must_decode { self.stripes.clone() } else { slot.wanted.clone() };
            slot.pending = Some(stripes.clone());
            (index, stripes)
        };
        chosen.into_iter().map(start).collect()
    }

    /// Records the result of a fetch. Cells of data fragments must have been checked.
    pub fn handle_fetched(&mut self, index: FragmentIndex, fetched: Result<Vec<Bytes>>) {
        let slot = &mut self.slots[index.position()];
        let first = slot.pending.take().map_or(0, |stripes| stripes.start);
        slot.is_late = false;
        match fetched {
            Ok(cells) => (slot.first, slot.cells) = (first, cells),
            Err(error) => slot.failure = Some(error),
        }
    }

    /// Whether the read could finish without the fetches in flight. If not, hedging would only add load.
    pub fn can_hedge(&self) -> bool {
        let others = self.select(|slot| slot.pending.is_none() && slot.failure.is_none());
        others.len() >= self.trailer.scheme().data()
            && self
                .slots
                .iter()
                .any(|slot| slot.pending.is_some() && !slot.is_late)
    }

    /// Stops relying on the fetches in flight. Their results still count if they arrive.
    pub fn handle_hedge_timeout(&mut self) {
        for slot in &mut self.slots {
            slot.is_late = slot.pending.is_some();
        }
    }

    /// Returns whether all wanted cells are there, after decoding the missing ones if that is possible.
    pub fn try_finish(&mut self) -> Result<bool> {
        let missing = self.select(|slot| !slot.has(&slot.wanted));
        if missing.is_empty() {
            return Ok(true);
        }
        let scheme = self.trailer.scheme();
        let complete = self.select(|slot| slot.has(&self.stripes));
        let (data, parity): (Vec<_>, Vec<_>) = complete
            .into_iter()
            .partition(|index| scheme.is_data(*index));
        let needed = (scheme.data() - data.len()) as u32;
        for subset in (0..1u32 << parity.len()).filter(|subset| subset.count_ones() == needed) {
            let chosen = (0..parity.len())
                .filter(|at| subset & (1 << at) != 0)
                .map(|at| parity[at]);
            let inputs: Vec<FragmentIndex> = data.iter().copied().chain(chosen).collect();
            if self.rejected.contains(&inputs) {
                continue;
            }
            let Some(decoded) = self.decode(&inputs, &missing)? else {
                self.rejected.push(inputs);
                continue;
            };
            for (index, cells) in missing.iter().zip(decoded) {
                let slot = &mut self.slots[index.position()];
                (slot.first, slot.cells) = (slot.wanted.start, cells);
            }
            for rejected in &mut self.rejected {
                rejected.retain(|index| !inputs.contains(index));
            }
            return Ok(true);
        }
        Ok(false)
    }

    /// Returns the wanted cells of each missing fragment, or `None` if one does not match its original CRC.
    fn decode(
        &self,
        inputs: &[FragmentIndex],
        missing: &[FragmentIndex],
    ) -> Result<Option<Vec<Vec<Bytes>>>> {
        let mut decoder = Decoder::new(self.trailer.scheme(), inputs)?;
        let mut decoded = Vec::new();
        for &index in missing {
            let mut cells = Vec::new();
            for stripe in self.slots[index.position()].wanted.clone() {
                let input = |input: &FragmentIndex| &self.slots[input.position()].cell(stripe)[..];
                let cell = decoder.cell(index, &inputs.iter().map(input).collect::<Vec<_>>())?;
                if self.trailer.check_cell(index, stripe, &cell).is_err() {
                    return Ok(None);
                }
                cells.push(cell);
            }
            decoded.push(cells);
        }
        Ok(Some(decoded))
    }

    /// Returns a wanted cell of a finished read.
    pub fn cell(&self, index: FragmentIndex, stripe: u32) -> &Bytes {
        self.slots[index.position()].cell(stripe)
    }

    /// The fragments that a hedged read has overtaken.
    pub fn late(&self) -> Vec<FragmentIndex> {
        self.select(|slot| slot.is_late)
    }

    /// The parity fragments that were only ever part of decodes that failed.
    pub fn rejected_parity(&self) -> Vec<FragmentIndex> {
        let scheme = self.trailer.scheme();
        let parity = scheme.indexes().skip(scheme.data());
        parity
            .filter(|index| self.rejected.iter().any(|inputs| inputs.contains(index)))
            .collect()
    }

    /// The fragments that could not be fetched.
    pub fn failures(&self) -> Vec<(FragmentIndex, Error)> {
        let all = self.trailer.scheme().indexes().zip(&self.slots);
        all.filter_map(|(index, slot)| Some((index, slot.failure.clone()?)))
            .collect()
    }
}
