//! Program versions and feature levels.
//!
//! The *feature level* is stored in the cluster's state. It selects the commands, formats and rules in use, so that
//! servers of two releases can run side by side until the operator raises it.
//!
//! Levels 1 to 5 are released, and therefore frozen: replicas of different releases must reach the same state from the
//! same log. Any new command, format or state machine rule needs level 6.

use crate::error::{Code, Error, Result};
use serde::{Deserialize, Serialize};
use std::fmt;

/// A set of commands, formats and state machine rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FeatureLevel(pub u32);

impl FeatureLevel {
    /// The level of release 0.1.0.
    pub const V1: FeatureLevel = FeatureLevel(1);
    /// The level of release 0.2.0.
    pub const V2: FeatureLevel = FeatureLevel(2);
    /// The level of release 0.3.0.
    pub const V3: FeatureLevel = FeatureLevel(3);
    /// The level of release 0.4.0.
    pub const V4: FeatureLevel = FeatureLevel(4);
    /// The level of release 0.5.0.
    pub const V5: FeatureLevel = FeatureLevel(5);
    /// The level of release 0.6.0.
    pub const V6: FeatureLevel = FeatureLevel(6);
    /// The highest level that this build supports.
    pub const LATEST: FeatureLevel = FeatureLevel::V6;

    /// Checks that a cluster at this level offers `feature`, which `needed` introduced.
    ///
    /// # Errors
    /// `NotSupported`, with the command that raises the level.
    pub fn require(self, needed: FeatureLevel, feature: &str) -> Result<()> {
        if self >= needed {
            return Ok(());
        }
        let text = format!(
            "{feature} needs feature level {needed}, but the cluster is at level {self}: upgrade \
             all servers, then run 'quarry upgrade finalize'"
        );
        Err(Error::new(Code::NotSupported, text))
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Defines [`Feature`] from one table, so that no feature can be missing from the list that operators see.
macro_rules! features {
    ($($name:ident: $level:ident, $description:literal;)*) => {
        /// Something that a feature level enables.
        #[doc(hidden)]
        #[non_exhaustive]
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Feature {
            $($name,)*
        }

        impl Feature {
            /// All features, in the order in which `quarry upgrade` lists them.
            pub(crate) const ALL: &[Feature] = &[$(Feature::$name,)*];

            /// The level that introduced the feature.
            pub fn level(self) -> FeatureLevel {
                match self {
                    $(Feature::$name => FeatureLevel::$level,)*
                }
            }

            /// The feature in words for operators.
            pub(crate) fn description(self) -> &'static str {
                match self {
                    $(Feature::$name => $description,)*
                }
            }
        }
    };
}

features! {
    Groups: V2, "groups and gateway identities";
    Revocation: V2, "revocation of users and servers";
    JoinTokens: V2, "join tokens";
    CertificateRenewal: V2, "automatic renewal of user certificates";
    KeyRotation: V2, "rotation of capability and receipt keys";
    Transactions: V2, "transactions, counters and locks";
    Purging: V2, "purging deleted files";
    ScheduleRules: V2, "time zones and last=N in schedules";
    Gateways: V2, "the HDFS and S3 gateways";
    Scrubbing: V2, "scrubbing";
    Rebalancing: V2, "draining, balancing and splitting";
    Checkpoints: V2, "checkpoints of the metadata";
    Writeback: V2, "writeback mounts";
    ErasureCodingAndQuotas: V2, "erasure coding and quotas";
    UnencryptedReads: V2, "unencrypted reads on trusted networks";
    Shards: V2, "metadata shards";
    PoolChanges: V3, "changing and removing pools";
    DeviceClasses: V3, "device classes, and racks or zones as failure domains";
    KeepingAccess: V3, "keeping the owner and ACL of an overwritten file";
    MetadataArchive: V3, "the metadata archive";
    ExactQuotas: V3, "exact quotas across shards and with hard links";
    CancellingShards: V3, "cancelling a pending shard";
    ProtectedCheckpoints: V3, "checkpoints that are encrypted and survive conversion and merging";
    Roles: V3, "subtree superusers, proxy users and imported accounts";
    RenewableTokens: V3, "delegation tokens that can be renewed and cancelled";
    AuditEvents: V3, "refusals and administrative changes in the audit log";
    S3Access: V3, "private buckets, limited access keys and bucket settings";
    Mirrors: V3, "mirrors in a second cluster";
    RequiredEncryption: V3, "requiring encrypted disks";
    AuthorityReplacement: V3, "replacing the certificate authority";
    SchedulePatterns: V4, "excluding files from scheduled backups";
    ProtectedHardlinks: V4, "protected hard links, and recording who moves a file into a bucket";
    CompressedCheckpoints: V4, "compressed checkpoints";
    Failback: V4, "copying revocations to a standby, and keeping settings and accounts through a failback";
    RejectedCommands: V5, "rejecting a command that breaks an invariant of the metadata";
    GuardedBackups: V5, "changing schedules, reserving scheduled backups for admins, and noticing replaced directories";
    MachineLabels: V5, "telling machines apart by their identity instead of their host name";
    Machines: V5, "identities for client machines";
    PrivateHomes: V5, "private home directories";
    Watching: V5, "watching directories for changes";
    Adoption: V5, "write-back in existing directories, below quotas and on client machines";
    UndeleteOrder: V6, "keeping the last deleted version of a name as long as its earlier ones";
    CursorPaths: V6, "noticing that the path of a cursor leads to another directory";
    MachineSuperuser: V6, "devices, purges and long snapshot locks for the root of a machine with --root";
}

/// The version information that a program sends when it connects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Build {
    /// The release, such as `0.2.0`.
    pub version: String,
    /// The lowest feature level that it can run at.
    pub oldest_level: FeatureLevel,
    /// The highest feature level that it can run at.
    pub newest_level: FeatureLevel,
}

impl Build {
    /// The build of the running program.
    pub fn current() -> Build {
        Build {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            oldest_level: FeatureLevel::V1,
            newest_level: FeatureLevel::LATEST,
        }
    }

    /// The first release, which does not announce its version.
    pub fn first_release() -> Build {
        Build {
            version: "0.1.0".to_owned(),
            oldest_level: FeatureLevel::V1,
            newest_level: FeatureLevel::V1,
        }
    }

    /// Checks that `server`, which runs this build, can be part of a cluster at `level`.
    ///
    /// # Errors
    /// `Configuration` if it is too old or too new.
    pub fn check_level(&self, server: impl fmt::Display, level: FeatureLevel) -> Result<()> {
        let version = &self.version;
        let text = if self.newest_level < level {
            format!(
                "{server} is too old: quarry {version} supports feature levels up to {}, but the \
                 cluster is at level {level}; install the release that the other servers run",
                self.newest_level
            )
        } else if self.oldest_level > level {
            format!(
                "{server} is too new: quarry {version} needs feature level {} or higher, but the \
                 cluster is at level {level}; run the previous release on it until 'quarry upgrade \
                 finalize' has succeeded",
                self.oldest_level
            )
        } else {
            return Ok(());
        };
        Err(Error::new(Code::Configuration, text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_feature_is_refused_below_its_level() {
        let (v1, v2) = (FeatureLevel::V1, FeatureLevel::V2);
        assert_eq!(v2.require(v2, "revocation"), Ok(()));
        let error = v1.require(v2, "revocation").unwrap_err();
        assert_eq!(error.code, Code::NotSupported);
        assert!(error.text.contains("quarry upgrade finalize"), "{error}");
    }

    #[test]
    fn a_server_must_support_the_level_of_its_cluster() {
        let build = Build {
            version: "9.0.0".to_owned(),
            oldest_level: FeatureLevel(3),
            newest_level: FeatureLevel(4),
        };
        let check = |level| build.check_level("dataserver 1", FeatureLevel(level));
        assert!(check(2).unwrap_err().text.contains("too new"));
        assert_eq!((check(3), check(4)), (Ok(()), Ok(())));
        assert!(check(5).unwrap_err().text.contains("too old"));
    }
}
