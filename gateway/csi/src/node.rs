//! The calls of the node service: one mount for each volume, and a bind mount of it for each pod.

use crate::error::{Failure, Result, invalid, not_found, required};
use crate::exclusive;
use crate::mounter::MountRequest;
use crate::parameters::mount_access;
use crate::proto::{AtPath, ById, Empty, MountAccess, Publish, Stage, Usage, UsageReply, signed};
use crate::service::Service;
use crate::store::Volume;
use quarry_common::ids::Gid;
use quarry_common::task;
use quarry_common::wire::meta::SetAttr;
use quarry_mount::{MountEntry, mounted_at, resolved};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags};
use std::path::{Path, PathBuf};
use std::{fs, io};
use tonic::Code;

/// The access modes `SINGLE_NODE_READER_ONLY` and `MULTI_NODE_READER_ONLY`.
const READER_ONLY: [i32; 2] = [2, 3];

/// The settings of a node's plugin.
pub struct Node {
    /// The node's name in Kubernetes.
    pub id: String,
    /// The socket of the node's [`Mounter`](crate::Mounter).
    pub mounter: PathBuf,
}

pub fn node(service: &Service) -> Result<&Node> {
    service
        .node
        .as_ref()
        .ok_or_else(|| Failure(Code::Unimplemented, "this is the controller".to_owned()))
}

/// Works on a local path, which blocks while a mount there waits for the cluster.
async fn at<T: Send + 'static>(
    path: &str,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Result<T> {
    let place = PathBuf::from(path);
    let done = task::spawn_blocking(move || work(&resolved(&place).unwrap_or(place))).await;
    done.unwrap_or_else(|error| Err(error.into()))
        .map_err(|error| Failure(Code::Internal, format!("{path}: {error}")))
}

/// Returns the working mount at a path, after it has removed those whose process is dead.
fn live_mount(place: &Path) -> io::Result<Option<MountEntry>> {
    while let Some(entry) = mounted_at(place)?.filter(MountEntry::is_ours) {
        // Unlike stat(2), this is never answered from a cache.
        match rustix::fs::statvfs(place) {
            Err(Errno::NOTCONN | Errno::CONNABORTED) => {
                rustix::mount::unmount(place, UnmountFlags::DETACH)?
            }
            _ => return Ok(Some(entry)),
        }
    }
    fs::create_dir_all(place)?;
    Ok(None)
}

fn unmount(place: &Path) -> io::Result<()> {
    while mounted_at(place)?.is_some_and(|entry| entry.is_ours()) {
        rustix::mount::unmount(place, UnmountFlags::DETACH)?;
    }
    Ok(())
}

fn is_mount_of(entry: &MountEntry, volume: &Volume) -> bool {
    entry
        .source
        .ends_with(&format!("/volumes/{}/data", volume.id.as_str()))
}

fn conflict(path: &str) -> Failure {
    Failure(
        Code::AlreadyExists,
        format!("{path} has a mount of another volume, or with other options"),
    )
}

/// Mounts a volume unless it has a working mount.
async fn ensure_staged(
    service: &Service,
    volume: &Volume,
    path: &str,
    access: &MountAccess,
) -> Result<()> {
    match at(path, live_mount).await? {
        Some(entry) if is_mount_of(&entry, volume) => Ok(()),
        Some(_) => Err(conflict(path)),
        None => {
            let request = MountRequest {
                subdir: volume.path.clone(),
                place: path.into(),
                options: access.flags.clone(),
            };
            request.send(&node(service)?.mounter).await
        }
    }
}

/// Gives the top of a volume to a pod's `fsGroup`. New files inherit the group.
async fn set_group(service: &Service, Volume { attr, .. }: &Volume, group: &str) -> Result<()> {
    let gid = group
        .parse()
        .map(Gid)
        .map_err(|_| invalid("volume_mount_group is not a numeric id"))?;
    let mode = attr.mode | 0o2070;
    if (attr.gid, attr.mode) != (gid, mode) {
        let set = SetAttr {
            gid: Some(gid),
            mode: Some(mode),
            ..SetAttr::default()
        };
        service
            .store()?
            .client
            .set_attr_inode(attr.inode, set)
            .await?;
    }
    Ok(())
}

pub async fn info(service: &Service, _: Empty) -> Result<ById> {
    Ok(ById {
        id: node(service)?.id.clone(),
    })
}

pub async fn stage(service: &Service, request: Stage) -> Result<Empty> {
    let id = required("volume_id", &request.id)?;
    let path = required("staging_target_path", &request.staging_path)?;
    let access = mount_access(request.capability.as_ref())?;
    let _volume = service.reserve("volume", id)?;
    let mode = request.capability.and_then(|all| all.access_mode);
    let volume = exclusive::admit(service, id, mode.unwrap_or_default().number, false).await?;
    let staged = ensure_staged(service, &volume, path, &access).await;
    if staged.is_err() {
        exclusive::release(service, id).await?;
    }
    staged.map(|()| Empty {})
}

pub async fn publish(service: &Service, request: Publish) -> Result<Empty> {
    let id = required("volume_id", &request.id)?;
    let target = required("target_path", &request.target_path)?;
    let access = mount_access(request.capability.as_ref())?;
    let staged = required("staging_target_path", &request.staging_path)?.to_owned();
    let has = |flag: &str| access.flags.iter().any(|own| own == flag);
    let mode = request
        .capability
        .and_then(|capability| capability.access_mode)
        .unwrap_or_default();
    let read_only = request.read_only || has("ro") || READER_ONLY.contains(&mode.number);
    let _volume = service.reserve("volume", id)?;
    let volume = exclusive::admit(service, id, mode.number, !read_only).await?;
    // The kubelet does not stage a volume again when its mount has died.
    ensure_staged(service, &volume, &staged, &access).await?;
    if !read_only && !access.group.is_empty() {
        set_group(service, &volume, &access.group).await?;
    }
    match at(target, live_mount).await? {
        None => {
            at(target, move |place| {
                Ok(rustix::mount::mount_bind(staged, place)?)
            })
            .await?
        }
        Some(entry) if is_mount_of(&entry, &volume) && (read_only || !entry.has_flag("ro")) => {}
        Some(_) => return Err(conflict(target)),
    }
    if read_only {
        let mut flags =
            MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
        flags.set(MountFlags::NOEXEC, has("noexec"));
        at(target, move |place| {
            Ok(rustix::mount::mount_remount(place, flags, c"")?)
        })
        .await?;
    }
    Ok(Empty {})
}

/// Needs neither the cluster nor the mount's process, so a pod can always be deleted.
pub async fn unpublish(_: &Service, request: AtPath) -> Result<Empty> {
    required("volume_id", &request.id)?;
    let remove = |place: &Path| match unmount(place).and_then(|()| fs::remove_dir(place)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(Empty {}),
    };
    at(required("target_path", &request.path)?, remove).await
}

pub async fn unstage(service: &Service, request: AtPath) -> Result<Empty> {
    let _volume = service.reserve("volume", required("volume_id", &request.id)?)?;
    let path = required("staging_target_path", &request.path)?;
    at(path, unmount).await?;
    exclusive::release(service, &request.id).await?;
    Ok(Empty {})
}

pub async fn statistics(service: &Service, request: AtPath) -> Result<UsageReply> {
    const BYTES: i32 = 1;
    const INODES: i32 = 2;
    let id = required("volume_id", &request.id)?;
    let path = required("volume_path", &request.path)?;
    // During an outage this fails, before a thread could block on the mount.
    let volume = service.store()?.volume(id).await?;
    if !at(path, mounted_at)
        .await?
        .is_some_and(|entry| is_mount_of(&entry, &volume))
    {
        return Err(not_found("mount", path));
    }
    let space = at(path, |place| Ok(rustix::fs::statvfs(place)?)).await?;
    let usage = |unit, [total, free, available]: [u64; 3]| Usage {
        available: signed(available),
        total: signed(total),
        used: signed(total.saturating_sub(free)),
        unit,
    };
    let bytes = [space.f_blocks, space.f_bfree, space.f_bavail]
        .map(|blocks| blocks.saturating_mul(space.f_frsize));
    Ok(UsageReply {
        all: vec![
            usage(BYTES, bytes),
            usage(INODES, [space.f_files, space.f_ffree, space.f_ffree]),
        ],
    })
}
