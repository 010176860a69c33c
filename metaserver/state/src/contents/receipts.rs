//! Verifies receipts before a chunk is referenced, so that no inode ever points to data that was not durable.

use super::chunks;
use crate::cluster::map_state;
use crate::cluster::map_state::keys::receipt_key;
use crate::engine::txn::{Actor, Txn};
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use crate::format::refusal::Refusal;
use crate::sessions::session;
use quarry_common::ids::{ChunkId, DiskId, Gid, KeyNumber, PoolId, ServerId, SessionId, Uid};
use quarry_common::map::rules::Rules;
use quarry_common::map::{Topology, pg_of};
use quarry_common::token::fragment::FragmentReceipt;
use quarry_common::token::receipt::Durable;
use quarry_common::token::{Key, Receipt};
use quarry_common::wire::meta::Caller;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead};
use std::collections::BTreeSet;

/// Verifies that a chunk which `actor` commits is durable, and records it.
///
/// **The receipt check**: a receipt is valid if it has its group's current epoch when the command is applied. An older
/// one is valid only after every present member has signed for the same length and CRC at the current epoch. This alone
/// keeps committed data on the members, whatever dataservers with old maps acknowledge.
///
/// # Errors
/// `BadReceipt`: the session may not commit the chunk, it is pending deletion, too long or committed with other bytes,
/// or a member has not signed. `OldReceipt`: the group has new members, which have not confirmed the chunk.
/// `TooFewDisks`: the group has fewer members than the pool requires. `SessionLost`.
pub fn accept(txn: &mut Txn<'_>, actor: &Actor<'_>, receipt: &Receipt) -> OpResult<()> {
    let Receipt {
        pool,
        chunk,
        epoch,
        len,
        crc,
        ..
    } = *receipt;
    let topology = map_state::topology(txn)?;
    let Some(in_pool) = topology.pools.get(&pool) else {
        return Err(Refusal::ChunkOfUnknownPool { pool, chunk }.into());
    };
    if in_pool.redundancy.scheme().is_some() {
        let text = format!(
            "cannot commit replicas of chunk {chunk}: pool '{}' is erasure-coded",
            in_pool.name
        );
        return Err(OpError::refused(Code::BadReceipt, text));
    }
    check_id(txn, actor.session, pool, chunk)?;
    if len == 0 || len > in_pool.chunk_len_max {
        return Err(Refusal::InvalidChunkLen { pool, chunk }.into());
    }
    let pg = pg_of(chunk, in_pool.pg_count);
    let row = map_state::row(txn, pool, pg)?;
    let current = if epoch == row.epoch {
        Some(receipt)
    } else {
        let same = Durable {
            epoch: row.epoch,
            ..receipt.durable()
        };
        let mut confirmed = actor.confirmed.iter();
        confirmed.find(|confirmed| confirmed.durable() == same)
    };
    let Some(receipt) = current else {
        let text = format!(
            "the receipt for chunk {chunk} is from epoch {epoch}, but placement group \
             {pool}.{pg} changed members at epoch {}, and they have not confirmed it: try again",
            row.epoch
        );
        return Err(OpError::refused(Code::OldReceipt, text));
    };
    let present = row.present();
    let min = in_pool.redundancy.min_members();
    if present < min {
        let pool_name = in_pool.name.clone();
        return Err(Refusal::TooFewMembers {
            pool,
            pg,
            present,
            min,
            pool_name,
        }
        .into());
    }
    let members: Vec<DiskId> = row.chain().collect();
    check_signatures(txn.state(), &topology, receipt, &members)
        .map_err(OpError::Broken)?
        .map_err(OpError::Refused)?;
    txn.require(
        (receipt.epoch, receipt.len, receipt.crc) == (row.epoch, len, crc),
        "the current members have signed for the committed bytes",
    )?;
    chunks::commit(txn, pool, chunk, len, crc)
}

/// Like [`accept`], for a chunk that the leader has written in its own session.
pub(super) fn accept_own(txn: &mut Txn<'_>, session: SessionId, receipt: &Receipt) -> OpResult<()> {
    let caller = Caller {
        uid: Uid(0),
        gids: vec![Gid(0)],
        superuser: true,
        opened: Vec::new(),
    };
    let actor = Actor {
        caller: &caller,
        session,
        confirmed: &[],
    };
    accept(txn, &actor, receipt)
}

/// Verifies that every member of a group has its fragment of a chunk with `len` original bytes.
///
/// Only a receipt of the group's current epoch counts. The members cannot confirm an older one, because a newcomer has
/// no way to get its fragment before the chunk is committed.
///
/// # Errors
/// `BadReceipt` as for [`accept`], and for a pool or a length that does not fit. `OldReceipt`: the members have
/// changed. `TooFewDisks`: the fragments are not all on different hosts. `SessionLost`.
pub fn check_fragments(
    txn: &mut Txn<'_>,
    session: SessionId,
    receipt: &FragmentReceipt,
    len: u32,
) -> OpResult<()> {
    let (pool, chunk) = (receipt.pool, receipt.chunk);
    let refuse = |code: Code, why: String| {
        let text = format!("cannot commit the fragments of chunk {chunk} of pool {pool}: {why}");
        Err(OpError::Refused(Error::new(code, text)))
    };
    let topology = map_state::topology(txn)?;
    let found = topology.pools.get(&pool);
    if found.is_some_and(|found| Rules::of(found).is_closed) {
        return refuse(Code::Busy, "the pool is being removed".into());
    }
    let found = found.and_then(|it| Some((it.redundancy.scheme()?, it.pg_count)));
    let Some((scheme, pg_count)) = found else {
        return refuse(Code::BadReceipt, "there is no such erasure pool".into());
    };
    check_id(txn, session, pool, chunk)?;
    let actual = receipt.fragment_len;
    let expected = scheme.fragment_len(len);
    if actual != expected {
        let why = format!("they have {actual} bytes each, expected {expected}");
        return refuse(Code::BadReceipt, why);
    }
    let row = map_state::row(txn, pool, pg_of(chunk, pg_count))?;
    if receipt.epoch != row.epoch {
        let (old, new) = (receipt.epoch, row.epoch);
        let why = format!("they were written at epoch {old}, but their group is at epoch {new}");
        return refuse(Code::OldReceipt, why);
    }
    let members: Vec<DiskId> = row.chain().collect();
    let server_of = |disk: &DiskId| Some(topology.disks.get(disk)?.server);
    let host_of = |disk: &DiskId| Some(&topology.servers.get(&server_of(disk)?)?.host);
    let hosts = members.iter().filter_map(host_of).collect::<BTreeSet<_>>();
    if hosts.len() != scheme.fragments() {
        let needed = scheme.fragments();
        let hosts = hosts.len();
        let why = format!("{scheme} needs {needed} hosts, but their group is on {hosts}");
        return refuse(Code::TooFewDisks, why);
    }
    let mut keys = Vec::with_capacity(members.len());
    for (disk, fragment) in members.iter().zip(&receipt.fragments) {
        let key = find_key(txn.state(), server_of(disk), Some(fragment.mac.key));
        keys.push((*disk, key.map_err(OpError::Broken)?));
    }
    let verified = receipt.verify(&members, |disk, number| key_among(&keys, disk, number));
    verified.map_err(|fault| Refusal::InvalidReceipt { pool, chunk, fault }.into())
}

/// Refuses a chunk that the session may not commit, or that is pending deletion.
fn check_id(txn: &Txn<'_>, session: SessionId, pool: PoolId, chunk: ChunkId) -> OpResult<()> {
    session::check_own(txn, session, pool, chunk)?;
    match txn.get_bytes(Family::Doomed, &keys::doomed(pool, chunk))? {
        Some(_) => Err(Refusal::ChunkPendingDeletion { pool, chunk }.into()),
        None => Ok(()),
    }
}

/// Checks that each of `disks` has signed a receipt. The outer error is a failure to read the state.
pub fn check_signatures(
    state: &dyn KvRead,
    topology: &Topology,
    receipt: &Receipt,
    disks: &[DiskId],
) -> Result<Result<()>> {
    let mut keys = Vec::with_capacity(disks.len());
    for disk in disks.iter().copied() {
        let signature = receipt.macs.iter().find(|signature| signature.disk == disk);
        let server = match topology.disks.get(&disk) {
            Some(disk) => Some(disk.server),
            // An upload can outlast the removal of a disk that signed for it.
            None => map_state::retirement::removed_disk(state, disk)?.map(|disk| disk.server),
        };
        keys.push((
            disk,
            find_key(state, server, signature.map(|signature| signature.key))?,
        ));
    }
    let key_of = |disk, number| key_among(&keys, disk, number);
    let (pool, chunk) = (receipt.pool, receipt.chunk);
    let verified = receipt.verify(disks.iter().copied(), key_of);
    Ok(verified.map_err(|fault| Refusal::InvalidReceipt { pool, chunk, fault }.into()))
}

fn key_among(keys: &[(DiskId, Option<Key>)], disk: DiskId, number: KeyNumber) -> Option<Key> {
    let (_, key) = keys.iter().find(|(member, _)| *member == disk)?;
    key.clone().filter(|key| key.number == number)
}

fn find_key(
    state: &dyn KvRead,
    server: Option<ServerId>,
    number: Option<KeyNumber>,
) -> Result<Option<Key>> {
    match (server, number) {
        (Some(server), Some(number)) => receipt_key(state, server, number),
        _ => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::data_records::DoomedRecord;
    use crate::format::records::Record;
    use crate::machine::command::Action;
    use crate::testing::data::{POOL, commit, of_chunk};
    use crate::testing::{World, on_both, root};
    use quarry_common::checksum::Crc;
    use quarry_common::ids::{Epoch, InodeId, PgId, Version};
    use quarry_common::token::MemberMac;
    use quarry_common::wire::meta::Op;
    use quarry_metaserver_store::Batch;

    fn refused(world: &mut World, inode: InodeId, receipt: Receipt) -> Code {
        let before = world.extents(inode);
        let error = world.op(&root(), commit(inode, 0, 5, receipt)).unwrap_err();
        assert_eq!(world.extents(inode), before, "{error:?}");
        error.code
    }

    #[test]
    fn a_receipt_with_any_field_changed_is_refused() {
        on_both(|world| {
            world.add_disks(3);
            let chunk = world.grant(10).first;
            let inode = world.put(InodeId::ROOT, "f", b"").inode;
            let good = world.receipt(chunk, 5);
            let signature = |at: usize, change: &dyn Fn(&mut MemberMac)| {
                let mut macs = good.macs.clone();
                change(&mut macs[at]);
                macs
            };
            let bad = [
                Receipt {
                    pool: PoolId(2),
                    ..good.clone()
                },
                Receipt {
                    chunk: ChunkId(chunk.0 + 1),
                    ..good.clone()
                },
                Receipt {
                    epoch: Epoch(good.epoch.0 + 1),
                    ..good.clone()
                },
                Receipt {
                    epoch: Epoch(good.epoch.0 - 1),
                    ..good.clone()
                },
                Receipt {
                    len: 6,
                    ..good.clone()
                },
                Receipt {
                    crc: Crc(good.crc.0 ^ 1),
                    ..good.clone()
                },
                Receipt {
                    macs: Vec::new(),
                    ..good.clone()
                },
                Receipt {
                    macs: good.macs[1..].to_vec(),
                    ..good.clone()
                },
                Receipt {
                    macs: vec![good.macs[0].clone(); 9],
                    ..good.clone()
                },
                Receipt {
                    macs: signature(0, &|signature| signature.mac[3] ^= 1),
                    ..good.clone()
                },
                Receipt {
                    macs: signature(2, &|signature| signature.disk.0 += 1),
                    ..good.clone()
                },
                Receipt {
                    macs: signature(1, &|signature| signature.key.0 += 1),
                    ..good.clone()
                },
                // One server's signature for another's disk.
                Receipt {
                    macs: signature(1, &|signature| {
                        *signature = MemberMac {
                            disk: signature.disk,
                            ..good.macs[0].clone()
                        }
                    }),
                    ..good.clone()
                },
            ];
            for receipt in bad {
                let shown = format!("{receipt:?}");
                let code = refused(world, inode, receipt);
                assert!(
                    matches!(code, Code::BadReceipt | Code::OldReceipt),
                    "{shown}: {code:?}"
                );
            }
            world.op(&root(), commit(inode, 0, 5, good)).unwrap();
        });
    }

    #[test]
    fn an_unowned_foreign_or_abandoned_chunk_is_refused() {
        on_both(|world| {
            world.add_disks(3);
            let range = world.grant(10);
            let inode = world.put(InodeId::ROOT, "f", b"").inode;
            for chunk in [ChunkId(range.first.0 + 10), ChunkId(0), ChunkId(u64::MAX)] {
                let receipt = world.receipt(chunk, 5);
                assert_eq!(refused(world, inode, receipt), Code::BadReceipt);
            }
            let doomed = DoomedRecord {
                at: Version(1),
                gone_from: Vec::new(),
            };
            let mut doom = Batch::new();
            doom.put(
                Family::Doomed,
                keys::doomed(POOL, range.first),
                doomed.to_bytes(),
            );
            world.kv.write(&doom).unwrap();
            let receipt = world.receipt(range.first, 5);
            assert_eq!(refused(world, inode, receipt), Code::BadReceipt);
            let mine = world.session;
            let other = world
                .act(Action::OpenSession {
                    user: "ann".into(),
                    certificate: [2; 32],
                })
                .unwrap();
            let crate::format::reply::Reply::Session(other) = other else {
                panic!()
            };
            world.session = other;
            let receipt = world.receipt(ChunkId(range.first.0 + 1), 5);
            assert_eq!(refused(world, inode, receipt.clone()), Code::BadReceipt);
            world.session = mine;
            world.op(&root(), commit(inode, 0, 5, receipt)).unwrap();
        });
    }

    #[test]
    fn a_receipt_of_former_members_does_not_count() {
        let world = &mut World::in_memory();
        world.add_disks(4);
        let chunk = world.grant(10).first;
        let inode = world.put(InodeId::ROOT, "f", b"").inode;
        let old = world.receipt(chunk, 5);
        let map = world.map();
        let pg = pg_of(chunk, map.topology.pools[&POOL].pg_count);
        let mut members: Vec<_> = map.rows[&POOL][pg.0 as usize].chain().map(Some).collect();
        members.rotate_left(1);
        let place = |world: &mut World, pg: PgId, members| {
            let epoch = world.map().epoch;
            world
                .act(Action::Place {
                    epoch,
                    pool: POOL,
                    rows: vec![(pg, members)],
                })
                .unwrap();
        };
        // Another group's change does not matter.
        place(world, PgId(pg.0 ^ 1), vec![members[0], members[1], None]);
        let other = world.receipt(ChunkId(chunk.0 + 1), 5);
        place(world, pg, members.clone());
        assert_eq!(refused(world, inode, old), Code::OldReceipt);
        let receipt = world.receipt(chunk, 5);
        world.op(&root(), commit(inode, 0, 5, receipt)).unwrap();
        if pg_of(other.chunk, 64) != pg {
            world.op(&root(), commit(inode, 0, 5, other)).unwrap();
        }
        // Too few members to keep committed data.
        place(world, pg, vec![members[0], None, None]);
        let receipt = world.receipt(chunk, 6);
        assert_eq!(refused(world, inode, receipt), Code::TooFewDisks);
    }

    #[test]
    fn a_chunk_grows_with_its_receipts_and_the_same_length_is_the_same_bytes() {
        let world = &mut World::in_memory();
        world.add_disks(3);
        let chunk = world.grant(10).first;
        let inode = world.put(InodeId::ROOT, "f", b"").inode;
        let known = |world: &World| {
            let found = crate::engine::txn::load::<crate::format::records::ChunkRecord>(
                &*world.kv,
                Family::Chunks,
                &keys::chunk(POOL, chunk),
            );
            found.unwrap().map(|record| (record.len, record.crc))
        };
        let (short, long) = (world.receipt(chunk, 5), world.receipt(chunk, 9));
        world
            .op(&root(), commit(inode, 0, 5, short.clone()))
            .unwrap();
        world
            .op(&root(), commit(inode, 0, 9, long.clone()))
            .unwrap();
        assert_eq!(known(world), Some((9, long.crc)));
        // An older receipt arrives later. It is accepted, and the longer length stays.
        world.op(&root(), commit(inode, 20, 5, short)).unwrap();
        assert_eq!(known(world), Some((9, long.crc)));
        // The same length with other bytes, validly signed.
        let mut other = quarry_common::token::receipt::Durable {
            crc: Crc(1),
            ..long.durable()
        }
        .receipt(Vec::new());
        let map = world.map();
        for disk in long.macs.iter().map(|signature| signature.disk) {
            let server = map.topology.disks[&disk].server;
            let key = map_state::keys::keys_of(&*world.kv, server)
                .unwrap()
                .receipt
                .unwrap();
            other.macs.push(other.durable().sign(&key, disk));
        }
        assert_eq!(refused(world, inode, other), Code::BadReceipt);
    }

    #[test]
    fn invalid_extents_are_refused() {
        let world = &mut World::in_memory();
        world.add_disks(3);
        let chunk = world.grant(10).first;
        let inode = world.put(InodeId::ROOT, "f", b"").inode;
        let receipt = world.receipt(chunk, 100);
        let window = crate::format::span::WINDOW_LEN;
        let inline = crate::testing::inline;
        let mut too_short = inline(0, b"abc");
        too_short.len = 4;
        let cases = [
            (vec![of_chunk(0, 101, 0)], Code::Invalid),
            (vec![of_chunk(0, 50, 51)], Code::Invalid),
            (vec![of_chunk(0, 1, u32::MAX)], Code::Invalid),
            (vec![of_chunk(0, 0, 0)], Code::Invalid),
            (vec![of_chunk(window - 1, 2, 0)], Code::Invalid),
            (vec![of_chunk(0, 10, 0), of_chunk(9, 10, 0)], Code::Invalid),
            (
                vec![of_chunk(9, 10, 0), inline(0, b"1234567890")],
                Code::Invalid,
            ),
            (vec![inline(0, &[0; 257])], Code::Invalid),
            (vec![too_short], Code::Invalid),
            (vec![of_chunk(u64::MAX, 1, 0)], Code::FileTooBig),
            (vec![of_chunk(i64::MAX as u64, 1, 0)], Code::FileTooBig),
            (vec![inline(0, b"a"); 1_001], Code::TooBig),
        ];
        for (extents, code) in cases {
            let op = Op::CommitExtents {
                inode,
                extents: extents.clone(),
                receipts: vec![receipt.clone()],
                size: None,
                mtime: None,
            };
            assert_eq!(
                world.op(&root(), op).map_err(|error| error.code),
                Err(code),
                "{:?}",
                extents[0]
            );
        }
        let unknown = Op::CommitExtents {
            inode,
            extents: vec![of_chunk(0, 1, 0)],
            receipts: Vec::new(),
            size: None,
            mtime: None,
        };
        assert_eq!(world.op(&root(), unknown).unwrap_err().code, Code::Invalid);
        assert!(world.extents(inode).extents.is_empty());
        world
            .op(&root(), commit(inode, i64::MAX as u64 - 100, 100, receipt))
            .unwrap();
    }

    /// Three of four disks are the members of a chunk's group, and are rotated so that its epoch is newer.
    fn moved(world: &mut World) -> (InodeId, Receipt, Receipt) {
        world.add_disks(4);
        let chunk = world.grant(10).first;
        let inode = world.put(InodeId::ROOT, "f", b"").inode;
        let old = world.receipt(chunk, 5);
        turn(world, chunk);
        let confirmed = world.receipt(chunk, 5);
        assert!(confirmed.epoch > old.epoch);
        (inode, old, confirmed)
    }

    /// Changes the members of a chunk's group.
    fn turn(world: &mut World, chunk: ChunkId) {
        let map = world.map();
        let pg = pg_of(chunk, 64);
        let mut members: Vec<_> = map.rows[&POOL][pg.0 as usize].chain().map(Some).collect();
        members.rotate_left(1);
        world
            .act(Action::Place {
                epoch: map.epoch,
                pool: POOL,
                rows: vec![(pg, members)],
            })
            .unwrap();
    }

    /// The request with the members' confirmations.
    fn confirmed(request: &Action, confirmed: Result<Vec<Receipt>>) -> Action {
        let Action::Mutate {
            session,
            number,
            answered_below,
            caller,
            op,
        } = request.clone()
        else {
            panic!("{request:?}");
        };
        Action::MutateConfirmed {
            session,
            number,
            answered_below,
            caller,
            op,
            confirmed,
        }
    }

    #[test]
    fn an_old_receipt_counts_if_every_present_member_signs_for_the_same_bytes() {
        on_both(|world| {
            let (inode, old, good) = moved(world);
            let request = world.mutation(&root(), commit(inode, 0, 5, old.clone()));
            let chunk = good.chunk;
            let bad = [
                vec![],
                // The old receipt does not confirm itself.
                vec![old],
                vec![world.receipt(chunk, 6)],
                vec![world.receipt(ChunkId(chunk.0 + 1), 5)],
                vec![Receipt {
                    crc: Crc(good.crc.0 ^ 1),
                    ..good.clone()
                }],
                vec![Receipt {
                    epoch: Epoch(good.epoch.0 + 1),
                    ..good.clone()
                }],
            ];
            for receipts in bad {
                let shown = format!("{receipts:?}");
                let refused = world.act(confirmed(&request, Ok(receipts))).unwrap_err();
                assert_eq!(refused.code, Code::OldReceipt, "{shown}");
                assert!(world.extents(inode).extents.is_empty());
            }
            // None of those refusals was cached.
            let done = world.act(confirmed(&request, Ok(vec![good.clone()])));
            assert!(done.is_ok(), "{done:?}");
            assert_eq!(world.extents(inode).extents.len(), 1);
            // This reply is cached for every retry, because the request number covers only the client's operation.
            assert_eq!(world.act(request.clone()), done);
            assert_eq!(world.act(confirmed(&request, Ok(vec![good]))), done);
        });
    }

    #[test]
    fn a_confirmation_without_one_members_signature_is_refused() {
        let world = &mut World::in_memory();
        let (inode, old, good) = moved(world);
        let mut short = good;
        short.macs.pop();
        let request = world.mutation(&root(), commit(inode, 0, 5, old));
        let refused = world.act(confirmed(&request, Ok(vec![short]))).unwrap_err();
        assert_eq!(refused.code, Code::BadReceipt);
        assert!(world.extents(inode).extents.is_empty());
    }

    #[test]
    fn the_epoch_is_compared_when_the_command_is_applied() {
        let world = &mut World::in_memory();
        let (inode, old, good) = moved(world);
        let request = world.mutation(&root(), commit(inode, 0, 5, old));
        // The members change once more, after they confirmed.
        turn(world, good.chunk);
        let refused = world.act(confirmed(&request, Ok(vec![good.clone()])));
        assert_eq!(refused.unwrap_err().code, Code::OldReceipt);
        let again = world.receipt(good.chunk, 5);
        world
            .act(confirmed(&request, Ok(vec![good, again])))
            .unwrap();
    }

    #[test]
    fn a_failed_confirmation_is_cached_as_the_reply() {
        let world = &mut World::in_memory();
        let (inode, old, good) = moved(world);
        let request = world.mutation(&root(), commit(inode, 0, 5, old));
        let why = Error::new(Code::BadReceipt, "nobody has it");
        let first = world.act(confirmed(&request, Err(why.clone())));
        assert_eq!(first, Err(why));
        assert_eq!(world.act(confirmed(&request, Ok(vec![good]))), first);
        assert!(world.extents(inode).extents.is_empty());
    }
}
