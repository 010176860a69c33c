use super::*;
use quarry_common::ids::ChunkId;
use quarry_common::map::hash_of;

/// Records of which some fit the layouts, with integers of every length, and others are cut off or not in shortest form.
fn sample(family: Family, count: u64) -> Block {
    let mut block = Block::new(family);
    for id in 0..count {
        let random = |salt: u64| hash_of(ChunkId(id + (salt << 32)));
        let key = [
            &[0, 1][..],
            &random(0).reverse_bits().to_be_bytes(),
            &id.to_be_bytes(),
        ]
        .concat();
        let mut value = Vec::new();
        for field in 0..36 {
            let shift = if matches!(field, 1 | 12..=16) { 63 } else { random(field) % 64 };
            value.extend(codec::encode(&(random(field + 100) >> shift)));
        }
        let cut = |bytes: &[u8]| random(99) as usize % bytes.len();
        match id % 8 {
            4 => block.push(&key[cut(&key)..], &value),
            5 => block.push(&key, &value[..cut(&value)]),
            6 => block.push(&key, &[&[251, 7, 0], &value[..]].concat()),
            7 => block.push(&key.repeat(2)[1..], &value[cut(&value)..]),
            _ => block.push(&key, &value),
        }
    }
    block
}

#[test]
fn any_records_come_back_unchanged() {
    for family in Family::ALL {
        for count in [0, 1, 300] {
            let block = sample(*family, count);
            assert!(
                Block::unpack(&block.pack().unwrap()).unwrap() == block,
                "{family:?}"
            );
        }
    }
}

#[test]
fn damage_never_gives_other_bytes() {
    let block = sample(Family::Inodes, 8);
    let good = block.pack().unwrap();
    for at in 0..good.len() {
        let mut flipped = good.clone();
        flipped[at] ^= 1 << (at % 8);
        assert!(!Block::unpack(&flipped).is_ok_and(|found| found.bytes != block.bytes));
        assert!(Block::unpack(&good[..at]).is_err());
    }
}

/// The digest leaves out zstd, whose output may differ between its releases.
#[test]
fn the_columns_never_change() {
    let mut all = Vec::new();
    for family in Family::ALL {
        let bytes = sample(*family, 64).pack().unwrap();
        type Stored = (u8, u8, u32, u64, Vec<u8>, Vec<(u32, Vec<u8>)>);
        let mut stored: Stored = codec::decode(WHAT, &bytes).unwrap();
        for (len, frame) in stored.5.iter_mut().filter(|(len, _)| *len > 0) {
            *frame = zstd::bulk::decompress(frame, *len as usize).unwrap();
        }
        all.extend(codec::encode(&stored));
    }
    assert_eq!(xxh3_64(&all), 17_201_881_693_759_444_969);
}
