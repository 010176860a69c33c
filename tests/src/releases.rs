//! The releases from which an upgrade must work.

use anyhow::{Context, Result, ensure};
use std::path::PathBuf;

/// A released version.
#[derive(Clone, Copy, Debug)]
pub struct Release {
    /// The release's number, as in `fixtures/releases.txt`.
    pub version: &'static str,
    /// The feature level of the clusters that it creates.
    pub level: u64,
}

impl Release {
    /// Release 0.1.0.
    pub const V0_1: Release = Release {
        version: "0.1.0",
        level: 1,
    };
    /// Release 0.2.0.
    pub const V0_2: Release = Release {
        version: "0.2.0",
        level: 2,
    };
    /// Release 0.3.0.
    pub const V0_3: Release = Release {
        version: "0.3.0",
        level: 3,
    };
    /// Release 0.4.0.
    pub const V0_4: Release = Release {
        version: "0.4.0",
        level: 4,
    };
    /// Release 0.5.0.
    pub const V0_5: Release = Release {
        version: "0.5.0",
        level: 5,
    };

    /// The release's binary, which `scripts/setup/release.sh` builds.
    pub fn binary(self) -> Result<PathBuf> {
        let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
        let home = || std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".cache"));
        let cache = cache.or_else(home).context("HOME is not set")?;
        let binary = cache.join(format!("quarry/releases/{}/quarry", self.version));
        ensure!(
            binary.exists(),
            "{} is missing: run 'scripts/setup/release.sh {}' first",
            binary.display(),
            self.version
        );
        Ok(binary)
    }
}

/// Defines one test per release for each named function, which takes a [`Release`].
#[macro_export]
macro_rules! for_each_release {
    ($($name:ident),* $(,)?) => {
        $crate::for_each_release!(@ from_0_1 V0_1 $($name)*);
        $crate::for_each_release!(@ from_0_2 V0_2 $($name)*);
        $crate::for_each_release!(@ from_0_3 V0_3 $($name)*);
        $crate::for_each_release!(@ from_0_4 V0_4 $($name)*);
        $crate::for_each_release!(@ from_0_5 V0_5 $($name)*);
    };
    (@ $module:ident $release:ident $($name:ident)*) => {
        mod $module {$(
            #[test]
            fn $name() -> anyhow::Result<()> {
                super::$name($crate::releases::Release::$release)
            }
        )*}
    };
}
