//! Collections that move to temporary files as they grow, so that a run takes bounded memory.

mod scratch;
pub(super) mod slot_log;
pub(crate) mod spill;
