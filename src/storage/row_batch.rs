//! A batch of database row writes that are applied atomically. The store and its blocks fill the batch, and the engine
//! writes it.

/// Database rows to put or remove, in order.
#[derive(Default)]
pub(super) struct RowBatch {
    /// The key and new value of each row. A value of `None` removes the row.
    pub rows: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    pub put_bytes: u64,
    /// Estimated total size of the removed rows.
    pub removed_bytes: u64,
}

impl RowBatch {
    pub fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.put_bytes += (key.len() + value.len()) as u64;
        self.rows.push((key, Some(value)));
    }

    /// Removes a row. `bytes` is the approximate size of its value, used to estimate the disk space that the batch
    /// needs.
    pub fn remove(&mut self, key: Vec<u8>, bytes: usize) {
        self.removed_bytes += (key.len() + bytes) as u64;
        self.rows.push((key, None));
    }
}
