//! The log's write-ahead file, with any records: valid checksums, then damage. The log must open, or report what is
//! wrong.
#![no_main]

use std::{
    fs,
    path::{Path, PathBuf},
    sync::LazyLock,
};

use arbitrary::{Arbitrary, Result, Unstructured};
use libfuzzer_sys::fuzz_target;
use telegraft_fuzz::{Damage, folder};
use telegraft_log::{Options, open};
use telegraft_raft::Storage as _;
use tempfile::TempDir;

/// A record of the log. `host/log/src/codec.rs` describes keys and values.
#[derive(Debug)]
struct Record {
    /// 0 has the entries, 1 everything else.
    family: u8,
    key: Vec<u8>,
    value: Vec<u8>,
}

#[derive(Arbitrary, Debug)]
struct Input<'a> {
    /// The records of each write.
    writes: Vec<Vec<Record>>,
    damage: Option<Damage<'a>>,
}

impl<'a> Arbitrary<'a> for Record {
    fn arbitrary(u: &mut Unstructured<'a>) -> Result<Self> {
        let mut key = u64::from(u.int_in_range(0..=2_u8)?).to_be_bytes().to_vec();
        let tag = *u.choose(b"eeeehscnx")?;
        key.push(tag);
        let mut value = Vec::new();
        // Mostly numbers that can belong together.
        let number =
            |u: &mut Unstructured<'a>| if u.ratio(15, 16)? { u.int_in_range(0..=4) } else { u.arbitrary::<u64>() };
        let numbers = match tag {
            b'e' => {
                key.extend(number(u)?.to_be_bytes());
                1
            }
            b'h' => 3,
            b's' | b'n' => 2,
            _ => 1,
        };
        for _ in 0..numbers {
            value.extend(number(u)?.to_be_bytes());
        }
        match tag {
            b'e' => value.extend([u.int_in_range(0..=3)?, 7, 7]),
            b'c' | b'n' => {
                for _ in 0..4 {
                    let count: u32 = u.int_in_range(0..=2)?;
                    value.extend(count.to_be_bytes());
                    value.extend((1..=u64::from(count)).flat_map(u64::to_be_bytes));
                }
                value.push(u.int_in_range(0..=2)?);
            }
            _ => (),
        }
        if u.ratio(1, 16)? {
            value = u.arbitrary()?;
        }
        if u.ratio(31, 32)? {
            let crc = crc32c::crc32c_append(crc32c::crc32c(&key), &value);
            value.extend(crc.to_be_bytes());
        }
        Ok(Record { family: u8::from(tag != b'e'), key, value })
    }
}

/// Writes in RocksDB's format. The head of `host/log/src/rocks/records.rs` describes the records of the file. The
/// content of each is a batch: a sequence number, a count, and for each record its type, column family, key and value.
fn write_ahead_file(writes: &[Vec<Record>]) -> Vec<u8> {
    let mut file = Vec::new();
    let mut sequence = 100_u64;
    for records in writes {
        let mut batch = sequence.to_le_bytes().to_vec();
        batch.extend((records.len() as u32).to_le_bytes());
        for Record { family, key, value } in records {
            match family {
                0 => batch.push(1),
                _ => batch.extend([5, *family]),
            }
            for part in [key, value] {
                // A longer length would have two bytes.
                let part = part.get(..127).unwrap_or(part);
                batch.push(part.len() as u8);
                batch.extend(part);
            }
        }
        sequence += records.len() as u64;
        let kind = 1;
        let crc = crc32c::crc32c_append(crc32c::crc32c(&[kind]), &batch);
        file.extend(crc.rotate_right(15).wrapping_add(0xa282_ead8).to_le_bytes());
        file.extend((batch.len() as u16).to_le_bytes());
        file.push(kind);
        file.extend(batch);
    }
    file
}

/// The folder of a new log.
static NEW: LazyLock<TempDir> = LazyLock::new(|| {
    let folder = folder();
    drop(open(&folder.path().join("log"), Options::default()).expect("a new log"));
    folder
});

/// Copies the new log to `path`, and returns its newest write-ahead file.
fn copy(path: &Path) -> PathBuf {
    fs::create_dir(path).expect("a folder");
    let mut newest = PathBuf::new();
    for file in fs::read_dir(NEW.path().join("log")).expect("the new log") {
        let file = file.expect("the new log");
        let to = path.join(file.file_name());
        fs::copy(file.path(), &to).expect("room for a copy");
        if to.extension().is_some_and(|extension| extension == "log") {
            newest = newest.max(to);
        }
    }
    newest
}

fuzz_target!(|input: Input<'_>| {
    let Input { writes, damage } = input;
    let mut bytes = write_ahead_file(writes.get(..8).unwrap_or(&writes));
    damage.iter().for_each(|damage| damage.apply(&mut bytes));
    let folder = folder();
    let path = folder.path().join("log");
    fs::write(copy(&path), bytes).expect("room for a file");
    let Ok((store, _writer)) = open(&path, Options::default()) else { return };
    for group in store.groups().unwrap_or_default() {
        if let Ok(log) = store.group(group) {
            let entries = log.entries(log.first_index(), log.last_index() + 1, u64::MAX);
            assert!(entries.is_ok(), "a log that was opened can be read: {entries:?}");
        }
    }
});
