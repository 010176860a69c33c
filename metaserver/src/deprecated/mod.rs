//! Deprecated names of public items. Each submodule is re-exported by the module that it is named after.
#![allow(deprecated, missing_docs)]

pub(crate) mod moved;

pub(crate) mod controller {
    use crate::controller::{DiskLiveness, Health, PendingReclaim};
    use quarry_common::ids::DiskId;

    /// Deprecated name of `DiskLiveness`. Variants cannot be imported through a type alias.
    pub use crate::controller::DiskLiveness as Life;
    #[deprecated(note = "renamed to `PendingReclaim`")]
    pub type Leaving = PendingReclaim;

    impl Health {
        #[deprecated(note = "renamed to `liveness`")]
        pub fn life(&self, disk: DiskId) -> DiskLiveness {
            self.liveness(disk)
        }
    }
}

pub(crate) mod serve {
    use crate::serve::{self, Service};
    use std::sync::Arc;

    #[deprecated(note = "renamed to `Service`")]
    pub type Serving = Service;
    #[deprecated(note = "renamed to `BootstrapOptions`")]
    pub type Founding = serve::BootstrapOptions;
    /// Deprecated name of `LeaderStatus`. Variants cannot be imported through a type alias.
    pub use crate::serve::LeaderStatus as Lead;
    #[deprecated(note = "renamed to `Invalidations`")]
    pub type Watching = serve::Invalidations;

    #[deprecated(note = "renamed to `collect_garbage`")]
    pub async fn collect(service: Arc<Service>) {
        serve::collect_garbage(service).await;
    }

    #[deprecated(note = "renamed to `run_maintenance`")]
    pub async fn keep_house(service: Arc<Service>) {
        serve::run_maintenance(service).await;
    }

    #[deprecated(note = "renamed to `expire_dead_clients`")]
    pub async fn bury_clients(service: Arc<Service>) {
        serve::expire_dead_clients(service).await;
    }

    #[deprecated(note = "renamed to `reconcile_members`")]
    pub async fn keep_members(service: Arc<Service>) {
        serve::reconcile_members(service).await;
    }

    #[deprecated(note = "renamed to `run_schedules`")]
    pub async fn keep_schedules(service: Arc<Service>) {
        serve::run_schedules(service).await;
    }
}

pub(crate) mod session {
    use crate::session;

    #[deprecated(note = "renamed to `ClientLiveness`")]
    pub type Presence<C> = session::ClientLiveness<C>;
    #[deprecated(note = "renamed to `LockQueueId`")]
    pub type Line = session::LockQueueId;
    #[deprecated(note = "renamed to `LockQueues`")]
    pub type Waiting = session::LockQueues;
    #[deprecated(note = "renamed to `LockRequest`")]
    pub type Wish = session::LockRequest;
    #[deprecated(note = "renamed to `InvalidationsAcked`")]
    pub type Told = session::InvalidationsAcked;
    #[deprecated(note = "renamed to `InvalidationTable`")]
    pub type Watches = session::InvalidationTable;
    #[doc(hidden)]
    pub use crate::session::InvalidationStreamId as WatchId;
}
