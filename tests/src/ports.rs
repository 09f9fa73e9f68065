//! Reserves ports for clusters that run in parallel.
//!
//! Asking the kernel for "any free port" is not enough here: a host that is killed and restarted
//! needs the same ports, and meanwhile the kernel could give one of them to an outgoing connection.
//! So ports are taken in blocks from below the range that Linux uses for outgoing connections
//! (32768 and up), and a block is reserved by a lock on a file that all processes of this computer
//! share.

use std::{
    fs::{self, File, OpenOptions},
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::PathBuf,
    process,
};

use anyhow::{Context, Result, bail};

/// The first port of the first block.
const FIRST_PORT: u16 = 18_000;
/// Number of ports in a block: three for each of up to six hosts.
pub const PORTS_PER_BLOCK: u16 = 18;
/// Number of blocks. The last one ends below 32768.
const BLOCKS: u16 = 800;
/// Maximum number of hosts that use one block.
pub const HOSTS_MAX: u64 = 6;

/// The addresses on which one host listens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Addresses {
    /// The address for clients (gRPC).
    pub client: SocketAddr,
    /// The address for the other hosts (gRPC).
    pub peer: SocketAddr,
    /// The address for metrics and health (HTTP).
    pub http: SocketAddr,
}

impl Addresses {
    /// Addresses with three consecutive ports on loopback: client, peer, HTTP.
    pub fn from_port(first: u16) -> Self {
        let at = |offset: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, first + offset));
        Self { client: at(0), peer: at(1), http: at(2) }
    }

    /// Whether all three ports are free.
    pub fn are_free(&self) -> bool {
        [self.client, self.peer, self.http].into_iter().all(|address| TcpListener::bind(address).is_ok())
    }
}

/// Locks the name for this process while the file is open; `None` if another process has the lock.
///
/// # Errors
///
/// If the lock folder cannot be used.
pub fn claim(name: &str) -> Result<Option<File>> {
    let folder = lock_folder();
    fs::create_dir_all(&folder).with_context(|| format!("making the folder {}", folder.display()))?;
    let path = folder.join(format!("{name}.lock"));
    let lock = OpenOptions::new().create(true).truncate(false).write(true).open(&path);
    let lock = lock.with_context(|| format!("opening {}", path.display()))?;
    Ok(lock.try_lock().is_ok().then_some(lock))
}

/// A reserved block of ports. Dropping it releases the block.
#[derive(Debug)]
pub struct PortBlock {
    first: u16,
    _lock: File,
}

impl PortBlock {
    /// Reserves a block whose ports are all free.
    ///
    /// # Errors
    ///
    /// If the lock folder cannot be used, or every block is in use.
    pub fn reserve() -> Result<Self> {
        // The start of the search differs between processes, so that they rarely try the same
        // block.
        let offset = u16::try_from(process::id() % u32::from(BLOCKS)).unwrap_or_default();
        for step in 0..BLOCKS {
            let block = (offset + step) % BLOCKS;
            let Some(lock) = claim(&format!("block-{block}"))? else { continue };
            let reserved = Self { first: FIRST_PORT + block * PORTS_PER_BLOCK, _lock: lock };
            if (1..=HOSTS_MAX).all(|host| reserved.addresses(host).are_free()) {
                return Ok(reserved);
            }
        }
        bail!(
            "no free block of {PORTS_PER_BLOCK} ports from {FIRST_PORT} up; the locks are in {}",
            lock_folder().display()
        )
    }

    /// The addresses of host `id`, from 1 to [`HOSTS_MAX`].
    pub fn addresses(&self, id: u64) -> Addresses {
        let host = u16::try_from(id.saturating_sub(1) % HOSTS_MAX).unwrap_or_default();
        Addresses::from_port(self.first + host * 3)
    }
}

/// The folder for lock files. Each user has one, because other users' lock files cannot be opened.
fn lock_folder() -> PathBuf {
    let user = std::env::var("USER").or_else(|_| std::env::var("LOGNAME")).unwrap_or_else(|_| "nameless".to_owned());
    std::env::temp_dir().join(format!("telegraft-test-ports-{user}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_blocks_share_no_port() -> Result<()> {
        let one = PortBlock::reserve()?;
        let other = PortBlock::reserve()?;
        assert!(one.first.abs_diff(other.first) >= PORTS_PER_BLOCK, "{} and {}", one.first, other.first);
        Ok(())
    }

    #[test]
    fn a_block_with_a_listener_is_skipped() -> Result<()> {
        let block = PortBlock::reserve()?;
        let first = block.first;
        let _listener = TcpListener::bind(block.addresses(2).peer)?;
        drop(block);
        assert_ne!(PortBlock::reserve()?.first, first);
        Ok(())
    }
}
