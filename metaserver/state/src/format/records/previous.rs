//! Links a record to its previous released version.

use super::Record;
use quarry_common::Result;
use quarry_common::codec::OlderReader;
use quarry_common::version::FeatureLevel;

/// How to read and write the version of `R` that an earlier release stores.
///
/// To change a record, keep its old struct under another name with its own [`Record`] implementation, implement `From`
/// in both directions, raise the version, and set [`Record::PREVIOUS`] to [`Previous::of`] the old struct. The old
/// struct keeps its own `PREVIOUS`, so the chain reaches every released version.
pub struct Previous<R> {
    pub(super) replaced_at: FeatureLevel,
    pub(super) read: OlderReader<R>,
    pub(super) write: fn(&R, FeatureLevel) -> Vec<u8>,
}

impl<R: Record> Previous<R> {
    /// `Old` is always read, and is written while the cluster is below the level `replaced_at`.
    pub const fn of<Old>(replaced_at: FeatureLevel) -> Previous<R>
    where
        Old: Record + Into<R> + for<'a> From<&'a R>,
    {
        assert!(Old::VERSION < R::VERSION);
        Previous {
            replaced_at,
            read: read::<Old, R>,
            write: |record, level| Old::from(record).to_bytes_at(level),
        }
    }
}

fn read<Old: Record + Into<R>, R>(bytes: &[u8]) -> Result<(R, usize)> {
    Ok((Old::from_bytes(bytes)?.into(), bytes.len()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::txn::Txn;
    use crate::machine::command::Action;
    use crate::testing::World;
    use quarry_metaserver_store::Family;
    use serde::{Deserialize, Serialize};

    #[derive(Serialize, Deserialize)]
    struct Quota1(u8);

    impl Record for Quota1 {
        const WHAT: &'static str = "a quota";
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Quota {
        bytes: u8,
        files: u8,
    }

    impl Record for Quota {
        const WHAT: &'static str = "a quota";
        const VERSION: u8 = 2;
        const PREVIOUS: Option<Previous<Quota>> = Some(Previous::of::<Quota1>(FeatureLevel::V2));
    }

    impl From<Quota1> for Quota {
        fn from(Quota1(bytes): Quota1) -> Quota {
            Quota { bytes, files: 0 }
        }
    }

    impl From<&Quota> for Quota1 {
        fn from(quota: &Quota) -> Quota1 {
            Quota1(quota.bytes)
        }
    }

    #[test]
    fn every_released_version_is_read() {
        let quota = |files| Ok(Quota { bytes: 7, files });
        assert_eq!(Quota::from_bytes(&[1, 7]), quota(0));
        assert_eq!(Quota::from_bytes(&[2, 7, 9]), quota(9));
        assert!(Quota::from_bytes(&[0, 7]).is_err());
        assert!(Quota::from_bytes(&[1, 7, 9]).is_err());
    }

    #[test]
    fn the_new_version_is_written_only_from_its_level_on() {
        let written = |world: &World| {
            let mut txn = Txn::new(&*world.kv);
            txn.load_level().unwrap();
            txn.put(Family::System, b"q".to_vec(), &Quota { bytes: 7, files: 9 });
            txn.get_bytes(Family::System, b"q").unwrap().unwrap()
        };
        let mut world = World::in_memory();
        assert_eq!(written(&world)[..], [1, 7]);
        world.act(Action::RaiseFeatureLevel(2)).unwrap();
        assert_eq!(written(&world)[..], [2, 7, 9]);
    }
}
