//! A marker file that lets a seed bootstrap a cluster only once.
//!
//! The state directory may be missing temporarily, for example because a disk is not mounted. A
//! metaserver that bootstrapped again would serve an empty cluster, and the writes that it accepted
//! would vanish when the disk returned.

use anyhow::{Result, bail};
use quarry_common::ids::ServerId;
use quarry_metaserver::ClusterSeed;
use std::path::{Path, PathBuf};

/// Records that a metaserver has bootstrapped the cluster of a seed.
pub struct BootstrapMarker {
    /// The marker, next to the seed. It exists once the cluster has been bootstrapped.
    file: PathBuf,
    /// The metaserver's state directory.
    dir: PathBuf,
    bootstraps: bool,
}

impl BootstrapMarker {
    /// Returns the marker of `server` for the seed file at `path`.
    pub fn new(server: ServerId, path: &Path, seed: &ClusterSeed, dir: &Path) -> BootstrapMarker {
        let mut file = path.as_os_str().to_owned();
        file.push(format!(".begun-{server}"));
        BootstrapMarker {
            file: file.into(),
            dir: dir.to_owned(),
            bootstraps: seed.metaservers.iter().map(|(id, _)| *id).min() == Some(server),
        }
    }

    /// Checks that starting would not bootstrap the cluster a second time.
    ///
    /// # Errors
    /// The marker exists but the state is missing.
    pub fn check(&self) -> Result<()> {
        if self.bootstraps && self.file.exists() && !quarry_metaserver::has_state(&self.dir) {
            bail!(
                "'{}' contains no metaserver state, but this metaserver has already bootstrapped \
                 its cluster: mount the disk with the state, or set 'dir' to its location (if the \
                 state is lost and you want an empty cluster instead, remove {})",
                self.dir.display(),
                self.file.display()
            );
        }
        Ok(())
    }

    /// Writes the marker if this is the metaserver that bootstraps the cluster.
    pub fn write(&self) {
        if !self.bootstraps || self.file.exists() {
            return;
        }
        let text = "This seed has bootstrapped a cluster. This file prevents a second bootstrap if the state is missing.\n";
        if let Err(error) = quarry_common::durable::replace(&self.file, text.as_bytes()) {
            tracing::warn!(
                "cannot write {} ({error}): if its state goes missing, this metaserver will bootstrap an empty cluster",
                self.file.display()
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::ClusterId;

    #[test]
    fn one_metaserver_bootstraps_the_cluster_once() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path().join("state");
        let seed = ClusterSeed {
            cluster: ClusterId([1; 16]),
            replicas: 1,
            min_members: 1,
            pg_count: 4,
            dataservers: 1,
            metaservers: [1, 2].map(|id| (ServerId(id), "a:1".into())).to_vec(),
            users: Vec::new(),
        };
        let path = folder.path().join("seed.toml");
        let of = |server| BootstrapMarker::new(ServerId(server), &path, &seed, &dir);
        let [first, second] = [1, 2].map(of);
        first.check().unwrap();
        first.write();
        second.write();
        let error = first.check().unwrap_err().to_string();
        for part in ["state'", "mount", "seed.toml.begun-1"] {
            assert!(error.contains(part), "{error}");
        }
        second.check().unwrap();
        std::fs::create_dir_all(dir.join("state/00000001")).unwrap();
        first.check().unwrap();
    }
}
