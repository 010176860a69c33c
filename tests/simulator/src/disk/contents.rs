//! The bytes of a sparse file. Copies share their pages.

use rand::RngExt;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

const PAGE: usize = 4_096;

/// The unit that a disk writes atomically.
const SECTOR: usize = 512;

static ZEROS: [u8; PAGE] = [0; PAGE];

#[derive(Clone, Default)]
pub struct Contents {
    len: usize,
    pages: BTreeMap<usize, Rc<[u8; PAGE]>>,
}

/// Splits a range of a file into the number of each page, the range within it, and the range within the whole.
fn pieces(at: usize, len: usize) -> impl Iterator<Item = (usize, Range<usize>, Range<usize>)> {
    (at / PAGE..(at + len).div_ceil(PAGE)).map(move |page| {
        let base = page * PAGE;
        let (start, end) = (at.max(base), (at + len).min(base + PAGE));
        (page, start - base..end - base, start - at..end - at)
    })
}

impl Contents {
    pub fn len(&self) -> usize {
        self.len
    }

    fn page(&self, number: usize) -> &[u8; PAGE] {
        self.pages.get(&number).map_or(&ZEROS, |page| page)
    }

    pub fn read(&self, at: usize, buffer: &mut [u8]) -> usize {
        let len = buffer.len().min(self.len.saturating_sub(at));
        for (number, within, part) in pieces(at, len) {
            buffer[part].copy_from_slice(&self.page(number)[within]);
        }
        len
    }

    pub fn write(&mut self, at: usize, bytes: &[u8]) {
        for (number, within, part) in pieces(at, bytes.len()) {
            if self.page(number)[within.clone()] != bytes[part.clone()] {
                let page = self.pages.entry(number).or_insert_with(|| Rc::new(ZEROS));
                Rc::make_mut(page)[within].copy_from_slice(&bytes[part]);
            }
        }
        self.len = self.len.max(at + bytes.len());
    }

    pub fn resize(&mut self, len: usize) {
        self.write(len, &ZEROS[len % PAGE..]);
        self.pages.split_off(&len.div_ceil(PAGE));
        self.len = len;
    }

    /// Applies a power cut to these synced contents. Any overwritten sector of `written` may have reached the disk. Of
    /// appended ones a prefix has, because ext4 and XFS record a length only after the data.
    pub fn tear(&mut self, written: &Contents, random: &mut impl RngExt) {
        if random.random_bool(0.4) {
            return;
        }
        let (old_len, share) = (self.len, random.random::<f64>());
        let len = if written.len > old_len && random.random_bool(0.7) {
            old_len.max(random.random_range(old_len..written.len) / SECTOR * SECTOR)
        } else {
            written.len
        };
        for (number, page) in &written.pages {
            for (at, sector) in (number * PAGE..).step_by(SECTOR).zip(page.chunks(SECTOR)) {
                if at + SECTOR > old_len || random.random_bool(share) {
                    self.write(at, sector);
                }
            }
        }
        self.resize(len);
    }
}
