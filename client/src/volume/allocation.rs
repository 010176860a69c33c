//! Describes a range of a volume as data and holes. This module performs no IO.

use std::ops::Range;

/// A part of a volume that is all data or all hole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeExtent {
    /// The length in bytes.
    pub len: u64,
    /// Whether the part is stored. Otherwise it is a hole, and reads as zeros.
    pub is_data: bool,
}

/// Returns the first `limit` extents of `within`, and at least one. The ranges in `data` may overlap.
pub(super) fn describe(
    mut data: Vec<Range<u64>>,
    within: Range<u64>,
    limit: usize,
) -> Vec<VolumeExtent> {
    data.sort_unstable_by_key(|range| range.start);
    let mut extents = Vec::<VolumeExtent>::new();
    let mut at = within.start;
    let mut extend_to = |end: u64, is_data: bool| {
        let len = end.min(within.end).saturating_sub(at);
        at += len;
        match extents.last_mut() {
            _ if len == 0 => {}
            Some(last) if last.is_data == is_data => last.len += len,
            _ => extents.push(VolumeExtent { len, is_data }),
        }
    };
    for range in data {
        extend_to(range.start, false);
        extend_to(range.end, true);
    }
    extend_to(within.end, false);
    extents.truncate(limit.max(1));
    extents
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn extents_alternate_and_describe_every_byte(
            data in proptest::collection::vec((0u64..100, 1u64..20), 0..12),
            start in 0u64..60,
            len in 1u64..60,
        ) {
            let data: Vec<Range<u64>> = data.into_iter().map(|(at, len)| at..at + len).collect();
            let within = start..start + len;
            let extents = describe(data.clone(), within.clone(), usize::MAX);
            let bytes = |extent: &VolumeExtent| vec![extent.is_data; extent.len as usize];
            let found: Vec<bool> = extents.iter().flat_map(bytes).collect();
            let is_data = |at: u64| data.iter().any(|range| range.contains(&at));
            let expected: Vec<bool> = within.clone().map(is_data).collect();
            prop_assert_eq!(found, expected);
            prop_assert!(extents.windows(2).all(|pair| pair[0].is_data != pair[1].is_data));
            prop_assert_eq!(describe(data.clone(), within, 1), vec![extents[0]]);
        }
    }
}
