//! Tests drains and removals in the state machine.

use super::*;
use crate::cluster::join;
use crate::contents::receipts;
use crate::machine::command::Action;
use crate::testing::World;
use crate::testing::data::{POOL, new_disk, registration};
use quarry_common::ids::ChunkId;
use quarry_common::wire::meta::servers::ServerRole;
use quarry_common::wire::meta::{Complete, DiskReport};

const DISK: DiskId = DiskId(4);
const SERVER: ServerId = ServerId(4);

/// Four dataservers with a disk each, in use.
fn cluster() -> World {
    let mut world = World::in_memory();
    world.add_disks(4);
    world.grant(1_000);
    world
}

fn step(world: &mut World, step: Step) -> Result<()> {
    let seen = plans(&*world.kv)?.changes;
    world.act(Action::Retire(Change { seen, step })).map(drop)
}

fn drain(device: Device, goal: Goal) -> Step {
    Step::Drain {
        device,
        goal,
        loads: BTreeMap::new(),
        out: Vec::new(),
    }
}

fn removal(device: Device) -> Step {
    let clock = Nanos(0);
    Step::Remove { device, clock }
}

fn state(world: &World) -> DiskState {
    world.map().topology.disks[&DISK].state
}

fn set_state(world: &mut World, state: DiskState) {
    world.act(Action::SetDisks(vec![(DISK, state)])).unwrap();
}

fn place(world: &mut World) {
    let placement = world.placement();
    world.act(placement).unwrap();
}

fn complete_backfill(world: &mut World) {
    let mut reports = Vec::new();
    for (pg, row) in (0..).map(PgId).zip(&world.map().rows[&POOL]) {
        reports.extend(row.chain().map(|disk| Complete {
            disk,
            pool: POOL,
            pg,
            epoch: row.epoch,
        }));
    }
    world.act(Action::Complete(reports)).unwrap();
}

fn drain_and_remove(world: &mut World, device: Device) {
    step(world, drain(device, Goal::Remove)).unwrap();
    place(world);
    complete_backfill(world);
    step(world, removal(device)).unwrap();
}

#[test]
fn a_drain_outlasts_being_out_until_it_is_cancelled() {
    let mut world = cluster();
    step(&mut world, drain(Device::Disk(DISK), Goal::Empty)).unwrap();
    set_state(&mut world, DiskState::Out);
    set_state(&mut world, DiskState::In);
    assert_eq!(state(&world), DiskState::Draining);
    set_state(&mut world, DiskState::Out);
    step(&mut world, Step::Undrain(Device::Disk(DISK))).unwrap();
    assert_eq!(state(&world), DiskState::Out, "it is still down");
    set_state(&mut world, DiskState::In);
    assert_eq!(state(&world), DiskState::In);
}

#[test]
fn a_disk_is_removed_only_when_it_is_neither_member_nor_holder() {
    let (mut world, device) = (cluster(), Device::Disk(DISK));
    let refusal = |world: &mut World| step(world, removal(device)).unwrap_err().code;
    assert_eq!(refusal(&mut world), Code::Busy, "not drained");
    step(&mut world, drain(device, Goal::Abandon)).unwrap();
    assert_eq!(refusal(&mut world), Code::Busy, "a member");
    place(&mut world);
    assert_eq!(refusal(&mut world), Code::Busy, "a holder");
    complete_backfill(&mut world);
    step(&mut world, removal(device)).unwrap();
    let topology = world.map().topology;
    assert!(!topology.disks.contains_key(&DISK) && topology.servers.contains_key(&SERVER));
    assert!(plans(&*world.kv).unwrap().drains.is_empty());
}

#[test]
fn a_removed_disk_is_refused_and_its_directory_becomes_a_new_disk() {
    let mut world = cluster();
    drain_and_remove(&mut world, Device::Disk(DISK));
    let stale = DiskReport {
        disk: Some(DISK),
        ..new_disk("/disk")
    };
    let error = world.act(registration(4, vec![stale])).unwrap_err();
    assert_eq!(error.code, Code::Configuration);
    assert!(error.text.contains("was removed"), "{error}");
    world.act(registration(4, vec![new_disk("/disk")])).unwrap();
    assert_eq!(world.map().topology.disks[&DiskId(5)].state, DiskState::In);
}

#[test]
fn a_removed_dataserver_is_revoked_and_its_id_is_not_reused() {
    let mut world = cluster();
    drain_and_remove(&mut world, Device::Server(SERVER));
    assert!(!world.map().topology.servers.contains_key(&SERVER));
    let role = quarry_common::identity::Role::Dataserver;
    assert!(
        accounts::revoked_until(&*world.kv, role, "4")
            .unwrap()
            .is_some()
    );
    let again = world.act(registration(4, vec![new_disk("/other")]));
    assert_eq!(again.unwrap_err().code, Code::WrongRole);
    let (claim, role) = ([1; 16], ServerRole::Dataserver);
    let redeem = join::Change::Redeem {
        token: "token".into(),
        claim,
        role,
        reserved: 0,
    };
    world.act(Action::Join(redeem)).unwrap();
    let joined = join::enrolled(&*world.kv, "token", claim, role).unwrap();
    assert_eq!(joined, Some(ServerId(5)));
}

#[test]
fn a_receipt_that_a_removed_disk_signed_still_verifies() {
    let mut world = cluster();
    let mut all = (1..).map(|chunk| world.receipt(ChunkId(chunk), 5));
    let receipt = all
        .find(|receipt| receipt.macs.iter().any(|mac| mac.disk == DISK))
        .unwrap();
    drain_and_remove(&mut world, Device::Server(SERVER));
    let checked = receipts::check_signatures(&*world.kv, &world.map().topology, &receipt, &[DISK]);
    assert_eq!(checked, Ok(Ok(())));
}

#[test]
fn undraining_a_disk_cancels_the_removal_of_its_dataserver() {
    let mut world = cluster();
    step(&mut world, drain(Device::Server(SERVER), Goal::Remove)).unwrap();
    step(&mut world, drain(Device::Server(SERVER), Goal::Empty)).unwrap();
    assert_eq!(plans(&*world.kv).unwrap().leaving[&SERVER], Goal::Remove);
    step(&mut world, Step::Undrain(Device::Disk(DISK))).unwrap();
    assert!(plans(&*world.kv).unwrap().leaving.is_empty());
}

#[test]
fn of_two_requests_that_were_checked_at_once_only_the_first_applies() {
    let mut world = cluster();
    let request = |disk| {
        let step = drain(Device::Disk(DiskId(disk)), Goal::Empty);
        Action::Retire(Change { seen: 0, step })
    };
    world.act(request(3)).unwrap();
    assert_eq!(world.act(request(4)).unwrap_err().code, Code::Overloaded);
    assert_eq!(state(&world), DiskState::In);
}
