//! Safe mode, in which all HDFS gateways refuse changes. It does not affect mounts and Quarry's own clients.
//!
//! The mode is an extended attribute of `/`, so it needs no state in the gateways.

use crate::call::Call;
use crate::error::{Class, Result};
use crate::proto::*;
use quarry_client::Client;
use quarry_common::Code;
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use quarry_common::wire::meta::XattrMode;
use quarry_common::wire::meta::roles::Claim;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::Instant;

/// Safe mode is on while `/` has this attribute.
pub(super) const SAFE_MODE_XATTR: &[u8] = b"user.quarry.hdfs-safe-mode";

/// How long a gateway trusts that safe mode is off. Entering it takes as long.
const CACHED_FOR: Duration = Duration::from_secs(1);

/// Caches that safe mode is off, so that changes need no extra round trip.
#[derive(Default)]
pub(crate) struct SafeMode {
    off_until: Mutex<Option<Instant>>,
}

impl SafeMode {
    fn off_until(&self) -> MutexGuard<'_, Option<Instant>> {
        lock(&self.off_until)
    }
}

pub(super) async fn is_on(client: &Client) -> Result<bool> {
    // Unlike reading a value, listing names needs no permission.
    let names = client.list_xattr_inode(InodeId::ROOT).await?;
    Ok(names.iter().any(|name| name == SAFE_MODE_XATTR))
}

/// Refuses a change in safe mode.
pub(super) async fn ensure_off(call: &Call) -> Result<()> {
    let cache = &call.gateway.safe_mode;
    let now = Instant::now();
    if cache.off_until().is_some_and(|until| now < until) {
        return Ok(());
    }
    if is_on(&call.client).await? {
        let text = "Name node is in safe mode: the owner of / can end it with \
                    'hdfs dfsadmin -safemode leave'";
        return Err(Class::SafeMode.error(text));
    }
    *cache.off_until() = Some(now + CACHED_FOR);
    Ok(())
}

async fn switch(call: &Call, on: bool) -> Result<bool> {
    let client = &call.client;
    let root = InodeId::ROOT;
    let is_superuser = call.caller.superuser || call.caller.has_claim(Claim::SuperuserOf(root));
    if !is_superuser && client.stat_inode(root).await?.uid != call.caller.uid {
        let text =
            "Permission denied: only the owner or superuser of / can enter or leave safe mode";
        return Err(Class::AccessControl.error(text));
    }
    if on {
        client
            .set_xattr_inode(root, SAFE_MODE_XATTR, b"", XattrMode::Set)
            .await?;
        tokio::time::sleep(CACHED_FOR).await;
    } else if let Err(error) = client.remove_xattr_inode(root, SAFE_MODE_XATTR).await
        && error.code != Code::NoAttribute
    {
        return Err(error.into());
    }
    Ok(on)
}

pub(super) async fn set_safe_mode(
    call: &Call,
    request: SetSafeModeRequest,
) -> Result<SetSafeModeResponse> {
    let result = match SafeModeAction::from_number(request.action) {
        Some(SafeModeAction::SafemodeGet) => is_on(&call.client).await?,
        Some(action) => switch(call, action == SafeModeAction::SafemodeEnter).await?,
        None => {
            let text = format!("unknown safe mode action {}", request.action);
            return Err(Class::IllegalArgument.error(text));
        }
    };
    Ok(SetSafeModeResponse { result })
}
