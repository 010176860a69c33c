//! Free space, space usage and quotas.

mod quota;
pub mod space;
pub mod stored;
pub mod usage;
