//! Applies the controller's placement decisions to the rows of the cluster map.

use quarry_common::ids::{DiskId, Epoch, PgId, PoolId};
use quarry_common::map::backfill::merged;
use quarry_common::map::{
    DiskState, EpochRange, Holder, Member, MemberState, Pool, Row, Topology, placement,
};
use quarry_common::{Code, Error, Result};
use std::collections::BTreeSet;

/// Validates the members that a command assigns to one group.
///
/// # Errors
/// `Invalid`, with the reason.
pub fn check(
    topology: &Topology,
    id: PoolId,
    pool: &Pool,
    pg: PgId,
    members: &[Option<DiskId>],
) -> Result<()> {
    let refuse = |what: String| {
        Err(Error::new(
            Code::Invalid,
            format!("cannot place group {id}.{pg}: {what}"),
        ))
    };
    if pg.0 >= pool.pg_count {
        return refuse(format!("the pool has {} groups", pool.pg_count));
    }
    if members.len() != pool.redundancy.members() {
        return refuse(format!(
            "{} positions were given, but the pool has {}",
            members.len(),
            pool.redundancy.members()
        ));
    }
    let mut seen = BTreeSet::new();
    for disk in members.iter().flatten() {
        match topology.disks.get(disk) {
            None => return refuse(format!("there is no disk {disk}")),
            Some(found) if found.state == DiskState::Out => {
                return refuse(format!("disk {disk} is out"));
            }
            Some(_) if !seen.insert(*disk) => {
                return refuse(format!("disk {disk} is listed twice"));
            }
            Some(_) => {}
        }
    }
    Ok(())
}

/// Like [`check`], for a change of `row`. A member of an erasure pool may keep its position although it is out.
///
/// # Errors
/// `Invalid`, with the reason.
pub(super) fn check_change(
    topology: &Topology,
    (id, pool): (PoolId, &Pool),
    pg: PgId,
    row: &Row,
    members: &[Option<DiskId>],
) -> Result<()> {
    let mut checked = members.to_vec();
    if pool.redundancy.scheme().is_some() {
        for (disk, kept) in checked.iter_mut().zip(unchanged(row, members)) {
            let is_unique = members.iter().filter(|other| **other == kept).count() == 1;
            *disk = disk.filter(|_| kept.is_none() || !is_unique);
        }
    }
    check(topology, id, pool, pg, &checked)
}

/// The disks among `members` that have the same position in `row`.
fn unchanged(row: &Row, members: &[Option<DiskId>]) -> Vec<Option<DiskId>> {
    let before = |at: usize| Some(row.members.get(at)?.as_ref()?.disk);
    let positions = members.iter().enumerate();
    positions
        .map(|(at, disk)| disk.filter(|disk| before(at) == Some(*disk)))
        .collect()
}

/// The row of a group of `pool` after its members became `members` at `epoch`.
///
/// In an erasure pool a member that changes its position has the wrong fragments, so it leaves and joins anew.
pub(super) fn place_in(pool: &Pool, row: &Row, members: &[Option<DiskId>], epoch: Epoch) -> Row {
    let to = |row: &Row, members: &[Option<DiskId>]| {
        place(row, members, pool.in_use, epoch).unwrap_or_else(|| row.clone())
    };
    match pool.redundancy.scheme() {
        Some(_) => to(&to(row, &unchanged(row, members)), members),
        None => to(row, members),
    }
}

/// The row after its members became `members` at `epoch`, or `None` if they are unchanged.
///
/// An unused pool has no data, so its members are complete at once. In a used pool a new member must backfill, and a
/// leaving member becomes a holder of the epochs that it covers.
pub fn place(row: &Row, members: &[Option<DiskId>], in_use: bool, epoch: Epoch) -> Option<Row> {
    let now: Vec<Option<DiskId>> = row
        .members
        .iter()
        .map(|member| member.map(|member| member.disk))
        .collect();
    if now == members {
        return None;
    }
    let staying = |disk: DiskId| {
        row.members
            .iter()
            .flatten()
            .find(|member| member.disk == disk)
            .copied()
    };
    let state = if in_use { MemberState::Filling } else { MemberState::Complete };
    let new = |disk: DiskId| {
        staying(disk).unwrap_or(Member {
            disk,
            state,
            since: epoch,
        })
    };
    let mut holders = row.holders.clone();
    if in_use {
        for leaver in row
            .members
            .iter()
            .flatten()
            .filter(|member| !members.contains(&Some(member.disk)))
        {
            let first = match leaver.state {
                MemberState::Complete => Epoch::ZERO,
                MemberState::Filling => leaver.since,
            };
            // Its range ends with the previous epoch. `epoch` is never the first.
            cover(
                &mut holders,
                leaver.disk,
                EpochRange {
                    first,
                    last: Epoch(epoch.0 - 1),
                },
            );
        }
    }
    let members = members.iter().map(|disk| disk.map(new)).collect();
    Some(Row {
        epoch,
        changed_at: epoch,
        members,
        holders,
    })
}

/// Adds a range to the epochs that a holder covers.
fn cover(holders: &mut Vec<Holder>, disk: DiskId, range: EpochRange) {
    match holders.iter_mut().find(|holder| holder.disk == disk) {
        Some(holder) => {
            holder.covers.push(range);
            holder.covers = merged(std::mem::take(&mut holder.covers));
        }
        None => holders.push(Holder {
            disk,
            covers: vec![range],
        }),
    }
}

/// The row after a member reported the end of its backfill, or `None` if that changes nothing.
///
/// `listed` is the row's epoch when the member listed the chunks. A report from before the member last joined is
/// ignored, as it misses the chunks sealed in its absence. The row keeps its epoch, because its members are the same.
pub fn complete(row: &Row, disk: DiskId, listed: Epoch, epoch: Epoch) -> Option<Row> {
    let mut after = row.clone();
    let member = after
        .members
        .iter_mut()
        .flatten()
        .find(|member| member.disk == disk)?;
    if member.state == MemberState::Complete || !(member.since..=row.epoch).contains(&listed) {
        return None;
    }
    member.state = MemberState::Complete;
    // It covers all epochs from now on.
    after.holders.retain(|holder| holder.disk != disk);
    after.changed_at = epoch;
    Some(after)
}

/// Whether a group's members are its target and all complete.
pub fn is_clean(topology: &Topology, id: PoolId, pool: &Pool, pg: PgId, row: &Row) -> bool {
    // Computing a target is slow with many disks, so it comes last.
    are_complete(row) && are_whole(row, &placement::target(topology, id, pool, pg))
}

/// Whether the members of a row are `target` and all complete. Positions do not matter: a substitute that stays keeps the
/// one that it took.
pub fn are_whole(row: &Row, target: &[Option<DiskId>]) -> bool {
    let target: BTreeSet<DiskId> = target.iter().copied().flatten().collect();
    are_complete(row) && row.chain().collect::<BTreeSet<DiskId>>() == target
}

fn are_complete(row: &Row) -> bool {
    let complete = |member: &Member| member.state == MemberState::Complete;
    row.present() > 0 && row.members.iter().flatten().all(complete)
}

/// Whether every member or holder of `before` is still one in `after`, or complete members have replaced them.
pub(super) fn keeps_data(before: &Row, after: &Row) -> bool {
    let is_kept =
        |disk| after.chain().any(|it| it == disk) || after.holders.iter().any(|it| it.disk == disk);
    let holders = before.holders.iter().map(|holder| holder.disk);
    are_complete(after) || before.chain().chain(holders).all(is_kept)
}

/// Forgets the holders of a clean group. Its members have all chunks, so the former ones may delete theirs.
pub fn forget_holders(
    topology: &Topology,
    id: PoolId,
    pool: &Pool,
    pg: PgId,
    row: &mut Row,
    epoch: Epoch,
) {
    if !row.holders.is_empty() && is_clean(topology, id, pool, pg, row) {
        row.holders.clear();
        row.changed_at = epoch;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::map_state::pools;

    fn disks(ids: &[u32]) -> Vec<Option<DiskId>> {
        ids.iter()
            .map(|id| (*id != 0).then_some(DiskId(*id)))
            .collect()
    }

    #[test]
    fn a_member_of_an_erasure_pool_that_changes_its_position_backfills_again() {
        let create = pools::Create {
            name: "cold".into(),
            scheme: "2+2".parse().unwrap(),
            pg_count: 1,
        };
        let mut pool = create.pool();
        let row = place_in(&pool, &Row::default(), &disks(&[1, 2, 3, 4]), Epoch(5));
        assert!(are_complete(&row));
        pool.in_use = true;
        assert_eq!(place_in(&pool, &row, &disks(&[1, 2, 3, 4]), Epoch(6)), row);
        let swapped = place_in(&pool, &row, &disks(&[1, 2, 4, 3]), Epoch(6));
        let members = swapped.members.iter().flatten();
        let states: Vec<_> = members
            .map(|member| (member.state, member.since.0))
            .collect();
        let (stayed, moved) = ((MemberState::Complete, 5), (MemberState::Filling, 6));
        assert_eq!(states, [stayed, stayed, moved, moved]);
        let holders: Vec<_> = swapped.holders.iter().map(|holder| holder.disk.0).collect();
        assert_eq!(holders, [3, 4]);
    }

    #[test]
    fn before_the_pool_is_in_use_members_are_complete_and_leave_nothing_behind() {
        let row = place(&Row::default(), &disks(&[1, 2, 0]), false, Epoch(5)).unwrap();
        assert!(
            row.members
                .iter()
                .flatten()
                .all(|member| member.state == MemberState::Complete && member.since == Epoch(5))
        );
        assert_eq!(
            (row.epoch, row.changed_at, row.present()),
            (Epoch(5), Epoch(5), 2)
        );
        let next = place(&row, &disks(&[3, 2, 1]), false, Epoch(6)).unwrap();
        assert!(next.holders.is_empty());
        assert_eq!(
            next.members[1].unwrap().since,
            Epoch(5),
            "a remaining member keeps its epoch"
        );
    }

    #[test]
    fn the_same_members_are_no_change() {
        let row = place(&Row::default(), &disks(&[1, 2, 0]), false, Epoch(5)).unwrap();
        assert_eq!(place(&row, &disks(&[1, 2, 0]), true, Epoch(6)), None);
    }

    #[test]
    fn in_a_used_pool_a_new_member_backfills_and_a_former_one_becomes_a_holder() {
        let row = place(&Row::default(), &disks(&[1, 2, 3]), false, Epoch(5)).unwrap();
        let second = place(&row, &disks(&[1, 4, 3]), true, Epoch(8)).unwrap();
        assert_eq!(
            second.members[1].unwrap(),
            Member {
                disk: DiskId(4),
                state: MemberState::Filling,
                since: Epoch(8)
            }
        );
        let whole = EpochRange {
            first: Epoch(0),
            last: Epoch(7),
        };
        assert_eq!(
            second.holders,
            [Holder {
                disk: DiskId(2),
                covers: vec![whole]
            }]
        );
        let third = place(&second, &disks(&[1, 2, 3]), true, Epoch(9)).unwrap();
        let part = EpochRange {
            first: Epoch(8),
            last: Epoch(8),
        };
        assert_eq!(
            third.holders[1],
            Holder {
                disk: DiskId(4),
                covers: vec![part]
            }
        );
        assert_eq!(
            third.members[1].unwrap().state,
            MemberState::Filling,
            "a returning member must backfill"
        );
        let fourth = place(&third, &disks(&[1, 5, 3]), true, Epoch(11)).unwrap();
        let parts = vec![
            whole,
            EpochRange {
                first: Epoch(9),
                last: Epoch(10),
            },
        ];
        assert_eq!(fourth.holders[0].covers, parts, "away at 8");
    }

    #[test]
    fn a_report_counts_once_and_only_since_the_member_joined() {
        let row = place(&Row::default(), &disks(&[1, 2, 3]), false, Epoch(5)).unwrap();
        let away = place(&row, &disks(&[1, 4, 3]), true, Epoch(8)).unwrap();
        let back = place(&away, &disks(&[1, 2, 3]), true, Epoch(9)).unwrap();
        let two = DiskId(2);
        for (disk, listed) in [
            (two, Epoch(8)),
            (two, Epoch(10)),
            (DiskId(4), Epoch(9)),
            (DiskId(1), Epoch(9)),
        ] {
            assert_eq!(complete(&back, disk, listed, Epoch(12)), None, "{disk}");
        }
        let after = complete(&back, two, Epoch(9), Epoch(12)).unwrap();
        assert_eq!(after.members[1].unwrap().state, MemberState::Complete);
        assert_eq!(after.members[1].unwrap().since, Epoch(9));
        assert_eq!((after.epoch, after.changed_at), (Epoch(9), Epoch(12)));
        let holders: Vec<DiskId> = after.holders.iter().map(|holder| holder.disk).collect();
        assert_eq!(holders, [DiskId(4)], "2 covers everything as a member");
        assert_eq!(complete(&after, two, Epoch(9), Epoch(13)), None);
    }

    #[test]
    fn a_member_that_joined_before_others_changed_reports_with_any_epoch_since() {
        let row = place(&Row::default(), &disks(&[1, 2, 3]), false, Epoch(5)).unwrap();
        let joined = place(&row, &disks(&[1, 4, 3]), true, Epoch(8)).unwrap();
        let later = place(&joined, &disks(&[5, 4, 3]), true, Epoch(11)).unwrap();
        for listed in [8, 9, 11] {
            let after = complete(&later, DiskId(4), Epoch(listed), Epoch(12));
            assert!(after.is_some(), "{listed}");
        }
    }
}
