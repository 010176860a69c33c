//! The command that switches a source to a new target, after the dataservers have stored and verified it.

use super::{Location, locate, release, totals};
use crate::contents::{chunks, receipts, rewrites};
use crate::engine::txn::Txn;
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{ChunkRecord, Storage};
use crate::sessions::session::OpenRanges;
use quarry_common::checksum::Crc;
use quarry_common::ids::{ChunkId, PoolId, SessionId};
use quarry_common::token::Receipt;
use quarry_common::token::fragment::FragmentReceipt;
use quarry_common::{Code, Error};
use quarry_metaserver_store::Family;
use serde::{Deserialize, Serialize};

/// A finished copy of a chunk in another form.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Conversion {
    /// The chunk that extents name.
    pub source: (PoolId, ChunkId),
    /// The chunk from which the worker read the bytes: the source, or its current target.
    pub from: (PoolId, ChunkId),
    /// The length of the bytes that the worker read.
    pub len: u32,
    /// The CRC of the bytes that the worker read.
    pub crc: Crc,
    /// The new target.
    pub to: Target,
}

/// The proof that a new target is durable.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Target {
    /// Fragments, in place of replicas.
    Fragments(FragmentReceipt),
    /// Replicas, in place of fragments.
    Replicas(Receipt),
}

impl Target {
    fn chunk(&self) -> (PoolId, ChunkId) {
        match self {
            Target::Fragments(receipt) => (receipt.pool, receipt.chunk),
            Target::Replicas(receipt) => (receipt.pool, receipt.chunk),
        }
    }
}

/// `Convert`: forwards the source to a target from the range of `session`. The old copy becomes garbage.
///
/// # Errors
/// `Changed` if the source is unreferenced or not what the worker saw, `Busy` if a session can still commit it, and
/// those of [`receipts::accept`] and [`receipts::check_fragments`].
pub fn convert(txn: &mut Txn<'_>, session: SessionId, conversion: &Conversion) -> OpResult<()> {
    check_source(txn, conversion)?;
    let (pool, chunk) = conversion.to.chunk();
    let target = ChunkRecord {
        references: 1,
        len: conversion.len,
        crc: conversion.crc,
        referenced: conversion.len.into(),
        storage: check_target(txn, session, conversion)?,
    };
    txn.put(Family::Chunks, keys::chunk(pool, chunk), &target);
    totals::add(txn, pool, &target)?;
    rewrites::note_conversion(txn, conversion.source, conversion.from)?;
    match chunks::forward(txn, conversion.source, (pool, chunk))? {
        Some(former) => release(txn, former),
        None => Ok(()),
    }
}

fn check_source(txn: &Txn<'_>, conversion: &Conversion) -> OpResult<()> {
    let (pool, chunk) = conversion.source;
    let refuse = |code: Code, why: &str| {
        let text = format!("cannot convert chunk {chunk} of pool {pool}: {why}");
        Err(OpError::Refused(Error::new(code, text)))
    };
    let found = locate(txn.state(), conversion.source).map_err(OpError::Broken)?;
    let Some(found) = found.filter(|found| found.references > 0) else {
        return refuse(Code::Changed, "no file refers to it any more");
    };
    let Location {
        stored,
        len,
        crc,
        is_coded,
        ..
    } = found;
    if (stored, len, crc) != (conversion.from, conversion.len, conversion.crc) {
        return refuse(Code::Changed, "it has grown or moved since it was read");
    }
    if is_coded == matches!(conversion.to, Target::Fragments(_)) {
        return refuse(Code::Changed, "it is stored in that form already");
    }
    // A later commit could lengthen the chunk, and its new tail would be deleted with the replicas.
    let is_open = OpenRanges::of(txn.state()).may_commit(pool, chunk);
    if is_open.map_err(OpError::Broken)? {
        return refuse(Code::Busy, "its writer can still append to it");
    }
    Ok(())
}

/// Verifies the target's receipt, and returns how the target is stored.
fn check_target(
    txn: &mut Txn<'_>,
    session: SessionId,
    conversion: &Conversion,
) -> OpResult<Storage> {
    let (pool, chunk) = conversion.to.chunk();
    let refuse = |why: &str| {
        let text = format!("chunk {chunk} of pool {pool} cannot be a conversion's target: {why}");
        Err(OpError::Refused(Error::new(Code::BadReceipt, text)))
    };
    if chunks::find(txn, pool, chunk)?.is_some() {
        return refuse("it has been committed before");
    }
    match &conversion.to {
        Target::Fragments(receipt) => {
            receipts::check_fragments(txn, session, receipt, conversion.len)?;
            Ok(Storage::Fragments {
                len: receipt.fragment_len,
                crcs: receipt.crcs(),
            })
        }
        Target::Replicas(receipt) => {
            if (receipt.len, receipt.crc) != (conversion.len, conversion.crc) {
                return refuse("its length or CRC differs from the source's");
            }
            receipts::accept_own(txn, session, receipt)?;
            Ok(Storage::Restored)
        }
    }
}
