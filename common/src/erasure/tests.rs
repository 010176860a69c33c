use super::*;
use crate::checksum::Crc;
use crate::error::{Code, Error, Result};
use bytes::Bytes;
use std::sync::Mutex;
use std::time::Duration;

const CELL: usize = CELL_LEN as usize;

fn content(len: usize) -> Bytes {
    let mut state = 1u64;
    let mut bytes = Vec::with_capacity(len + 8);
    while bytes.len() < len {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        bytes.extend_from_slice(&(state ^ (state >> 32)).to_le_bytes());
    }
    Bytes::from(bytes).slice(..len)
}

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    None,
    Fails(Code),
    Hangs,
    Suspect,
}

/// The fragments of a chunk in memory. It checks no CRCs, so only the reader can detect damage.
struct Disks {
    data: Bytes,
    encoded: Encoded,
    stored: Vec<Bytes>,
    faults: Vec<Fault>,
    fetched: Mutex<Vec<u8>>,
    slow: Mutex<Vec<u8>>,
    corrupt: Mutex<Vec<u8>>,
}

impl Disks {
    fn new(scheme: &str, len: usize) -> Disks {
        let (scheme, data): (Scheme, Bytes) = (scheme.parse().unwrap(), content(len));
        let encoded = encode(scheme, &[data.slice(..len / 3), data.slice(len / 3..)]).unwrap();
        let stored = encoded
            .fragments
            .iter()
            .map(|fragment| fragment.pieces.concat().into());
        Disks {
            data,
            stored: stored.collect(),
            encoded,
            faults: vec![Fault::None; scheme.fragments()],
            fetched: Mutex::default(),
            slow: Mutex::default(),
            corrupt: Mutex::default(),
        }
    }

    fn scheme(&self) -> Scheme {
        self.encoded.trailer.scheme()
    }

    fn committed(&self) -> (u32, Crc) {
        (self.data.len() as u32, Crc::of(&self.data))
    }

    fn flip(&mut self, index: usize, offset: usize) {
        let mut bytes = self.stored[index].to_vec();
        bytes[offset] ^= 1;
        self.stored[index] = bytes.into();
    }

    /// Loses the fragments whose bits are set, and no others.
    fn lose(&mut self, set: u32) {
        for (index, fault) in self.faults.iter_mut().enumerate() {
            *fault = match set & (1 << index) {
                0 => Fault::None,
                _ => Fault::Fails(Code::ChunkMissing),
            };
        }
    }

    /// Reads a range. If that succeeds, the bytes must be right.
    async fn check_read(&self, offset: usize, len: usize) -> Result<(), Code> {
        let pieces = read(self, &self.encoded.trailer, offset as u32, len as u32).await;
        let bytes = pieces.map_err(|error| error.code)?.concat();
        assert!(
            bytes == self.data[offset..offset + len],
            "{len} bytes at {offset}"
        );
        Ok(())
    }

    async fn check_read_all(&self) -> Result<(), Code> {
        self.check_read(0, self.data.len()).await
    }

    async fn verify(&self) -> Result<Vec<Crc>, Code> {
        let (len, crc) = self.committed();
        verify(self, self.scheme(), len, crc)
            .await
            .map_err(|error| error.code)
    }
}

fn take(log: &Mutex<Vec<u8>>) -> Vec<u8> {
    let mut indexes = std::mem::take(&mut *log.lock().unwrap());
    indexes.sort_unstable();
    indexes
}

impl FragmentSource for Disks {
    async fn fetch(&self, index: FragmentIndex, offset: u32, len: u32) -> Result<Fetched> {
        assert!(offset.is_multiple_of(CELL_LEN) && (1..=1 << 20).contains(&len));
        self.fetched.lock().unwrap().push(index.0);
        match self.faults[index.position()] {
            Fault::Fails(code) => return Err(Error::new(code, "injected")),
            Fault::Hangs => std::future::pending().await,
            Fault::None | Fault::Suspect => {}
        }
        let stored = &self.stored[index.position()];
        Ok(Fetched {
            fragment_len: stored.len() as u32,
            pieces: vec![stored.slice(offset as usize..(offset + len) as usize)],
        })
    }

    fn is_suspect(&self, index: FragmentIndex) -> bool {
        self.faults[index.position()] == Fault::Suspect
    }

    fn hedge_after(&self) -> Option<Duration> {
        Some(Duration::from_millis(1))
    }

    fn handle_slow(&self, index: FragmentIndex) {
        self.slow.lock().unwrap().push(index.0);
    }

    fn handle_corrupt(&self, index: FragmentIndex) {
        self.corrupt.lock().unwrap().push(index.0);
    }
}

/// Fragments are a stored format. If this fails after an update of the library, old data can no longer be decoded.
#[test]
fn the_bytes_of_fragments_never_change() {
    let pinned = [
        ("2+2", 0xb4a3_ef49),
        ("3+2", 0x3590_f7a3),
        ("4+2", 0x28ea_8db7),
        ("3+3", 0xd726_2cb4),
        ("6+3", 0x3970_e86b),
        ("10+4", 0xf2d6_98d7),
        ("10+6", 0x2d58_ed8c),
    ];
    let found = pinned.map(|(scheme, _)| {
        let disks = Disks::new(scheme, 11 * CELL + 5);
        (scheme, Crc::of(&disks.stored.concat()))
    });
    assert_eq!(found, pinned.map(|(scheme, crc)| (scheme, Crc(crc))));
}

#[test]
fn a_trailer_has_golden_bytes_and_detects_any_damage() {
    let encoded = encode(
        Scheme::new(6, 3).unwrap(),
        &[Bytes::from_static(b"123456789")],
    )
    .unwrap();
    let golden = [
        1, 6, 3, 0, 9, 0, 0, 0, 0x26, 0x39, 0xf4, 0xcb, 0x26, 0x39, 0xf4, 0xcb,
    ];
    assert_eq!(encoded.trailer.encode(), golden[..]);
    assert_eq!(Trailer::decode(&golden), Ok(encoded.trailer.clone()));
    for at in 0..golden.len() {
        let mut damaged = golden;
        damaged[at] ^= 1;
        assert_ne!(Trailer::decode(&damaged), Ok(encoded.trailer.clone()));
        assert!(Trailer::decode(&golden[..at]).is_err());
    }
}

#[tokio::test]
async fn any_m_lost_fragments_are_decoded_and_one_more_is_an_error() {
    for scheme in ["2+2", "3+2", "6+3"] {
        let mut disks = Disks::new(scheme, 7 * CELL + 100);
        let scheme = disks.scheme();
        for lost in 0..1u32 << scheme.fragments() {
            disks.lose(lost);
            let expected = if lost.count_ones() as usize <= scheme.parity() {
                Ok(())
            } else {
                Err(Code::ChunkMissing)
            };
            assert_eq!(disks.check_read_all().await, expected, "{scheme} {lost:b}");
        }
    }
}

#[tokio::test]
async fn every_scheme_survives_the_loss_of_m_data_fragments() {
    let schemes =
        (0..=16).flat_map(|data| (0..=16).filter_map(move |parity| Scheme::new(data, parity).ok()));
    for scheme in schemes {
        let mut disks = Disks::new(&scheme.to_string(), scheme.stripe_len() as usize);
        disks.lose((1 << scheme.parity()) - 1);
        assert_eq!(disks.check_read_all().await, Ok(()), "{scheme}");
    }
}

#[tokio::test]
async fn any_range_is_read_with_and_without_losses() {
    let mut disks = Disks::new("3+2", 50 * CELL + 7);
    let ends = [
        0,
        1,
        CELL,
        2 * CELL + 9,
        3 * CELL,
        4 * CELL - 1,
        49 * CELL,
        50 * CELL + 7,
    ];
    for lost in [0, 0b1, 0b110] {
        disks.lose(lost);
        for (at, &start) in ends.iter().enumerate() {
            for &end in &ends[at..] {
                assert_eq!(disks.check_read(start, end - start).await, Ok(()));
            }
        }
    }
    assert_eq!(disks.check_read(50 * CELL, 8).await, Err(Code::Invalid));
}

#[tokio::test]
async fn a_read_fetches_no_more_fragments_than_it_needs() {
    let mut disks = Disks::new("6+3", 12 * CELL);
    disks.check_read(8 * CELL + 5, 100).await.unwrap();
    assert_eq!(take(&disks.fetched), [2]);
    disks.check_read_all().await.unwrap();
    assert_eq!(take(&disks.fetched), [0, 1, 2, 3, 4, 5]);
    disks.faults[2] = Fault::Suspect;
    disks.check_read_all().await.unwrap();
    assert_eq!(take(&disks.fetched), [0, 1, 3, 4, 5, 6]);
    disks.faults[6..].fill(Fault::Fails(Code::Unreachable));
    assert_eq!(
        disks.check_read_all().await,
        Ok(()),
        "a suspect is the last resort"
    );
}

#[tokio::test]
async fn corrupt_fragments_are_decoded_around_and_never_returned() {
    let mut disks = Disks::new("6+3", 12 * CELL);
    for index in [1, 6, 7] {
        disks.flip(index, CELL + index);
    }
    assert_eq!(disks.check_read_all().await, Ok(()));
    assert_eq!(take(&disks.corrupt), [1, 6, 7]);
    disks.flip(8, CELL);
    assert_eq!(disks.check_read_all().await, Err(Code::ChunkMissing));
}

#[tokio::test]
async fn swapped_fragments_are_detected() {
    let mut disks = Disks::new("2+2", 4 * CELL);
    disks.stored.swap(0, 2);
    assert_eq!(disks.check_read_all().await, Ok(()));
    assert_eq!(take(&disks.corrupt), [0, 2]);
}

#[tokio::test]
async fn hanging_fragments_are_hedged() {
    let mut disks = Disks::new("6+3", 12 * CELL);
    disks.faults[1] = Fault::Hangs;
    disks.faults[6] = Fault::Hangs;
    assert_eq!(disks.check_read(CELL, 8 * CELL).await, Ok(()));
    assert_eq!(take(&disks.slow), [1, 6]);
    let trailer = read_trailer(&disks, disks.scheme(), None, FragmentIndex(1)).await;
    assert_eq!(trailer.as_ref(), Ok(&disks.encoded.trailer));
    assert_eq!(take(&disks.slow), [1]);
}

#[tokio::test]
async fn an_unreachable_fragment_does_not_count_as_lost() {
    let mut disks = Disks::new("2+2", 4 * CELL);
    disks.lose(0b11);
    for code in [Code::Unreachable, Code::BadCapability] {
        disks.faults[3] = Fault::Fails(code);
        assert_eq!(disks.check_read_all().await, Err(code));
    }
}

#[tokio::test]
async fn a_trailer_must_match_the_committed_chunk() {
    let mut disks = Disks::new("2+2", 4 * CELL);
    disks.flip(0, 2 * CELL + 13);
    let (scheme, (len, crc), first) = (disks.scheme(), disks.committed(), FragmentIndex(0));
    let trailer = read_trailer(&disks, scheme, Some((len, crc)), first).await;
    assert_eq!(trailer.as_ref(), Ok(&disks.encoded.trailer));
    assert_eq!(take(&disks.corrupt), [0]);
    let other = read_trailer(&disks, scheme, Some((len, Crc(!crc.0))), first).await;
    assert_eq!(other.unwrap_err().code, Code::ChunkMissing);
}

#[tokio::test]
async fn every_fragment_is_rebuilt_from_the_others() {
    let mut disks = Disks::new("3+2", 52 * CELL + 7);
    for index in disks.scheme().indexes() {
        disks.lose(1 << ((index.0 + 2) % 5));
        let (trailer, stored) = (&disks.encoded.trailer, &disks.stored[index.position()]);
        let (mut pieces, cells_end) = (Vec::new(), 18 * CELL_LEN);
        for (start, end) in [
            (0, CELL_LEN),
            (CELL_LEN, cells_end),
            (cells_end, stored.len() as u32),
        ] {
            pieces.extend(
                rebuild(&disks, trailer, index, start, end - start)
                    .await
                    .unwrap(),
            );
        }
        assert!(pieces.concat() == *stored, "fragment {index}");
        assert!(!take(&disks.fetched).contains(&index.0));
    }
}

#[tokio::test]
async fn verification_finds_a_flipped_bit_in_any_fragment() {
    let mut disks = Disks::new("6+3", 7 * CELL + 100);
    let crcs: Vec<Crc> = disks.stored.iter().map(|bytes| Crc::of(bytes)).collect();
    assert!(
        disks
            .encoded
            .fragments
            .iter()
            .map(|fragment| &fragment.crc)
            .eq(&crcs)
    );
    assert_eq!(disks.verify().await, Ok(crcs));
    for index in 0..9 {
        // A cell in use, the padding of the last stripe, and the trailer.
        for offset in [5, 2 * CELL - 1, 2 * CELL + 14] {
            disks.flip(index, offset);
            assert_eq!(
                disks.verify().await,
                Err(Code::ChecksumMismatch),
                "{index} {offset}"
            );
            disks.flip(index, offset);
        }
    }
    disks.lose(1 << 8);
    assert_eq!(disks.verify().await, Err(Code::ChunkMissing));
}
