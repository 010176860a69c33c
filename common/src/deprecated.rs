//! Deprecated names from earlier releases. Each module re-exports its own at the released path.

#![allow(deprecated)]

pub(crate) mod limits {
    use crate::limits as current;
    use std::time::Duration;

    /// Alias of [`current::OPEN_FILE_TOKEN_LIFETIME`].
    #[deprecated(note = "renamed to `OPEN_FILE_TOKEN_LIFETIME`")]
    pub const OPENING_LIFE: Duration = current::OPEN_FILE_TOKEN_LIFETIME;

    /// Alias of [`current::OPEN_FILE_TOKENS_MAX`].
    #[deprecated(note = "renamed to `OPEN_FILE_TOKENS_MAX`")]
    pub const OPENINGS_MAX: usize = current::OPEN_FILE_TOKENS_MAX;

    /// Alias of [`current::INVALIDATION_TIMEOUT`].
    #[deprecated(note = "renamed to `INVALIDATION_TIMEOUT`")]
    pub const WATCH_PATIENCE: Duration = current::INVALIDATION_TIMEOUT;

    /// Alias of [`current::INVALIDATION_LEASE`].
    #[deprecated(note = "renamed to `INVALIDATION_LEASE`")]
    pub const WATCH_LEASE: Duration = current::INVALIDATION_LEASE;

    /// Alias of [`current::INVALIDATION_PING_INTERVAL`].
    #[deprecated(note = "renamed to `INVALIDATION_PING_INTERVAL`")]
    pub const WATCH_PING_EVERY: Duration = current::INVALIDATION_PING_INTERVAL;

    /// Alias of [`current::DELETE_GRACE`].
    #[deprecated(note = "renamed to `DELETE_GRACE`")]
    pub const DOOM_GRACE: Duration = current::DELETE_GRACE;

    /// Alias of [`current::GC_CHUNKS_MAX`].
    #[deprecated(note = "renamed to `GC_CHUNKS_MAX`")]
    pub const COLLECT_CHUNKS_MAX: usize = current::GC_CHUNKS_MAX;
}

pub(crate) mod token {
    use crate::token::OpenFileToken;

    /// Alias of [`OpenFileToken`].
    #[deprecated(note = "renamed to `OpenFileToken`")]
    pub type Opening = OpenFileToken;

    /// Alias of [`crate::token::open_file`].
    #[deprecated(note = "renamed to `open_file`")]
    pub mod opening {
        pub use super::Opening;
    }
}

pub(crate) mod admin {
    use crate::wire::meta::admin::RaftProgress;

    // A re-export, because variants cannot be imported through a type alias.
    #[doc(hidden)]
    pub use crate::wire::meta::admin::Liveness as Serves;

    /// Alias of [`RaftProgress`].
    #[deprecated(note = "renamed to `RaftProgress`")]
    pub type Standing = RaftProgress;
}

pub(crate) mod map {
    /// Alias of [`crate::map::backfill`].
    #[deprecated(note = "renamed to `backfill`")]
    pub mod fill {
        use crate::ids::{DiskId, PgId, PoolId};
        use crate::map::ClusterMap;
        use crate::map::backfill::may_backfill;
        pub use crate::map::backfill::{NOW, all_before, covers, merged};

        /// Alias of [`may_backfill`].
        #[deprecated(note = "renamed to `may_backfill`")]
        pub fn may_fill(map: &ClusterMap, pool: PoolId, pg: PgId, disk: DiskId) -> bool {
            may_backfill(map, pool, pg, disk)
        }
    }
}

/// Alias of [`crate::input_file`].
#[deprecated(note = "renamed to `input_file`")]
pub mod given_file {
    use crate::input_file::InputFile;
    pub use crate::input_file::{FILE_LEN_MAX, read};

    /// Alias of [`InputFile`].
    #[deprecated(note = "renamed to `InputFile`")]
    pub type GivenFile = InputFile;
}

impl crate::input_file::InputFile {
    /// Alias of [`Self::key_permission_error`].
    #[deprecated(note = "renamed to `key_permission_error`")]
    pub fn key_is_open(
        &self,
        shown: impl std::fmt::Display,
        path: &std::path::Path,
    ) -> Option<String> {
        self.key_permission_error(shown, path)
    }
}
