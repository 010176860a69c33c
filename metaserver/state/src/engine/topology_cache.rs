//! Keeps the decoded topology between log entries.
//!
//! Every entry that commits a chunk needs the topology, and with a target for each placement group its record has tens of
//! thousands of lists. Comparing its bytes is much cheaper than decoding them, and cannot give another result.

use crate::format::data_records::TopologyRecord;
use crate::format::records::Record;
use bytes::Bytes;
use quarry_common::Result;
use quarry_common::map::Topology;
use quarry_common::sync::lock;
use std::sync::{Arc, Mutex};

/// The topology record that was decoded last.
#[derive(Debug, Default)]
pub(crate) struct TopologyCache(Mutex<Option<(Bytes, Arc<Topology>)>>);

impl TopologyCache {
    /// Decodes a topology record, unless it equals the previous one.
    pub(crate) fn decode(&self, record: Bytes) -> Result<Arc<Topology>> {
        let mut last = lock(&self.0);
        if let Some((_, topology)) = last.as_ref().filter(|(bytes, _)| *bytes == record) {
            return Ok(Arc::clone(topology));
        }
        let topology = Arc::new(TopologyRecord::from_bytes(&record)?.0);
        *last = Some((record, Arc::clone(&topology)));
        Ok(topology)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::Epoch;

    #[test]
    fn a_record_is_decoded_again_only_if_it_differs() {
        let cache = TopologyCache::default();
        let decode = |epoch| {
            let topology = Topology {
                changed_at: Epoch(epoch),
                ..Topology::default()
            };
            let record = TopologyRecord(topology).to_bytes();
            cache.decode(record.into()).unwrap()
        };
        assert!(Arc::ptr_eq(&decode(1), &decode(1)));
        assert_eq!(decode(2).changed_at, Epoch(2));
        assert_eq!(decode(1).changed_at, Epoch(1));
    }
}
