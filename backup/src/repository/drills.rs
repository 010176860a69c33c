//! Records restore drills in a repository, and reads those records without its password.

use super::{BACKUPS, CONFIGURATIONS, DRILLS, is_damage};
use crate::format::drill::DrillRecord;
use crate::store::Store;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{ClusterId, InodeId};

/// A directory that is backed up, and its cluster.
pub type Source = (ClusterId, InodeId);

/// Whether and how a repository's backups were last tested.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DrillState {
    /// The repository has no backups.
    Empty,
    /// The repository has no readable record of a drill.
    Never,
    /// The last drill.
    Drilled(DrillRecord),
}

/// Replaces the record of a directory's last drill.
///
/// # Errors
/// Store errors. The store may be read-only or full.
pub async fn record(store: &dyn Store, source: Source, drill: &DrillRecord) -> Result<()> {
    let name = format!("{DRILLS}/{}", DrillRecord::name(source.0, source.1));
    store.put(&name, vec![drill.write()?.into()]).await
}

/// The record of a directory's last drill, if it has a readable one.
pub(crate) async fn last(store: &dyn Store, source: Source) -> Result<Option<DrillRecord>> {
    read(store, &DrillRecord::name(source.0, source.1)).await
}

async fn read(store: &dyn Store, name: &str) -> Result<Option<DrillRecord>> {
    let name = format!("{DRILLS}/{name}");
    let bytes = store.get(&name, None).await;
    match bytes.and_then(|bytes| DrillRecord::read(&bytes).map_err(|error| error.context(&name))) {
        Ok(drill) => Ok(Some(drill)),
        // The next drill replaces it.
        Err(error) if error.code == Code::NotFound || is_damage(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The last drill of one directory. With `None`, the last drill of any directory, except that one which found
/// differences takes precedence.
///
/// # Errors
/// `NotFound` if the store holds no repository; store errors.
pub async fn state(store: &dyn Store, source: Option<Source>) -> Result<DrillState> {
    let backups = store.list(BACKUPS).await?;
    // An empty object fences a run that never finished.
    if backups.iter().all(|object| object.len == 0) {
        return match store.get(CONFIGURATIONS[0], None).await {
            Ok(_) => Ok(DrillState::Empty),
            Err(error) if error.code == Code::NotFound => {
                Err(Error::new(Code::NotFound, "no repository found"))
            }
            Err(error) => Err(error),
        };
    }
    let wanted = source.map(|(cluster, directory)| DrillRecord::name(cluster, directory));
    let mut drills = Vec::new();
    for object in store.list(DRILLS).await? {
        if wanted.as_ref().is_some_and(|name| *name != object.name) {
            continue;
        }
        drills.extend(read(store, &object.name).await?);
    }
    let rank = |drill: &DrillRecord| (drill.wrong > 0, drill.ended);
    let last = drills.into_iter().max_by_key(rank);
    Ok(last.map_or(DrillState::Never, DrillState::Drilled))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::ids::BackupId;
    use crate::store::memory::Memory;
    use quarry_common::time::Nanos;

    #[tokio::test]
    async fn each_directory_keeps_its_last_drill_and_a_failed_one_is_not_hidden() {
        let store = Memory::empty();
        let [home, mail] = [1, 2].map(|inode| (ClusterId([7; 16]), InodeId(inode)));
        let drill = |ended, wrong| DrillRecord {
            backup: BackupId::parse("20261219-012033-3f9a2c1b").unwrap(),
            ended: Nanos(ended),
            wrong,
        };
        let drilled = |ended, wrong| Ok(DrillState::Drilled(drill(ended, wrong)));
        assert_eq!(state(&store, None).await.unwrap_err().code, Code::NotFound);
        let configuration = store.put(CONFIGURATIONS[0], vec!["x".into()]);
        configuration.await.unwrap();
        assert_eq!(state(&store, None).await, Ok(DrillState::Empty));
        store.put("backups/a", vec!["x".into()]).await.unwrap();
        assert_eq!(state(&store, None).await, Ok(DrillState::Never));

        record(&store, home, &drill(1, 5)).await.unwrap();
        assert_eq!(state(&store, Some(mail)).await, Ok(DrillState::Never));
        record(&store, mail, &drill(2, 0)).await.unwrap();
        assert_eq!(state(&store, Some(mail)).await, drilled(2, 0));
        assert_eq!(state(&store, None).await, drilled(1, 5));
        record(&store, home, &drill(3, 0)).await.unwrap();
        assert_eq!(state(&store, None).await, drilled(3, 0));

        let name = format!("{DRILLS}/{}", DrillRecord::name(home.0, home.1));
        store.damage(&name, |bytes| bytes.truncate(9));
        assert_eq!(state(&store, Some(home)).await, Ok(DrillState::Never));
    }
}
