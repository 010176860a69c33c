//! Connections and messages, on good and bad networks.

pub(super) mod decoders;
pub(super) mod hostile_streams;
pub(super) mod networks;
pub(super) mod same_host;
pub(super) mod tcp_reads;
pub(super) mod waiting;
