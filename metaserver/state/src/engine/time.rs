//! The time of a command when versions are ahead of the cluster's time.
//!
//! A command's time is normally its version, and so never goes back. After a clock was far ahead, that would date
//! files in the future and stop undelete periods until real time catches up. From feature level 2 on, such a lead is
//! subtracted.

use super::level;
use quarry_common::Result;
use quarry_common::ids::Version;
use quarry_common::version::FeatureLevel;
use quarry_metaserver_store::KvRead;

/// A lead of up to ten seconds is kept, so that a small difference between two leaders' clocks does not reorder
/// modification times.
const LEAD_KEPT_MAX: u64 = 10_000_000;

/// By how many microseconds the times of an entry's commands are behind their versions. `last` is the version before
/// the entry, and `time_us` the entry's time.
pub fn version_lead(state: &dyn KvRead, last: Version, time_us: u64) -> Result<u64> {
    let lead = last.0.saturating_add(1).saturating_sub(time_us);
    let is_subtracted = lead > LEAD_KEPT_MAX && level::load(state)? >= FeatureLevel::V2;
    Ok(if is_subtracted { lead } else { 0 })
}

#[cfg(test)]
mod tests {
    use crate::machine::command::Action;
    use crate::namespace::undelete;
    use crate::testing::{World, beginning, root};
    use quarry_common::ids::{InodeId, Version};
    use quarry_common::version::FeatureLevel;
    use quarry_common::wire::meta::Op;
    use quarry_metaserver_store::Memory;

    const DAY: u64 = 86_400_000_000;

    /// A state at `level` whose leader's clock was 30 days ahead for one command. Its undelete period is a day.
    fn after_a_jump(level: FeatureLevel) -> World {
        let mut world = World::over(Box::new(Memory::new()), None);
        for action in beginning() {
            let action = match action {
                Action::Bootstrap(mut begin) | Action::BootstrapAt(mut begin, _) => {
                    begin.undelete = 86_400;
                    Action::BootstrapAt(begin, level)
                }
                other => other,
            };
            if let Ok(crate::format::reply::Reply::Session(session)) = world.act(action) {
                world.session = session;
            }
        }
        world.time_us += 30 * DAY;
        world.create(&root(), InodeId::ROOT, "a", 0o644).unwrap();
        world.time_us -= 30 * DAY;
        world
    }

    #[test]
    fn new_files_get_the_real_date_and_still_a_higher_version() {
        let mut world = after_a_jump(FeatureLevel::V2);
        let before = world.record(InodeId::ROOT).modified_at;
        let file = world.create(&root(), InodeId::ROOT, "b", 0o644).unwrap();
        assert_eq!(file.mtime, Version(world.time_us).time());
        assert!(file.modified_at > before);
    }

    #[test]
    fn level_1_keeps_the_rule_of_the_first_release() {
        let mut world = after_a_jump(FeatureLevel::V1);
        let file = world.create(&root(), InodeId::ROOT, "b", 0o644).unwrap();
        assert_eq!(file.mtime, file.modified_at.time());
    }

    #[test]
    fn the_undelete_period_ends_neither_early_nor_late() {
        let mut world = after_a_jump(FeatureLevel::V2);
        let (parent, name) = (InodeId::ROOT, b"a".to_vec());
        world.op(&root(), Op::Unlink { parent, name }).unwrap();
        for (later, is_kept) in [(DAY - 1_000, true), (1_000, false)] {
            world.time_us += later;
            world.purge(Vec::new(), 100);
            assert_eq!(undelete::first(&*world.kv).unwrap().is_some(), is_kept);
        }
    }
}
