//! Keeps a peer's records compressed. They resemble each other, and are read only when one changes.

use std::collections::BTreeMap;

use super::Record;

/// Records by their numbers.
#[derive(Debug, Default)]
pub(super) struct Packed {
    /// The number and the length of each.
    index: Box<[(u64, usize)]>,
    /// One LZ4 block.
    bytes: Box<[u8]>,
}

impl Packed {
    pub(super) fn new(records: &BTreeMap<u64, Record>) -> Self {
        let index = records
            .iter()
            .map(|(number, record)| (*number, record.len()));
        let all: Vec<&[u8]> = records.values().map(AsRef::as_ref).collect();
        Self {
            index: index.collect(),
            // A copy, because shrinking the buffer would leave a hole in the heap.
            bytes: lz4_flex::block::compress(&all.concat()).as_slice().into(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.index.is_empty()
    }

    pub(super) fn unpack(&self) -> BTreeMap<u64, Record> {
        if self.is_empty() {
            return BTreeMap::new();
        }
        let size = self.index.iter().map(|(_, length)| length).sum();
        let all = lz4_flex::block::decompress(&self.bytes, size).expect("`new` wrote the block");
        let mut end = 0;
        let next = |&(number, length): &(u64, usize)| {
            end += length;
            (number, all[end - length..end].into())
        };
        self.index.iter().map(next).collect()
    }
}
