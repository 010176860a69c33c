//! The calls of the controller service.

use crate::error::{Failure, Result, invalid, required};
use crate::exclusive::is_exclusive;
use crate::parameters::{self, Parameters, Size, mount_access};
use crate::proto::{
    self, ById, Capacity, Confirmed, CreateSnapshot, CreateVolume, Empty, Expand, List,
    SnapshotList, SnapshotReply, Timestamp, Validate, ValidateReply, VolumeCapability, VolumeList,
    VolumeReply, signed,
};
use crate::service::Service;
use crate::store::{Id, Origin, Source};
use quarry_common::wire::meta::Snapshot;
use tonic::Code;

fn check_capabilities(all: &[VolumeCapability]) -> Result<()> {
    mount_access(all.first())?;
    all.iter()
        .try_for_each(|one| mount_access(Some(one)).map(drop))
}

/// Whether a claim has access modes for both one node and many.
fn has_mixed_modes(all: &[VolumeCapability]) -> bool {
    let modes = || all.iter().filter_map(|one| one.access_mode.as_ref());
    modes().any(|mode| is_exclusive(mode.number, true))
        && modes().any(|mode| !is_exclusive(mode.number, true))
}

fn volume_reply(id: &Id, quota: Option<u64>, source: Option<proto::ContentSource>) -> VolumeReply {
    VolumeReply {
        volume: Some(proto::Volume {
            capacity: signed(quota.unwrap_or(0)),
            id: id.as_str().to_owned(),
            source,
        }),
    }
}

fn snapshot_reply(id: &str, volume: &str, snapshot: &Snapshot, size: u64) -> SnapshotReply {
    let (seconds, nanos) = snapshot.at.time().parts();
    let snapshot = proto::Snapshot {
        size: signed(size),
        id: id.to_owned(),
        volume_id: volume.to_owned(),
        created_at: Some(Timestamp {
            seconds,
            nanos: nanos as i32,
        }),
        ready: true,
    };
    SnapshotReply {
        snapshot: Some(snapshot),
    }
}

fn page_len(request: &List) -> Result<u32> {
    request
        .max_entries
        .try_into()
        .map_err(|_| invalid("max_entries is negative"))
}

pub async fn create_volume(service: &Service, request: CreateVolume) -> Result<VolumeReply> {
    let store = service.store()?;
    let id = Id::of_name(required("name", &request.name)?);
    check_capabilities(&request.capabilities)?;
    if !request.mutable_parameters.is_empty() {
        return Err(invalid("volume attributes classes are not supported"));
    }
    let size = Size::parse(&request.capacity.unwrap_or_default())?;
    let source = match request
        .source
        .clone()
        .map(|source| (source.snapshot, source.volume))
    {
        None => Source::Empty,
        Some((Some(snapshot), None)) => Source::Snapshot(snapshot.id),
        Some((None, Some(volume))) => Source::Volume(volume.id),
        Some(_) => {
            return Err(invalid(
                "volume_content_source must name a snapshot or a volume",
            ));
        }
    };
    let origin = Origin {
        parameters: Parameters::parse(&request.parameters)?,
        source,
    };
    let _volume = service.reserve("volume", id.as_str())?;
    let Some(volume) = store.find_volume(id.as_str()).await? else {
        let is_shared = has_mixed_modes(&request.capabilities);
        let quota = store.create_volume(&id, &origin, size, is_shared).await?;
        return Ok(volume_reply(&id, quota, request.source));
    };
    let quota = store.quota(&volume).await?;
    if store.origin(&volume).await? != Some(origin) || !size.accepts(quota) {
        let text = format!(
            "volume '{}' exists with another capacity, source or parameters",
            id.as_str()
        );
        return Err(Failure(Code::AlreadyExists, text));
    }
    Ok(volume_reply(&id, quota, request.source))
}

pub async fn delete_volume(service: &Service, request: ById) -> Result<Empty> {
    if let Some(id) = Id::parse(required("volume_id", &request.id)?) {
        let _volume = service.reserve("volume", id.as_str())?;
        service.store()?.delete_volume(&id).await?;
    }
    Ok(Empty {})
}

pub async fn validate(
    service: &Service,
    Validate { id, capabilities }: Validate,
) -> Result<ValidateReply> {
    if capabilities.is_empty() {
        return Err(invalid("volume_capabilities is required"));
    }
    service.store()?.volume(required("volume_id", &id)?).await?;
    Ok(match check_capabilities(&capabilities) {
        Ok(()) => ValidateReply {
            confirmed: Some(Confirmed { capabilities }),
            message: String::new(),
        },
        Err(Failure(_, message)) => ValidateReply {
            confirmed: None,
            message,
        },
    })
}

pub async fn list_volumes(service: &Service, request: List) -> Result<VolumeList> {
    let store = service.store()?;
    let load = |id: Id| async move {
        let Some(volume) = store.find_volume(id.as_str()).await? else {
            return Ok(None);
        };
        Ok(Some(volume_reply(&id, store.quota(&volume).await?, None)))
    };
    let (entries, next_token) = store
        .page("volumes", &request.token, page_len(&request)?, load)
        .await?;
    Ok(VolumeList {
        entries,
        next_token,
    })
}

pub async fn capacity(service: &Service, _: Empty) -> Result<Capacity> {
    Ok(Capacity {
        bytes: signed(service.store()?.client.space().await?.free),
    })
}

/// Never shrinks a volume, because a delayed call may arrive after a later one.
pub async fn expand(service: &Service, request: Expand) -> Result<Capacity> {
    let store = service.store()?;
    let id = required("volume_id", &request.id)?;
    let wanted = Size::parse(&request.capacity.unwrap_or_default())?.quota();
    let wanted = wanted.ok_or_else(|| invalid("capacity_range is required"))?;
    let _volume = service.reserve("volume", id)?;
    let volume = store.volume(id).await?;
    let quota = store.quota(&volume).await?.map(|quota| quota.max(wanted));
    store.set_quota(&volume.path, quota, None).await?;
    Ok(Capacity {
        bytes: signed(quota.unwrap_or(wanted)),
    })
}

pub async fn create_snapshot(service: &Service, request: CreateSnapshot) -> Result<SnapshotReply> {
    let id = Id::of_name(required("name", &request.name)?);
    let volume = required("source_volume_id", &request.volume_id)?;
    if let Some((name, _)) = parameters::own(&request.parameters).next() {
        return Err(invalid(format!(
            "invalid parameter {}: snapshots take none",
            name.escape_debug()
        )));
    }
    let _both = (
        service.reserve("snapshot", id.as_str())?,
        service.reserve("volume", volume)?,
    );
    let store = service.store()?;
    let (of, snapshot) = store.create_snapshot(&id, volume).await?;
    let size = store.restore_size(&of, &snapshot).await?;
    Ok(snapshot_reply(id.as_str(), volume, &snapshot, size))
}

pub async fn delete_snapshot(service: &Service, request: ById) -> Result<Empty> {
    if let Some(id) = Id::parse(required("snapshot_id", &request.id)?) {
        let _snapshot = service.reserve("snapshot", id.as_str())?;
        service.store()?.delete_snapshot(&id).await?;
    }
    Ok(Empty {})
}

pub async fn list_snapshots(service: &Service, request: List) -> Result<SnapshotList> {
    let store = service.store()?;
    let wanted = request.volume_id.as_str();
    let load = |id: Id| async move {
        let found = store.find_snapshot(id.as_str()).await?;
        let found = found.filter(|(volume, _)| wanted.is_empty() || volume.as_str() == wanted);
        let Some((volume, snapshot)) = found else {
            return Ok(None);
        };
        let size = store.restore_size(&volume, &snapshot).await?;
        Ok(Some(snapshot_reply(
            id.as_str(),
            volume.as_str(),
            &snapshot,
            size,
        )))
    };
    let (entries, next_token) = match Id::parse(&request.snapshot_id) {
        Some(id) => (Vec::from_iter(load(id).await?), String::new()),
        None if request.snapshot_id.is_empty() => {
            store
                .page("snapshots", &request.token, page_len(&request)?, load)
                .await?
        }
        None => Default::default(),
    };
    Ok(SnapshotList {
        entries,
        next_token,
    })
}
