//! Stores a replicated chunk as a new, erasure-coded chunk, when the leader asks for it.
//!
//! The leader relies on the reply to delete the replicas. The dataserver therefore checks the source data against the
//! committed CRC, and then reads every fragment back from its disk and checks those against that CRC too.

use crate::fragment::{self, GroupSource};
use crate::merge;
use crate::node::Node;
use crate::node::caller::Caller;
use crate::node::membership::check_epoch;
use quarry_common::checksum::{self, Crc};
use quarry_common::erasure::{self, Fragment, Scheme};
use quarry_common::ids::DiskId;
use quarry_common::task;
use quarry_common::test_hooks;
use quarry_common::token::fragment::{FragmentReceipt, SignedFragment};
use quarry_common::token::{Capability, DurableFragment};
use quarry_common::wire::data::fragment::ConvertChunk;
use quarry_common::wire::data::{DataReply, MergePart};
use quarry_common::{Code, Error, Result};
use std::sync::Arc;
use tokio::task::{JoinError, JoinSet};

/// Answers a [`DataRequest::Convert`](quarry_common::wire::data::DataRequest::Convert) once all fragments are durable
/// and verified.
///
/// # Errors
/// `WrongRole` unless a metaserver asks; `OldMap` if the group's epoch has changed; `Malformed` for a replicated pool
/// or an invalid length; `TooFewDisks`; `ChecksumMismatch` if a check fails; those of reading and of storing.
pub async fn answer(node: &Arc<Node>, caller: Caller, wanted: ConvertChunk) -> Result<DataReply> {
    if !matches!(caller, Caller::Metaserver(_)) {
        let text = "only a metaserver may request a conversion";
        return Err(Error::new(Code::WrongRole, text));
    }
    let pool = wanted.pool;
    let chunk = wanted.chunk;
    let epoch = wanted.epoch;
    let permit = node.conversions.acquire().await;
    let _permit = permit.map_err(|_| Error::bug("the limit on conversions was closed"))?;
    let map = node.membership.map_of(pool, chunk, epoch).await?;
    let (_, row) = map.locate(pool, chunk)?;
    check_epoch(row, epoch, chunk)?;
    let source = GroupSource::new(node, Arc::clone(&map), pool, chunk)?;
    let scheme = source.scheme();
    let members = Vec::from_iter(row.chain());
    if members.len() != scheme.fragments() {
        let text = format!("the placement group of chunk {chunk} has too few disks for {scheme}");
        return Err(Error::new(Code::TooFewDisks, text));
    }

    let fragments = encode(node, &wanted, scheme).await?;
    test_hooks::hold("convert-encoded").await;
    let receipt = distribute(node, &wanted, scheme, &members, fragments).await?;
    test_hooks::hold("convert-stored").await;

    let capability = wanted.capabilities.iter().find(|of| of.pool == pool);
    let capability = capability.map_or_else(|| Capability::none(pool, chunk), Capability::clone);
    let source = source.members_only(capability);
    let verifying = Box::pin(erasure::verify(&source, scheme, wanted.len, wanted.crc));
    let context = |error: Error| error.context("verifying its new fragments");
    if verifying.await.map_err(context)? != receipt.crcs() {
        let text = "the disks returned other fragments than they signed for";
        return Err(Error::new(Code::ChecksumMismatch, text));
    }
    test_hooks::hold("convert-verified").await;
    Ok(DataReply::Converted(receipt))
}

/// Reads exactly the committed bytes of the source, since a replica may have a longer tail, and encodes them.
async fn encode(node: &Arc<Node>, wanted: &ConvertChunk, scheme: Scheme) -> Result<Vec<Fragment>> {
    let whole = [MergePart::Chunk {
        pool: wanted.source_pool,
        chunk: wanted.source,
        offset: 0,
        len: wanted.len,
    }];
    merge::checked_len(&whole)?;
    let capabilities: Arc<[Capability]> = wanted.capabilities.as_slice().into();
    let data = merge::gather(node, &whole, &capabilities).await?;
    let encoding = task::spawn_blocking(move || erasure::encode(scheme, &[data]));
    let mut encoded = encoding.await.map_err(task_failed)??;
    if encoded.trailer.chunk_crc() != wanted.crc {
        let text = "its replicas do not have the committed CRC: run 'quarry fsck'";
        return Err(Error::new(Code::ChecksumMismatch, text));
    }
    if test_hooks::is_armed("convert-wrong-parity")
        && let Some(parity) = encoded.fragments.last_mut()
    {
        flip_a_bit(parity, scheme.fragment_len(wanted.len));
    }
    Ok(encoded.fragments)
}

/// Imitates a faulty encoder: the bytes are wrong, and all checksums match them.
fn flip_a_bit(fragment: &mut Fragment, len: u32) {
    let mut cell = fragment.pieces[0].to_vec();
    cell[0] ^= 1;
    fragment.block_crcs[0] = Crc::of(&cell);
    fragment.pieces[0] = cell.into();
    fragment.crc = checksum::whole(&fragment.block_crcs, len.into());
}

/// Stores fragment i on member i, on all members at once.
async fn distribute(
    node: &Arc<Node>,
    wanted: &ConvertChunk,
    scheme: Scheme,
    members: &[DiskId],
    fragments: Vec<Fragment>,
) -> Result<FragmentReceipt> {
    let pool = wanted.pool;
    let chunk = wanted.chunk;
    let epoch = wanted.epoch;
    let fragment_len = scheme.fragment_len(wanted.len);
    let mut storing = JoinSet::new();
    for (index, fragment) in scheme.indexes().zip(fragments) {
        let node = Arc::clone(node);
        let disk = members[index.position()];
        let crc = fragment.crc;
        let durable = DurableFragment {
            pool,
            chunk,
            epoch,
            index,
            len: fragment_len,
            crc,
        };
        storing.spawn(async move {
            test_hooks::hold("convert-storing").await;
            let stored = fragment::store(&node, disk, durable, &fragment).await;
            stored.map(|mac| (index.position(), SignedFragment { crc, mac }))
        });
    }
    let mut signed = Vec::with_capacity(members.len());
    while let Some(stored) = storing.join_next().await {
        signed.push(stored.map_err(task_failed)??);
    }
    signed.sort_by_key(|(position, _)| *position);
    Ok(FragmentReceipt {
        pool,
        chunk,
        epoch,
        fragment_len,
        fragments: signed.into_iter().map(|(_, fragment)| fragment).collect(),
    })
}

fn task_failed(error: JoinError) -> Error {
    Error::bug(format!("a task of a conversion failed: {error}"))
}
