//! Deprecated names from earlier releases. Each forwards to the current item and is re-exported at its released path.

#![allow(deprecated)]

use crate::format::contents::Span;
use crate::format::keys::{Keys, Secret};
use crate::repository::chunker::Chunker;
use crate::repository::reachability::Lost;

/// Deprecated name of [`crate::repository::gc`].
#[deprecated(note = "renamed to `gc`")]
pub mod collect {
    pub use crate::repository::gc::{Directory, prune};

    /// Deprecated name of [`crate::repository::gc::PruneReport`].
    #[deprecated(note = "renamed to `gc::PruneReport`")]
    pub type Collected = crate::repository::gc::PruneReport;

    /// Deprecated name of [`crate::repository::gc::PrunePolicy`].
    #[deprecated(note = "renamed to `gc::PrunePolicy`")]
    pub type Keep = crate::repository::gc::PrunePolicy;
}

/// Deprecated name of [`crate::repository::chunker`].
#[deprecated(note = "renamed to `chunker`")]
pub mod cutter {
    /// Deprecated name of [`crate::repository::chunker::Chunker`].
    #[deprecated(note = "renamed to `chunker::Chunker`")]
    pub type Cutter = crate::repository::chunker::Chunker;

    /// Deprecated name of [`crate::repository::chunker::GearTable`].
    #[deprecated(note = "renamed to `chunker::GearTable`")]
    pub type Table = crate::repository::chunker::GearTable;
}

/// Deprecated name of [`crate::repository::reachability`].
#[deprecated(note = "renamed to `reachability`")]
pub mod reach {
    pub use crate::repository::reachability::Lost;

    /// Deprecated name of [`crate::repository::reachability::Reachability`].
    #[deprecated(note = "renamed to `reachability::Reachability`")]
    pub type Reach = crate::repository::reachability::Reachability;
}

/// Deprecated name of [`crate::drill::DrillReport`].
#[deprecated(note = "renamed to `DrillReport`")]
pub type Drilled = crate::drill::DrillReport;

/// Deprecated name of [`crate::verify::VerifyReport`].
#[deprecated(note = "renamed to `VerifyReport`")]
pub type Verified = crate::verify::VerifyReport;

/// Deprecated name of [`crate::format::pack::PackBuilder`].
#[deprecated(note = "renamed to `PackBuilder`")]
pub type Filling = crate::format::pack::PackBuilder;

/// Deprecated name of [`crate::format::pack::FinishedPack`].
#[deprecated(note = "renamed to `FinishedPack`")]
pub type Full = crate::format::pack::FinishedPack;

/// Deprecated name of [`crate::repository::ListedBackup`].
#[deprecated(note = "renamed to `ListedBackup`")]
pub type Listed = crate::repository::ListedBackup;

/// Deprecated name of [`crate::repository::blobs::FileReader`].
#[deprecated(note = "renamed to `FileReader`")]
pub type Reading = crate::repository::blobs::FileReader;

/// Deprecated name of [`crate::repository::catalogue::BlobLocation`].
#[deprecated(note = "renamed to `BlobLocation`")]
pub type Place = crate::repository::catalogue::BlobLocation;

/// Deprecated name of [`crate::repository::run::GarbageList`].
#[deprecated(note = "renamed to `GarbageList`")]
pub type List = crate::repository::run::GarbageList;

/// Deprecated name of [`crate::repository::run::ActiveRun`].
#[deprecated(note = "renamed to `ActiveRun`")]
pub type Other = crate::repository::run::ActiveRun;

/// Deprecated name of [`crate::format::ids::is_id_prefix`].
#[deprecated(note = "renamed to `is_id_prefix`")]
pub fn is_beginning(text: &str) -> bool {
    crate::format::ids::is_id_prefix(text)
}

impl Keys {
    /// Deprecated name of [`Keys::is_encrypted`].
    #[deprecated(note = "renamed to `is_encrypted`")]
    pub fn are_there(&self) -> bool {
        self.is_encrypted()
    }

    /// Deprecated name of [`Keys::chunking_key`].
    #[deprecated(note = "renamed to `chunking_key`")]
    pub fn cutting(&self) -> Secret {
        self.chunking_key()
    }
}

impl Span {
    /// Deprecated name of [`Span::byte_len`].
    #[deprecated(note = "renamed to `byte_len`")]
    pub fn stands_for(&self) -> u64 {
        self.byte_len()
    }
}

impl Lost {
    /// Deprecated name of [`Lost::is_empty`].
    #[deprecated(note = "renamed to `is_empty`")]
    pub fn is_nothing(&self) -> bool {
        self.is_empty()
    }
}

impl Chunker {
    /// Deprecated name of [`Chunker::reset`].
    #[deprecated(note = "renamed to `reset`")]
    pub fn begin_anew(&mut self) {
        self.reset();
    }
}
