//! Finds out which disks draw on the same storage, and divides its space among them.
//!
//! | Storage | What `statvfs` reports | How it is recognized |
//! | --- | --- | --- |
//! | Directories and bind mounts of one file system | The whole file system | `st_dev` |
//! | Subvolumes of one btrfs | The whole file system | The superblock's device in mountinfo |
//! | Datasets of one ZFS pool | Free: the pool's, or the rest of a quota. Total: that plus the dataset's own data. | The source in mountinfo |

use super::space::Space;
use quarry_common::mounts::{self, Mount};
use std::collections::{BTreeMap, HashMap};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The storage under a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Volume {
    /// Identifies the file system or the ZFS dataset.
    pub file_system: u64,
    /// The pool of a ZFS dataset.
    pub pool: Option<ZfsPool>,
}

/// A ZFS pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZfsPool {
    name: String,
    /// The mount point of its topmost mounted dataset, which is the least likely to have a quota.
    top: PathBuf,
    /// The bytes that were free there at the last [`Volume::measure`].
    free: u64,
}

impl Volume {
    /// The volume that holds `path`, or would hold it if it were created. Blocks.
    pub fn of(path: &Path) -> Option<Volume> {
        let path = mounts::resolve(path);
        let metadata = path.ancestors().find_map(|path| path.metadata().ok())?;
        let mut volume = Volume::find(&mounts::mounted(), mounts::mount_id(&path), metadata.dev());
        volume.measure();
        Some(volume)
    }

    /// A file system that shares its space with no other.
    pub fn plain(file_system: u64) -> Volume {
        Volume {
            file_system,
            pool: None,
        }
    }

    /// The volume of a directory with the device number `st_dev` in the mount with the id `mount`.
    fn find(mounts: &[Mount], mount: Option<u64>, st_dev: u64) -> Volume {
        match mounts.iter().find(|found| Some(found.id) == mount) {
            Some(mount) if mount.kind == "btrfs" => Volume::plain(mount.device),
            Some(mount) if mount.kind == "zfs" => {
                let name = pool_of(mount);
                let datasets = mounts.iter().filter(|other| other.kind == "zfs");
                let top = datasets
                    .filter(|other| pool_of(other) == name && !other.source.contains('@'))
                    .min_by_key(|other| other.source.matches('/').count());
                Volume {
                    file_system: st_dev,
                    pool: Some(ZfsPool {
                        name: name.to_owned(),
                        top: top.unwrap_or(mount).point.clone(),
                        free: 0,
                    }),
                }
            }
            _ => Volume::plain(st_dev),
        }
    }

    /// Updates the free space of a ZFS pool. Blocks.
    pub fn measure(&mut self) {
        /// `ZFS_SUPER_MAGIC`. Another file system may be mounted over the dataset, or show through after an unmount.
        const ZFS: i128 = 0x2fc1_2fc1;
        if let Some(pool) = &mut self.pool {
            let is_zfs =
                rustix::fs::statfs(&pool.top).is_ok_and(|found| i128::from(found.f_type) == ZFS);
            let space = Space::of(&pool.top).ok().filter(|_| is_zfs);
            pool.free = space.map_or(0, |space| space.free);
        }
    }
}

fn pool_of(dataset: &Mount) -> &str {
    dataset.source.split(['/', '@']).next().unwrap_or_default()
}

/// Each disk's share of the space, given its volume and what its file system reports. The shares add up to no more than
/// the storage has.
pub fn shares(disks: &[(Option<Volume>, Space)]) -> Vec<Space> {
    let mut sharers: HashMap<u64, u64> = HashMap::new();
    let mut pools: BTreeMap<&str, (Vec<usize>, u64)> = BTreeMap::new();
    for (at, (volume, space)) in disks.iter().enumerate() {
        let Some(volume) = volume else { continue };
        *sharers.entry(volume.file_system).or_default() += 1;
        if let Some(pool) = &volume.pool {
            // No dataset has more free space than its pool, so the largest value is the best estimate.
            let (members, free) = pools.entry(&pool.name).or_default();
            members.push(at);
            *free = (*free).max(pool.free).max(space.free);
        }
    }
    let share = |(volume, space): &(Option<Volume>, Space)| {
        let count = volume
            .as_ref()
            .map_or(1, |volume| sharers[&volume.file_system]);
        Space {
            total: space.total / count,
            free: space.free / count,
        }
    };
    let mut shares: Vec<Space> = disks.iter().map(share).collect();
    for (members, free) in pools.values() {
        let used = |at: &usize| shares[*at].total.saturating_sub(shares[*at].free);
        let total = members.iter().map(used).fold(*free, u64::saturating_add);
        limit(&mut shares, members, total, |space| &mut space.total);
        limit(&mut shares, members, *free, |space| &mut space.free);
    }
    shares
}

/// Lowers the largest `field`s of `members` until their sum is at most `budget`. Space that a disk cannot use
/// because of its quota goes to the others.
fn limit(
    shares: &mut [Space],
    members: &[usize],
    mut budget: u64,
    field: fn(&mut Space) -> &mut u64,
) {
    let mut members = members.to_vec();
    members.sort_by_key(|at| *field(&mut shares[*at]));
    for (done, at) in members.iter().enumerate() {
        let share = field(&mut shares[*at]);
        *share = (*share).min(budget / (members.len() - done) as u64);
        budget -= *share;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::makedev;

    const MOUNTINFO: &[u8] = b"\
29 1 259:2 / / rw,relatime shared:1 - ext4 /dev/nvme0n1p2 rw,errors=remount-ro
40 29 8:16 / /srv/xfs rw,noatime shared:20 - xfs /dev/sdb rw,attr2,inode64,noquota
41 29 8:16 /quarry /mnt/bound rw,noatime shared:20 - xfs /dev/sdb rw,attr2,inode64,noquota
50 29 0:35 /@one /srv/one rw,relatime shared:30 - btrfs /dev/sdc rw,space_cache=v2,subvolid=256,subvol=/@one
51 29 0:35 /@two /srv/two rw,relatime shared:31 - btrfs /dev/sdc rw,space_cache=v2,subvolid=257,subvol=/@two
52 29 0:38 / /srv/three rw,relatime shared:32 - btrfs /dev/sdd rw,space_cache=v2,subvolid=5,subvol=/
61 60 0:51 / /tank/a rw,noatime shared:41 - zfs tank/quarry/a rw,xattr,noacl
60 29 0:50 / /tank rw,noatime shared:40 - zfs tank rw,xattr,noacl
62 60 0:52 / /tank/b rw,noatime shared:42 - zfs tank/quarry/b rw,xattr,noacl
63 60 0:53 / /tank/c rw,noatime shared:43 - zfs tank/c rw,xattr,noacl
64 29 0:51 /sub /mnt/a rw,noatime shared:41 - zfs tank/quarry/a rw,xattr,noacl
70 29 0:60 / /tank2 rw,noatime shared:50 - zfs tank2 rw,xattr,noacl
";

    /// A directory in a mount. A btrfs subvolume has a device number of its own.
    fn volume(mount: u64) -> Volume {
        let mounts = mounts::parse_mountinfo(MOUNTINFO);
        let found = mounts.iter().find(|found| found.id == mount).unwrap();
        let st_dev = match found.kind.as_str() {
            "btrfs" => makedev(0, 100 + mount as u32),
            _ => found.device,
        };
        Volume::find(&mounts, Some(mount), st_dev)
    }

    /// Takes the mount, total and free space of each disk, and the free space of the topmost dataset.
    fn divided(disks: &[(u64, u64, u64)], top_free: u64) -> Vec<(u64, u64)> {
        let disk = |&(mount, total, free): &(u64, u64, u64)| {
            let mut volume = volume(mount);
            volume.pool.iter_mut().for_each(|pool| pool.free = top_free);
            (Some(volume), Space { total, free })
        };
        let shares = shares(&disks.iter().map(disk).collect::<Vec<_>>());
        shares
            .iter()
            .map(|space| (space.total, space.free))
            .collect()
    }

    #[test]
    fn bind_mounts_share_their_file_system() {
        let disks = [(40, 1000, 600), (41, 1000, 600), (29, 1000, 600)];
        assert_eq!(divided(&disks, 0), [(500, 300), (500, 300), (1000, 600)]);
    }

    #[test]
    fn btrfs_subvolumes_share_their_file_system() {
        let disks = [(50, 1000, 600), (51, 1000, 600), (52, 1000, 600)];
        assert_eq!(divided(&disks, 0), [(500, 300), (500, 300), (1000, 600)]);
    }

    #[test]
    fn zfs_datasets_count_their_own_data_and_the_free_space_once() {
        // The pool has 1,000 bytes, of which the datasets use 300 and 100.
        let disks = [(61, 900, 600), (62, 700, 600), (70, 700, 600)];
        assert_eq!(divided(&disks, 600), [(500, 300), (500, 300), (700, 600)]);
        let full = [(61, 700, 0), (62, 300, 0)];
        assert_eq!(divided(&full, 0), [(700, 0), (300, 0)]);
    }

    #[test]
    fn two_disks_in_one_dataset_count_its_data_once() {
        let disks = [(61, 900, 600), (64, 900, 600), (62, 900, 600)];
        assert_eq!(divided(&disks, 600), [(400, 200); 3]);
    }

    #[test]
    fn a_quota_limits_a_dataset_and_leaves_the_rest_to_the_others() {
        let disks = [(61, 1000, 1000), (62, 100, 100), (63, 1000, 1000)];
        assert_eq!(divided(&disks, 1000), [(450, 450), (100, 100), (450, 450)]);
    }

    #[test]
    fn quotas_add_up_as_far_as_the_pool_has_space() {
        assert_eq!(volume(61).pool.unwrap().top, Path::new("/tank"));
        let disks = [(61, 200, 150), (62, 200, 150)];
        assert_eq!(divided(&disks, 900), [(200, 150); 2]);
        assert_eq!(divided(&disks, 200), [(150, 100); 2]);
    }

    #[test]
    fn without_mountinfo_the_device_number_decides() {
        assert_eq!(Volume::find(&[], None, 7), Volume::plain(7));
        let space = Space { total: 9, free: 8 };
        assert_eq!(shares(&[(None, space), (None, space)]), [space; 2]);
    }
}
