//! Adds to a counter: reads the number in a small file and writes the sum, in one command.

use super::Run;
use crate::contents::extents::Edit;
use crate::engine::audit::{Target, Value};
use crate::engine::sharding::recorder;
use crate::format::access_mask::AccessMask;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{ExtentSource, InodeRecord};
use crate::format::span::Span;
use crate::format::step::Update;
use crate::namespace::acls;
use crate::ops::files::contents;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{NewMode, Staged, View};
use quarry_common::{Code, Error, counter};

impl Run<'_, '_> {
    pub(super) fn add(&mut self, path: &[u8], amount: i64, mode: NewMode) -> OpResult<()> {
        let entry = self.written_entry(path)?;
        let value = match entry.attr.as_ref().map(|attr| attr.inode) {
            Some(inode) => self.add_to_file(inode, amount)?,
            None => {
                self.put(entry, &Staged::Inline(counter::encode(amount)), mode, None)?;
                amount
            }
        };
        self.counters.push(value);
        Ok(())
    }

    pub(super) fn add_to_file(&mut self, inode: InodeId, amount: i64) -> OpResult<i64> {
        let before = contents::readable(self.txn, self.actor, View::Live, inode)?;
        // As with open(2), the mode also binds the owner.
        acls::check(self.txn, self.actor, inode, &before, AccessMask::WRITE)?;
        let old = counter::decode(&self.read_inline(inode, &before)?).map_err(OpError::Refused)?;
        let new = old.checked_add(amount).ok_or_else(|| {
            let text = format!(
                "the counter would overflow: {old} plus {amount} is outside the range from {} to {}",
                i64::MIN,
                i64::MAX
            );
            Error::new(Code::OutOfRange, text)
        }).map_err(OpError::Refused)?;

        let bytes = counter::encode(new);
        let start = 0;
        let end = bytes.len() as u64;
        let mut record = contents::writable(self.txn, self.actor, inode)?;
        let mut edit = Edit::new(self.txn, inode, &mut record);
        edit.truncate(end)?;
        edit.write(Span { start, end }, ExtentSource::Inline(bytes))?;
        edit.touch();
        edit.finish()?;
        self.txn.put_inode(inode, &mut record)?;
        let fields = [("size", Value::Number(record.size))];
        self.txn
            .audit("write", Target::Inode(inode, &record), &fields);
        recorder::record_contents(self.txn, inode);
        recorder::record_update(self.txn, || Update::Add(inode, amount));
        Ok(new)
    }

    fn read_inline(&mut self, inode: InodeId, file: &InodeRecord) -> OpResult<Vec<u8>> {
        if file.size > counter::LEN_MAX {
            return Err(OpError::Refused(counter::not_a_counter()));
        }
        let start = 0;
        let end = file.size;
        let mut contents = vec![0; end as usize];
        if contents.is_empty() {
            return Ok(contents);
        }
        let span = Span { start, end };
        let (extents, _) = self
            .txn
            .visible(View::Live, inode, file, span, contents.len())?;
        for (offset, extent) in extents {
            let ExtentSource::Inline(bytes) = extent.source else {
                let text =
                    "the counter is stored on dataservers, where the metaserver cannot read it";
                return Err(OpError::refused(Code::NotSupported, text));
            };
            let places = contents.iter_mut().skip(offset as usize);
            places.zip(bytes).for_each(|(place, byte)| *place = byte);
        }
        Ok(contents)
    }
}
