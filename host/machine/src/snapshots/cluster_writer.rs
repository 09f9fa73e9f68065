//! Writes a [cluster's backup](super::cluster_backup) while the backups of its machines arrive.
//!
//! A host sends a machine's description, its databases, and then its modules. The first two become the machine's entry.
//! Each module that the file lacks becomes an entry of its own. Only the description is ever held in memory.

use std::{
    collections::BTreeMap,
    io::{self, Write},
    mem,
};

use sha2::{Digest as _, Sha256};
use telegraft_ports::Digest;

use super::{
    backup::{BackupInfo, INFO_BYTES_MAX, inspect, module_entry, module_of},
    cluster_backup::{
        BLOCK, CONTENTS_ENTRY, ClusterInfo, END_BYTES, FIRST_ENTRY, FORMAT, LOGS_MAX, MODULES_MAX, RECORDS_ENTRY,
        SMALL_ENTRY_BYTES_MAX, SUMS_ENTRY, SavedMachine, bytes_in_archive, log_entry, machine_entry,
    },
};

/// Writes a cluster's backup. Without [`ClusterWriter::finish`], readers refuse it.
#[derive(Debug)]
pub struct ClusterWriter<W> {
    to: W,
    /// The lines of `SHA256SUMS` so far.
    sums: String,
    machine_count: usize,
    log_count: usize,
    /// The modules in the file, in its order.
    modules: Vec<Digest>,
    /// The position of each module in that order, from 1.
    module_numbers: BTreeMap<Digest, usize>,
    module_bytes: u64,
    /// The description of the machine that is arriving, and the size of its entry.
    current: Option<(BackupInfo, u64)>,
    expected: Expected,
}

/// The part of a machine's backup that the next bytes belong to.
#[derive(Debug)]
enum Expected {
    /// The description, with the bytes so far. It is collected, because the entry's header needs the size that it tells.
    Description(Vec<u8>),
    /// The rest of the machine's entry, up to its end.
    Databases { bytes_left: u64, hasher: Sha256 },
    /// The header of a module or a block of zeros, with the bytes so far.
    Header(Vec<u8>),
    /// A module that the file lacks.
    NewModule { digest: Digest, bytes: u64, bytes_left: u64, hasher: Sha256 },
    /// Bytes that are not needed: padding, or a module that the file has.
    Skipped { bytes_left: u64 },
}

impl<W: Write> ClusterWriter<W> {
    /// Begins the file, with the cluster's records if there are any.
    ///
    /// # Errors
    ///
    /// If it cannot be written.
    pub fn begin(to: W, records: Option<&[u8]>) -> io::Result<Self> {
        let mut writer = Self {
            to,
            sums: String::new(),
            machine_count: 0,
            log_count: 0,
            modules: Vec::new(),
            module_numbers: BTreeMap::new(),
            module_bytes: 0,
            current: None,
            expected: Expected::Description(Vec::new()),
        };
        writer.append(FIRST_ENTRY, format!("{{\"format\": {FORMAT}}}\n").as_bytes())?;
        records.map_or(Ok(()), |records| writer.append(RECORDS_ENTRY, records))?;
        Ok(writer)
    }

    /// The modules that the file has, the newest last. The backup of a further machine may lack their entries.
    #[must_use]
    pub fn modules(&self) -> &[Digest] {
        &self.modules
    }

    /// Writes the next part of a machine's backup.
    ///
    /// # Errors
    ///
    /// If it cannot be written, or is no backup. The writer is of no use afterwards.
    pub fn write_part(&mut self, mut part: &[u8]) -> io::Result<()> {
        while !part.is_empty() {
            let expected = mem::replace(&mut self.expected, Expected::Description(Vec::new()));
            self.expected = self.consume(expected, &mut part)?;
        }
        Ok(())
    }

    /// Removes the `expected` bytes from the beginning of `part`, and writes them if they are needed. Returns what is
    /// expected next.
    fn consume(&mut self, expected: Expected, part: &mut &[u8]) -> io::Result<Expected> {
        match expected {
            Expected::Description(mut head) => {
                let bytes_left = description_bytes(&head)? - head.len() as u64;
                head.extend_from_slice(split_off_front(part, bytes_left));
                if (head.len() as u64) < description_bytes(&head)? {
                    return Ok(Expected::Description(head));
                }
                self.begin_machine_entry(&head)
            }
            Expected::Databases { bytes_left, mut hasher } => match self.copy_front(part, bytes_left, &mut hasher)? {
                0 => self.end_machine_entry(hasher),
                bytes_left => Ok(Expected::Databases { bytes_left, hasher }),
            },
            Expected::Header(mut header) => {
                let bytes_left = (BLOCK - header.len()) as u64;
                header.extend_from_slice(split_off_front(part, bytes_left));
                if header.len() < BLOCK { Ok(Expected::Header(header)) } else { self.begin_module(&header) }
            }
            Expected::NewModule { digest, bytes, bytes_left, mut hasher } => {
                match self.copy_front(part, bytes_left, &mut hasher)? {
                    0 => self.end_module(digest, bytes, hasher),
                    bytes_left => Ok(Expected::NewModule { digest, bytes, bytes_left, hasher }),
                }
            }
            Expected::Skipped { bytes_left } => Ok(skip(bytes_left - split_off_front(part, bytes_left).len() as u64)),
        }
    }

    /// Moves at most `bytes_left` bytes from the beginning of `part` into the file. Returns how many are left then.
    fn copy_front(&mut self, part: &mut &[u8], bytes_left: u64, hasher: &mut Sha256) -> io::Result<u64> {
        let front = split_off_front(part, bytes_left);
        hasher.update(front);
        self.to.write_all(front)?;
        Ok(bytes_left - front.len() as u64)
    }

    /// Begins a machine's entry with `head`, which is the first entry of its backup.
    fn begin_machine_entry(&mut self, head: &[u8]) -> io::Result<Expected> {
        let info = inspect(head).map_err(|bad| io::Error::new(io::ErrorKind::InvalidData, bad))?;
        let databases = info.files.iter().filter(|file| module_of(&file.name).is_none());
        let bytes_left = databases.fold(0, |sum, file| bytes_in_archive(file.bytes).saturating_add(sum));
        let entry_bytes = bytes_left.saturating_add(head.len() as u64 + END_BYTES);
        self.machine_count += 1;
        self.write_header(&machine_entry(self.machine_count), entry_bytes)?;
        self.to.write_all(head)?;
        self.current = Some((info, entry_bytes));
        Ok(Expected::Databases { bytes_left, hasher: Sha256::new_with_prefix(head) })
    }

    /// Ends a machine's entry after its databases, as a tar archive ends.
    fn end_machine_entry(&mut self, mut hasher: Sha256) -> io::Result<Expected> {
        let end = [0; END_BYTES as usize];
        hasher.update(end);
        self.to.write_all(&end)?;
        self.add_sum(Digest(hasher.finalize().into()), &machine_entry(self.machine_count));
        Ok(Expected::Header(Vec::new()))
    }

    /// Acts on a `block` where a module's header may be.
    fn begin_module(&mut self, block: &[u8]) -> io::Result<Expected> {
        if block.iter().all(|byte| *byte == 0) {
            return Ok(Expected::Header(Vec::new()));
        }
        let header = tar::Header::from_byte_slice(block);
        let digest = module_of(&String::from_utf8_lossy(&header.path_bytes())).ok_or_else(unlike_description)?;
        let bytes = header.entry_size()?;
        if self.module_numbers.contains_key(&digest) {
            return Ok(skip(bytes.saturating_add(padding_bytes(bytes))));
        }
        if self.modules.len() == MODULES_MAX {
            return Err(io::Error::other("the machines have too many different modules: back them up by prefixes"));
        }
        self.write_header(&module_entry(&digest), bytes)?;
        Ok(Expected::NewModule { digest, bytes, bytes_left: bytes, hasher: Sha256::new() })
    }

    fn end_module(&mut self, digest: Digest, bytes: u64, hasher: Sha256) -> io::Result<Expected> {
        // A stream is not verified afterwards, and all machines with this module depend on this one copy.
        if Digest(hasher.finalize().into()) != digest {
            return Err(io::Error::other(format!("the host has sent a damaged copy of the module {digest}")));
        }
        self.write_padding(bytes)?;
        self.add_sum(digest, &module_entry(&digest));
        self.modules.push(digest);
        self.module_numbers.insert(digest, self.modules.len());
        self.module_bytes += bytes;
        Ok(skip(padding_bytes(bytes)))
    }

    /// Ends a machine's backup. Returns its description, and its line for the contents.
    ///
    /// # Errors
    ///
    /// If it lacks something that it describes, other than a module that the file has.
    pub fn end_machine(&mut self, replicas: u32) -> io::Result<(BackupInfo, SavedMachine)> {
        let expected = mem::replace(&mut self.expected, Expected::Description(Vec::new()));
        if !matches!(expected, Expected::Header(header) if header.is_empty()) {
            return Err(unlike_description());
        }
        let (info, bytes) = self.current.take().ok_or_else(unlike_description)?;
        let modules: Option<Vec<usize>> =
            info.modules().map(|digest| self.module_numbers.get(&digest).copied()).collect();
        let saved = SavedMachine {
            name: info.machine.clone(),
            replicas,
            index: info.index,
            module: info.module.clone(),
            entry: self.machine_count,
            bytes,
            modules: modules.ok_or_else(unlike_description)?,
            origin: info.origin.clone(),
            ..SavedMachine::default()
        };
        Ok((info, saved))
    }

    /// Writes the file of a segment, between two machines. Returns its number.
    ///
    /// # Errors
    ///
    /// If it cannot be written.
    pub fn write_log(&mut self, segment: &[u8]) -> io::Result<usize> {
        if self.log_count == LOGS_MAX {
            return Err(io::Error::other("the machines have applied too many entries during the backup"));
        }
        self.log_count += 1;
        self.append(&log_entry(self.log_count), segment).map(|()| self.log_count)
    }

    /// Completes the file. The writer fills in [`ClusterInfo::module_bytes`].
    ///
    /// # Errors
    ///
    /// If it cannot be written.
    pub fn finish(mut self, info: ClusterInfo) -> io::Result<()> {
        let contents = serde_json::to_vec_pretty(&ClusterInfo { module_bytes: self.module_bytes, ..info })?;
        if contents.len() as u64 > SMALL_ENTRY_BYTES_MAX {
            return Err(io::Error::other("the machines have too many modules: back them up by prefixes"));
        }
        self.append(CONTENTS_ENTRY, &contents)?;
        let sums = mem::take(&mut self.sums);
        self.append(SUMS_ENTRY, sums.as_bytes())?;
        self.to.write_all(&[0; END_BYTES as usize])?;
        self.to.flush()
    }

    /// Writes a whole entry, and adds its line to the sums.
    fn append(&mut self, name: &str, content: &[u8]) -> io::Result<()> {
        self.write_header(name, content.len() as u64)?;
        self.add_sum(Digest::of(content), name);
        self.to.write_all(content)?;
        self.write_padding(content.len() as u64)
    }

    fn write_header(&mut self, name: &str, bytes: u64) -> io::Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_path(name)?;
        header.set_size(bytes);
        header.set_mode(0o600);
        header.set_cksum();
        self.to.write_all(header.as_bytes())
    }

    fn write_padding(&mut self, content_bytes: u64) -> io::Result<()> {
        self.to.write_all(&vec![0; padding_bytes(content_bytes) as usize])
    }

    fn add_sum(&mut self, digest: Digest, name: &str) {
        self.sums += &format!("{digest}  {name}\n");
    }
}

/// How many bytes of a machine's backup are needed for its description, as far as its beginning `head` tells.
fn description_bytes(head: &[u8]) -> io::Result<u64> {
    let Some(header) = head.get(..BLOCK) else { return Ok(BLOCK as u64) };
    Ok(bytes_in_archive(tar::Header::from_byte_slice(header).entry_size()?.min(INFO_BYTES_MAX)))
}

/// The number of zeros that fill the last block of an entry.
fn padding_bytes(content_bytes: u64) -> u64 {
    (BLOCK as u64 - content_bytes % BLOCK as u64) % BLOCK as u64
}

/// Expects this many bytes that are not needed, and then a header.
fn skip(bytes_left: u64) -> Expected {
    if bytes_left == 0 { Expected::Header(Vec::new()) } else { Expected::Skipped { bytes_left } }
}

/// Removes at most `bytes_max` bytes from the beginning of `part`, and returns them.
fn split_off_front<'a>(part: &mut &'a [u8], bytes_max: u64) -> &'a [u8] {
    let (front, rest) = part.split_at(usize::try_from(bytes_max).unwrap_or(usize::MAX).min(part.len()));
    *part = rest;
    front
}

fn unlike_description() -> io::Error {
    io::Error::other("the host's answer has other entries than it describes")
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use serde_json::json;

    use super::*;
    use crate::snapshots::{
        backup::read_backup,
        cluster_backup::{inspect_cluster_backup, verify_cluster_backup},
    };

    /// One module needs padding, and the other fills its blocks.
    const PADDED: &[u8] = &[b'p'; 700];
    const ALIGNED: &[u8] = &[b'q'; 1024];

    /// What a host sends for a machine with the `described` modules, of which the backup has the `sent` ones.
    fn backup(name: &str, described: &[&[u8]], sent: &[&[u8]]) -> Vec<u8> {
        let entries = |modules: &[&[u8]]| {
            let mut entries = vec![("machine.db".to_owned(), name.as_bytes().to_vec())];
            entries.extend(modules.iter().map(|module| (module_entry(&Digest::of(module)), module.to_vec())));
            entries
        };
        let describe = |(name, content): (String, Vec<u8>)| {
            let sha256 = Digest::of(&content).to_string();
            json!({ "name": name, "bytes": content.len(), "sha256": sha256 })
        };
        let files: Vec<_> = entries(described).into_iter().map(describe).collect();
        let info = json!({
            "format": 1, "cluster": "c", "machine": name, "index": 7, "time_us": 0, "engine": "", "module": "",
            "files": files,
        });
        let mut archive = tar::Builder::new(Vec::new());
        for (name, content) in [vec![("backup.json".to_owned(), info.to_string().into_bytes())], entries(sent)].concat()
        {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            archive.append_data(&mut header, name, &*content).unwrap();
        }
        archive.into_inner().unwrap()
    }

    /// Writes a cluster's backup from parts of `part_bytes`. `change` may alter its contents.
    fn write(backups: &[Vec<u8>], part_bytes: usize, change: fn(&mut [SavedMachine])) -> io::Result<Vec<u8>> {
        let mut file = Vec::new();
        let mut writer = ClusterWriter::begin(&mut file, None)?;
        let mut machines = Vec::new();
        for backup in backups {
            backup.chunks(part_bytes).try_for_each(|part| writer.write_part(part))?;
            machines.push(writer.end_machine(3)?.1);
        }
        change(&mut machines);
        writer.finish(ClusterInfo { machines, ..ClusterInfo::default() })?;
        Ok(file)
    }

    /// The host of `b` sends a module again, as those of 0.5.0 do. The host of `c` sends none.
    fn backups() -> Vec<Vec<u8>> {
        vec![
            backup("a", &[PADDED], &[PADDED]),
            backup("b", &[PADDED, ALIGNED], &[PADDED, ALIGNED]),
            backup("c", &[ALIGNED, PADDED], &[]),
            backup("d", &[], &[]),
        ]
    }

    fn positions(file: &[u8], wanted: &[u8]) -> Vec<usize> {
        (0..file.len()).filter(|at| file[*at..].starts_with(wanted)).collect()
    }

    #[test]
    fn each_module_is_stored_once_and_each_machine_gets_a_complete_backup() {
        for part_bytes in [1, 511, 512, 700, 1 << 20] {
            let file = write(&backups(), part_bytes, |_| {}).unwrap();
            assert_eq!(positions(&file, PADDED).len(), 1);
            assert_eq!(positions(&file, ALIGNED).len(), 1);
            for info in [verify_cluster_backup(&*file).unwrap(), inspect_cluster_backup(Cursor::new(&file)).unwrap()] {
                assert_eq!(info.module_bytes, 1724);
                let count_modules = |machine: &SavedMachine| {
                    let range = |(start, bytes): &(u64, u64)| &file[*start as usize..(start + bytes) as usize];
                    let complete = machine.backup_at.iter().map(range).collect::<Vec<_>>().concat();
                    read_backup(&*complete, None).unwrap().modules().count()
                };
                assert_eq!(info.machines.iter().map(count_modules).collect::<Vec<_>>(), [1, 2, 2, 0]);
            }
        }
    }

    #[test]
    fn a_backup_that_lacks_a_new_module_or_has_a_damaged_one_is_not_written() {
        let why = |backup: Vec<u8>| write(&[backup], 700, |_| {}).unwrap_err().to_string();
        assert!(why(backup("a", &[PADDED], &[])).contains("other entries than it describes"));
        let mut sent = backup("a", &[PADDED], &[PADDED]);
        let module_at = positions(&sent, PADDED)[0];
        assert!(why(sent[..module_at + 9].to_vec()).contains("other entries than it describes"));
        sent[module_at] ^= 1;
        assert!(why(sent).contains("a damaged copy of the module"));
    }

    #[test]
    fn a_damaged_or_missing_module_is_named() {
        let why = |file: &[u8]| verify_cluster_backup(file).unwrap_err().to_string();
        let mut file = write(&backups(), 700, |_| {}).unwrap();
        let name = module_entry(&Digest::of(ALIGNED));
        let start = positions(&file, ALIGNED)[0];
        assert!(why(&file[..start + 9]).contains(&format!("{name} ends early")));

        let without = [&file[..start - BLOCK], &file[start + ALIGNED.len()..]].concat();
        assert!(why(&without).contains(&format!("{name} is missing")));
        assert_eq!(inspect_cluster_backup(Cursor::new(&without)).unwrap_err().to_string(), why(&without));

        file[start] ^= 1;
        assert!(why(&file).contains(&format!("{name} has another SHA-256")));
    }

    #[test]
    fn a_machine_that_describes_a_module_twice_is_refused_because_it_cannot_be_restored() {
        let file = write(&[backup("a", &[PADDED, PADDED], &[PADDED])], 700, |_| {}).unwrap();
        let why = verify_cluster_backup(&*file).unwrap_err().to_string();
        assert!(why.contains("is twice in the description"), "{why}");
    }

    #[test]
    fn contents_that_list_other_modules_than_a_machine_describes_are_refused() {
        for file in [
            write(&backups(), 700, |machines| machines[0].modules = vec![]),
            write(&backups(), 700, |machines| machines[0].modules = vec![2]),
            write(&backups(), 700, |machines| machines[0].modules = vec![3]),
        ] {
            let why = verify_cluster_backup(&*file.unwrap()).unwrap_err().to_string();
            assert!(why.contains(r#"a module of the machine "a" is missing"#), "{why}");
        }
    }
}
