//! [`Image`]: the bytes of a database file as of one commit, wherever they are stored.

use telegraft_ports::MachineFault;

/// The unit in which changes are tracked and states are shared. A changed row costs one, and each takes 32 bytes in a
/// state's list.
pub const CHUNK_BYTES: usize = 16 << 10;

/// The content of a file, which never changes.
pub trait Image: Send + Sync {
    /// Its size.
    fn bytes(&self) -> u64;

    /// Fills `to` with the bytes from `offset` on.
    ///
    /// # Errors
    ///
    /// If they cannot be read, are damaged, or lie beyond the end.
    fn read(&self, offset: u64, to: &mut [u8]) -> Result<(), MachineFault>;

    /// The number of its chunks. The last one may be short.
    fn chunks(&self) -> usize {
        self.bytes().div_ceil(CHUNK_BYTES as u64) as usize
    }

    /// One chunk; empty beyond the end.
    ///
    /// # Errors
    ///
    /// As for [`Image::read`].
    fn chunk(&self, number: usize) -> Result<Vec<u8>, MachineFault> {
        let offset = number as u64 * CHUNK_BYTES as u64;
        let mut chunk = vec![0; self.bytes().saturating_sub(offset).min(CHUNK_BYTES as u64) as usize];
        self.read(offset, &mut chunk).map(|()| chunk)
    }
}
