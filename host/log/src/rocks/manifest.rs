//! Finds the torn end of RocksDB's manifest, its list of files. RocksDB appends a change and syncs it, and only then
//! removes the files that the change replaces. So a torn change can be dropped, but RocksDB itself does that only if
//! the file is short.

use std::{
    fs,
    path::{Path, PathBuf},
};

use super::records::{self, Flaw, FlawAppearance};

/// The tags of the fields with which a change may begin, in their order. Each is followed by a number.
const LOG_NUMBER: u64 = 2;
const PREVIOUS_LOG_NUMBER: u64 = 9;
const NEXT_FILE_NUMBER: u64 = 3;

/// The number of the manifest in a database's folder. `None` if the file `CURRENT` names none, which RocksDB reports.
pub(super) fn current_number(folder: &Path) -> Option<u64> {
    fs::read_to_string(folder.join("CURRENT")).ok()?.trim_end().strip_prefix("MANIFEST-")?.parse().ok()
}

/// The path of the manifest with this number.
pub(super) fn path(folder: &Path, number: u64) -> PathBuf {
    folder.join(format!("MANIFEST-{number:06}"))
}

/// The length of a manifest without its torn end. Fails with the flaw if that is damage instead: the flawed change is
/// known to have been synced, or its bytes do not look incomplete. `oldest_file` is the number of the oldest
/// write-ahead file that exists.
pub(super) fn length_to_keep(bytes: &[u8], oldest_file: Option<u64>) -> Result<usize, Flaw> {
    let intact = records::read(bytes);
    let Some(flaw) = intact.flaw else { return Ok(intact.end) };
    // The write-ahead file that was in use at the last intact change is removed only after a later change was synced.
    // So if all remaining files are newer than the last intact change, the flawed change had been synced.
    let next_file = intact.writes.iter().filter_map(|change| next_file_number(change)).max().unwrap_or(0);
    let was_synced = oldest_file.is_some_and(|oldest| oldest >= next_file);
    if was_synced || flaw.appearance != FlawAppearance::Incomplete { Err(flaw) } else { Ok(intact.end) }
}

/// The lowest number that no file had when a change was written.
fn next_file_number(mut change: &[u8]) -> Option<u64> {
    loop {
        match (take_varint(&mut change)?, take_varint(&mut change)?) {
            (NEXT_FILE_NUMBER, number) => return Some(number),
            (LOG_NUMBER | PREVIOUS_LOG_NUMBER, _) => {}
            _ => return None,
        }
    }
}

/// Takes a number with 7 bits in each byte, the lowest first.
fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let last = bytes.iter().position(|byte| byte & 0x80 == 0)?;
    Some(bytes.split_off(..=last)?.iter().rev().fold(0, |number, byte| number << 7 | u64::from(byte & 0x7f)))
}
