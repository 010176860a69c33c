//! Validates the parameters, the mount options and the size that a claim asks for.

use crate::error::{Failure, Result, invalid};
use crate::proto::{CapacityRange, Map, MountAccess, VolumeCapability};
use quarry_common::duration::parse_seconds;
use quarry_common::typed::clean;
use quarry_mount::MountSettings;
use serde::{Deserialize, Serialize};
use tonic::Code;

/// The others would reach outside the volume, or need an admin.
const MOUNT_OPTIONS: [&str; 14] = [
    "ro",
    "rw",
    "sync",
    "async",
    "noatime",
    "nodiratime",
    "relatime",
    "nodev",
    "noexec",
    "nosuid",
    "strict",
    "ttl",
    "timeout",
    "cache",
];

/// The parameters of a storage class.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Parameters {
    pub files: Option<u64>,
    pub mode: Option<u16>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    /// In seconds.
    pub undelete: Option<u32>,
}

/// The parameters that Kubernetes has not added itself.
pub fn own(all: &Map) -> impl Iterator<Item = (&String, &String)> {
    all.iter()
        .filter(|(name, _)| !name.starts_with("csi.storage.k8s.io/"))
}

impl Parameters {
    pub fn parse(all: &Map) -> Result<Parameters> {
        let mut parsed = Parameters::default();
        for (name, value) in own(all) {
            let text = clean(value);
            let bad = |expected: &str| {
                invalid(format!(
                    "invalid parameter {}: '{}': expected {expected}",
                    name.escape_debug(),
                    value.escape_debug()
                ))
            };
            let id = || {
                text.parse()
                    .ok()
                    .filter(|id| *id != u32::MAX)
                    .ok_or_else(|| bad("a numeric id"))
            };
            match name.as_str() {
                "uid" => parsed.uid = Some(id()?),
                "gid" => parsed.gid = Some(id()?),
                "files" => {
                    parsed.files = Some(
                        text.parse()
                            .ok()
                            .filter(|files| *files > 0)
                            .ok_or_else(|| bad("a number above zero"))?,
                    )
                }
                "mode" => {
                    let mode = u16::from_str_radix(&text, 8)
                        .ok()
                        .filter(|mode| *mode <= 0o7777);
                    parsed.mode = Some(mode.ok_or_else(|| bad("an octal mode, such as 0770"))?);
                }
                "undelete" if text == "off" => parsed.undelete = Some(0),
                "undelete" => {
                    let seconds = parse_seconds(&text)
                        .ok()
                        .and_then(|time| time.as_secs().try_into().ok());
                    parsed.undelete =
                        Some(seconds.ok_or_else(|| bad("a duration such as 7d, or off"))?);
                }
                _ => {
                    return Err(bad(
                        "one of the parameters files, mode, uid, gid and undelete",
                    ));
                }
            }
        }
        Ok(parsed)
    }
}

/// Checks that a volume can be used in this way. Returns its mount options, one in each flag.
pub fn mount_access(capability: Option<&VolumeCapability>) -> Result<MountAccess> {
    let capability = capability.ok_or_else(|| invalid("volume_capability is required"))?;
    let mut mount = capability
        .mount
        .clone()
        .ok_or_else(|| invalid("volumeMode Block is not supported: use Filesystem"))?;
    let options = mount
        .flags
        .iter()
        .flat_map(|list| list.split(','))
        .map(str::trim);
    mount.flags = options
        .filter(|option| !option.is_empty())
        .map(str::to_owned)
        .collect();
    for option in &mount.flags {
        if !MOUNT_OPTIONS.contains(&option.split('=').next().unwrap_or_default()) {
            return Err(invalid(format!(
                "mount option '{}' is not allowed: expected {}",
                option.escape_debug(),
                MOUNT_OPTIONS.join(", ")
            )));
        }
        MountSettings::default().add(option).map_err(invalid)?;
    }
    Ok(mount)
}

/// The acceptable sizes of a volume, in bytes.
#[derive(Clone, Copy)]
pub struct Size {
    required: u64,
    limit: Option<u64>,
}

impl Size {
    pub fn parse(range: &CapacityRange) -> Result<Size> {
        match (u64::try_from(range.required), u64::try_from(range.limit)) {
            (Ok(required), Ok(0)) => Ok(Size {
                required,
                limit: None,
            }),
            (Ok(required), Ok(limit)) if required <= limit => Ok(Size {
                required,
                limit: Some(limit),
            }),
            _ => Err(Failure(
                Code::OutOfRange,
                format!(
                    "invalid capacity_range of {} to {} bytes",
                    range.required, range.limit
                ),
            )),
        }
    }

    /// The quota of a new volume.
    pub fn quota(self) -> Option<u64> {
        Some(self.required)
            .filter(|required| *required > 0)
            .or(self.limit)
    }

    /// The quota of a copy, which is at least the capacity of its source if the range allows that.
    pub fn quota_for_copy(self, source: u64) -> Option<u64> {
        let source = source.min(self.limit.unwrap_or(u64::MAX));
        self.quota().map(|quota| quota.max(source))
    }

    pub fn accepts(self, quota: Option<u64>) -> bool {
        (self.required..=self.limit.unwrap_or(u64::MAX)).contains(&quota.unwrap_or(u64::MAX))
    }
}
