//! Remembers a cluster's current metaservers between runs, so that a client file outlives those that it lists.
//!
//! The client file may be read-only or shared, so the list is kept in the user's state directory. It is only a hint: the
//! addresses in the client file are always tried too, and the handshake verifies every server. The list belongs to the
//! addresses in the client file, so editing them, as after a restore, discards it.

use super::client_file::ClientFile;
use crate::transport::Peer;
use quarry_common::checksum::Crc;
use quarry_common::codec;
use quarry_common::map::ClusterMap;
use serde::{Deserialize, Serialize};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::{env, fs, io};

/// The contents of the state file.
#[derive(Serialize, Deserialize)]
struct Remembered {
    incarnation: u16,
    metaservers: Vec<Peer>,
}

/// The metaservers in a client file, and the place where their successors are remembered.
#[derive(Clone)]
pub(crate) struct KnownServers {
    listed: Vec<Peer>,
    path: Option<PathBuf>,
}

impl KnownServers {
    /// Uses `$XDG_STATE_HOME/quarry/metaservers`, by default below `~/.local/state`.
    pub(crate) fn of(file: &ClientFile) -> KnownServers {
        let named = env::var_os("XDG_STATE_HOME").map(PathBuf::from);
        let state = named.filter(|dir| dir.is_absolute());
        let state = state.or_else(|| Some(env::home_dir()?.join(".local/state")));
        let listed = Crc::of(&codec::encode(&file.metaservers)).0;
        let name = format!("quarry/metaservers/{}-{listed:08x}.toml", file.cluster);
        KnownServers {
            path: state.map(|dir| dir.join(name)),
            ..KnownServers::listed_in(file)
        }
    }

    /// Remembers nothing.
    pub(crate) fn listed_in(file: &ClientFile) -> KnownServers {
        let listed = file
            .metaservers
            .iter()
            .map(|one| Peer::from((one.id, one.address.clone())));
        KnownServers {
            listed: listed.collect(),
            path: None,
        }
    }

    /// A missing or damaged file counts as a copy of the client file's list.
    fn read(&self) -> Remembered {
        let text = self
            .path
            .as_ref()
            .and_then(|path| fs::read_to_string(path).ok());
        let stored = text.and_then(|text| toml::from_str(&text).ok());
        stored.unwrap_or_else(|| Remembered {
            incarnation: 0,
            metaservers: self.listed.clone(),
        })
    }

    /// The addresses to try, with those of removed metaservers last. One that has moved appears twice.
    pub(crate) fn candidates(&self) -> Vec<Peer> {
        let current = self.read().metaservers;
        let mut all = self.listed.clone();
        all.extend(
            current
                .iter()
                .filter(|peer| !self.listed.contains(peer))
                .cloned(),
        );
        all.sort_by_key(|peer| current.iter().all(|member| member.server != peer.server));
        all
    }

    /// Stores the metaservers of `map` if they have changed. Blocks.
    pub(crate) fn remember(&self, map: &ClusterMap) {
        let metaservers = map.topology.metaservers.clone().into_iter();
        self.store(&Remembered {
            incarnation: map.epoch.incarnation(),
            metaservers: metaservers.map(Peer::from).collect(),
        });
    }

    fn store(&self, new: &Remembered) {
        let Some(path) = &self.path else { return };
        let old = self.read();
        // Metaservers that a restore has replaced may still answer for a while.
        if new.incarnation < old.incarnation || new.metaservers == old.metaservers {
            return;
        }
        let is_unlisted = |peer: &&Peer| self.listed.iter().all(|one| one.server != peer.server);
        if let Err(error) = write(path, new)
            && let Some(Peer { server, address }) = new.metaservers.iter().find(is_unlisted)
        {
            tracing::warn!(
                "the client file lacks metaserver {server} at {address}, which cannot be remembered in {} ({error}): \
                 add it to the client file, or set XDG_STATE_HOME",
                path.display()
            );
        }
    }
}

/// Replaces the file atomically, even if other processes do the same.
fn write(path: &Path, contents: &Remembered) -> io::Result<()> {
    // Under sudo, root must not leave its directories in the user's home.
    let nearest = path.ancestors().find_map(|dir| dir.metadata().ok());
    if rustix::process::geteuid().is_root() && nearest.is_some_and(|found| found.uid() != 0) {
        return Err(io::Error::other("the directory belongs to another user"));
    }
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path.parent().unwrap_or(path))?;
    let text = toml::to_string(contents).map_err(io::Error::other)?;
    let new = path.with_extension(format!("{:016x}", rand::random::<u64>()));
    let written = fs::write(&new, text).and_then(|()| fs::rename(&new, path));
    if written.is_err() {
        fs::remove_file(&new).ok();
    }
    written
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::ServerId;

    fn peers(all: &[(u32, &str)]) -> Vec<Peer> {
        all.iter()
            .map(|(id, at)| Peer::from((ServerId(*id), (*at).to_owned())))
            .collect()
    }

    #[test]
    fn the_newest_incarnation_is_remembered_and_the_client_file_is_always_tried() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state/list.toml");
        let known = KnownServers {
            listed: peers(&[(1, "a:1"), (2, "b:1")]),
            path: Some(path.clone()),
        };
        let store = |incarnation, metaservers| {
            known.store(&Remembered {
                incarnation,
                metaservers,
            })
        };
        store(0, known.listed.clone());
        assert!(!path.exists());

        store(0, peers(&[(2, "moved:1"), (3, "c:1")]));
        assert_eq!(
            known.candidates(),
            peers(&[(2, "b:1"), (2, "moved:1"), (3, "c:1"), (1, "a:1")])
        );
        store(1, peers(&[(2, "b:1")]));
        store(0, peers(&[(1, "a:1"), (3, "c:1")]));
        assert_eq!(known.candidates(), peers(&[(2, "b:1"), (1, "a:1")]));

        fs::write(&path, "junk").unwrap();
        assert_eq!(known.candidates(), known.listed);
    }
}
