//! Tests of the conditions under which a conversion is refused.

use super::*;

#[test]
fn a_chunk_that_can_still_grow_is_not_converted() {
    let world = &mut World::in_memory();
    let (file, source) = open_file(world);
    let (session, early) = prepare(world, source, COLD);
    assert_eq!(refused(world, session, &early), Code::Busy);
    world.mark(ChunkId(source.0 + 1), &[source]);
    assert_eq!(refused(world, session, &early), Code::Busy);
    let longer = commit(file, 0, u64::from(LEN) + 1, world.receipt(source, LEN + 1));
    world.op(&root(), longer).unwrap();
    close(world, source);
    assert_eq!(refused(world, session, &early), Code::Changed);
    world.convert(source);
    check(world);
}

#[test]
fn the_source_must_be_referenced_and_what_the_worker_read() {
    let world = &mut World::in_memory();
    let (file, source) = closed_file(world);
    let (session, good) = prepare(world, source, COLD);
    let changes: [fn(&mut Conversion); 4] = [
        |it| it.len -= 1,
        |it| it.crc.0 ^= 1,
        |it| it.from.1.0 += 1,
        |it| it.source.1.0 += 1,
    ];
    for change in changes {
        let mut bad = good.clone();
        change(&mut bad);
        assert_eq!(refused(world, session, &bad), Code::Changed, "{bad:?}");
    }
    remove(world, "f", file);
    assert_eq!(refused(world, session, &good), Code::Changed);
}

#[test]
fn of_two_conversions_of_one_chunk_only_the_first_applies() {
    let world = &mut World::in_memory();
    let (_, source) = closed_file(world);
    let first = prepare(world, source, COLD);
    let second = prepare(world, source, COLD);
    propose(world, first.0, &first.1).unwrap();
    assert_eq!(refused(world, first.0, &first.1), Code::Changed);
    assert_eq!(refused(world, second.0, &second.1), Code::Changed);
    // Nor are fragments converted to fragments, or the late command applied after a conversion back.
    let again = prepare(world, source, COLD);
    assert_eq!(refused(world, again.0, &again.1), Code::Changed);
    world.convert_to(source, POOL);
    assert_eq!(refused(world, second.0, &second.1), Code::Changed);
}

#[test]
fn every_member_must_sign_its_own_fragment_of_the_right_length() {
    let world = &mut World::in_memory();
    let (_, source) = closed_file(world);
    let (session, good) = prepare(world, source, COLD);
    let changes: [fn(&mut FragmentReceipt); 7] = [
        |it| it.fragments.truncate(3),
        |it| it.fragments.swap(0, 3),
        |it| it.fragments[2].crc.0 ^= 1,
        |it| it.fragments[3].mac.mac[0] ^= 1,
        |it| it.fragments[1].mac.key.0 += 1,
        |it| it.fragments.push(it.fragments[0].clone()),
        |it| it.pool = POOL,
    ];
    for change in changes {
        let mut bad = good.clone();
        change(fragments(&mut bad));
        assert_eq!(refused(world, session, &bad), Code::BadReceipt, "{bad:?}");
    }
    let mut short = good.clone();
    let receipt = fragments(&mut short);
    *receipt = world.fragment_receipt(receipt.chunk, receipt.fragment_len - 1);
    assert_eq!(refused(world, session, &short), Code::BadReceipt);
    propose(world, session, &good).unwrap();
}

#[test]
fn the_target_must_be_an_unused_id_of_a_live_session() {
    let world = &mut World::in_memory();
    let (_, source) = closed_file(world);
    let other = ChunkId(source.0 + 1);
    let receipt = world.receipt(other, LEN);
    world.file_of("g", receipt).unwrap();
    close(world, other);
    let (session, mut conversion) = prepare(world, source, COLD);
    let client = world.session;
    assert_eq!(refused(world, client, &conversion), Code::BadReceipt);
    propose(world, session, &conversion).unwrap();
    let reused = world.conversion(other, (COLD, fragments(&mut conversion).chunk));
    assert_eq!(refused(world, session, &reused), Code::BadReceipt);
    let (session, late) = prepare(world, other, COLD);
    world.end_session(session);
    assert_eq!(refused(world, session, &late), Code::SessionLost);
}

#[test]
fn fragments_count_only_on_the_current_members_and_on_different_hosts() {
    let world = &mut World::in_memory();
    let (_, source) = closed_file(world);
    let (session, target) = world.worker_session(COLD);
    let old = world.conversion(source, (COLD, target));
    place(world, target, |members| members.swap(0, 1));
    assert_eq!(refused(world, session, &old), Code::OldReceipt);

    // A sixth dataserver on the host of the first member takes the last position.
    let map = world.map();
    let first = map.locate(COLD, target).unwrap().1.chain().next().unwrap();
    let host = &map.topology.servers[&map.topology.disks[&first].server].host;
    let mut register = registration(6, vec![crate::testing::data::new_disk("/disk")]);
    if let Action::Register { registration, .. } = &mut register {
        registration.host.clone_from(host);
    }
    world.act(register).unwrap();
    place(world, target, |members| members[3] = Some(DiskId(6)));
    let crowded = world.conversion(source, (COLD, target));
    assert_eq!(refused(world, session, &crowded), Code::TooFewDisks);
}

#[test]
fn replicas_cannot_be_committed_in_an_erasure_pool() {
    let world = &mut World::in_memory();
    closed_file(world);
    let (session, chunk) = world.worker_session(COLD);
    world.session = session;
    let receipt = world.replica_receipt((COLD, chunk), 5, Crc(1));
    let error = world.file_of("g", receipt).unwrap_err();
    assert_eq!(error.code, Code::BadReceipt, "{error}");
}
