//! Program versions and feature levels.
//!
//! The *feature level* is stored in the cluster's state. It selects the commands, formats and rules in use, so that
//! servers of two releases can run side by side until the operator raises it.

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
    /// Adds groups, revocation, join tokens, renewal of user certificates and key rotation.
    pub const V2: FeatureLevel = FeatureLevel(2);
    /// The highest level that this build supports.
    pub const LATEST: FeatureLevel = FeatureLevel::V2;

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

/// What a program tells its peers about itself when it connects.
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
    /// This program.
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
