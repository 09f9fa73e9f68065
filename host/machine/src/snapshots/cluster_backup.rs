//! Backups of a cluster: the backups of all its machines in one file.
//!
//! It is a tar archive with plain entries in this order, which can be written without going back:
//!
//! | entry | what |
//! |---|---|
//! | `cluster.json` | `format`: the version of this format |
//! | `records.bin` | always in format 2, and maybe in format 3: the cluster's records, which `telegraft-directory` reads |
//! | `machines/N.tar` | the backup of a machine ([`super::backup`]), as a host has sent it; N counts from 1 |
//! | `logs/N.seg` | only in format 3, among the machines: a [segment](super::segment) that continues a machine's backup |
//! | `contents.json` | a [`ClusterInfo`]: which machine is in which entry |
//! | `SHA256SUMS` | for each entry above a line: its SHA-256 in hexadecimal, two spaces, its name |
//!
//! No name in the file is ever used as a path.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Read, Seek, Write},
};

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use telegraft_ports::Digest;
use telegraft_raft::Index;

use super::backup::{BackupInfo, BadBackup, INFO_BYTES_MAX, inspect, read_backup};

/// The versions of this format. Earlier releases can read a backup without records.
const FORMAT: u32 = 1;
const FORMAT_WITH_RECORDS: u32 = 2;
const FORMAT_WITH_LOGS: u32 = 3;
const FIRST_ENTRY: &str = "cluster.json";
const RECORDS_ENTRY: &str = "records.bin";
const CONTENTS_ENTRY: &str = "contents.json";
const SUMS_ENTRY: &str = "SHA256SUMS";
/// Maximum number of machines' entries: a few times the machines of a cluster, since some may be replaced meanwhile.
const ENTRIES_MAX: usize = 50_000;

/// Maximum number of segments. Their sums must fit into one small entry.
const LOGS_MAX: usize = 100_000;
/// The unit of a tar archive, in bytes. Two blocks of zeros end it.
const BLOCK: usize = 512;

/// What a cluster's backup says about itself.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ClusterInfo {
    /// Name of the cluster.
    pub cluster: String,
    /// When the backup began, in microseconds since the Unix epoch.
    pub time_us: u64,
    /// The machines that the cluster had when the backup ended.
    pub machines: Vec<SavedMachine>,
    /// `PREFIX*`, if it has only the machines of a prefix.
    #[serde(default)]
    pub selector: Option<String>,
    /// See [`BackupInfo::possibly_old`].
    #[serde(default)]
    pub possibly_old: bool,
    /// Whether the machines' backups and segments lead to one moment of all calls between them.
    #[serde(default)]
    pub has_one_moment: bool,
    /// The number of the cluster's records of each kind. `None` if it lacks the records.
    #[serde(default)]
    pub records: Option<BTreeMap<String, u64>>,
    /// Where these begin in the file, and their size. A reader finds this out.
    #[serde(skip)]
    pub records_at: Option<(u64, u64)>,
}

/// A machine in a cluster's backup.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SavedMachine {
    /// Its name.
    pub name: String,
    /// Its group, by which the records know it; 0 in backups of earlier versions.
    #[serde(default)]
    pub group: u64,
    /// The number of replicas that was asked for.
    pub replicas: u32,
    /// Index of the newest entry of its log that the backup has.
    pub index: Index,
    /// Name and version of the active module; empty if there is none.
    pub module: String,
    /// The N of its entry `machines/N.tar`.
    pub entry: usize,
    /// Size of that entry.
    pub bytes: u64,
    /// Where the content of that entry begins in the file. A reader finds this out.
    #[serde(skip)]
    pub start: u64,
    /// Its origin; empty in backups of earlier versions.
    #[serde(default)]
    pub origin: String,
    /// The N of its entries `logs/N.seg`, in their order.
    #[serde(default)]
    pub logs: Vec<usize>,
    /// Where these begin in the file, and their sizes. A reader finds this out.
    #[serde(skip)]
    pub logs_at: Vec<(u64, u64)>,
}

fn log_entry(number: usize) -> String {
    format!("logs/{number}.seg")
}

fn machine_entry(number: usize) -> String {
    format!("machines/{number}.tar")
}

/// Writes a cluster's backup while its machines' backups arrive. Without [`ClusterWriter::finish`], readers refuse it.
#[derive(Debug)]
pub struct ClusterWriter<W> {
    to: W,
    /// The lines of `SHA256SUMS` so far.
    sums: String,
    entries: usize,
    logs: usize,
    /// The beginning of a machine's backup, until its description is complete, which tells its size.
    head: Vec<u8>,
    current: Option<CurrentEntry>,
}

/// The entry of a machine that is being written.
#[derive(Debug)]
struct CurrentEntry {
    info: BackupInfo,
    bytes: u64,
    written: u64,
    hasher: Sha256,
}

impl<W: Write> ClusterWriter<W> {
    /// Begins the file, with the cluster's records if there are any.
    ///
    /// # Errors
    ///
    /// If it cannot be written.
    pub fn begin(to: W, records: Option<&[u8]>, may_have_logs: bool) -> io::Result<Self> {
        let mut writer = Self { to, sums: String::new(), entries: 0, logs: 0, head: Vec::new(), current: None };
        let format = match (may_have_logs, records) {
            (true, _) => FORMAT_WITH_LOGS,
            (false, Some(_)) => FORMAT_WITH_RECORDS,
            (false, None) => FORMAT,
        };
        writer.append(FIRST_ENTRY, format!("{{\"format\": {format}}}\n").as_bytes())?;
        records.map_or(Ok(()), |records| writer.append(RECORDS_ENTRY, records))?;
        Ok(writer)
    }

    /// Writes the next part of a machine's backup.
    ///
    /// # Errors
    ///
    /// If it cannot be written, or is no backup.
    pub fn write_part(&mut self, part: &[u8]) -> io::Result<()> {
        if let Some(current) = &mut self.current {
            current.hasher.update(part);
            current.written += part.len() as u64;
            return self.to.write_all(part);
        }
        // A tar header needs the entry's size, which follows from the backup's description. So the parts are collected
        // until that description is complete.
        self.head.extend_from_slice(part);
        let Some(header) = self.head.get(..BLOCK) else { return Ok(()) };
        let info_bytes = tar::Header::from_byte_slice(header).entry_size()?;
        if ((self.head.len() - BLOCK) as u64) < info_bytes.min(INFO_BYTES_MAX) {
            return Ok(());
        }
        let head = std::mem::take(&mut self.head);
        let info = inspect(&*head).map_err(|bad| io::Error::new(io::ErrorKind::InvalidData, bad))?;
        // Each file of the backup takes a header block and whole blocks of content, and two blocks of zeros end it.
        let blocks = |bytes: u64| 1 + bytes.div_ceil(BLOCK as u64);
        let total_blocks =
            info.files.iter().fold(blocks(info_bytes) + 2, |sum, file| sum.saturating_add(blocks(file.bytes)));
        let bytes = total_blocks.saturating_mul(BLOCK as u64);
        self.entries += 1;
        self.write_header(&machine_entry(self.entries), bytes)?;
        self.current = Some(CurrentEntry { info, bytes, written: 0, hasher: Sha256::new() });
        self.write_part(&head)
    }

    /// Ends a machine's backup. Returns its description, and its line for the contents.
    ///
    /// # Errors
    ///
    /// If it has another size than it describes.
    pub fn end_machine(&mut self, replicas: u32) -> io::Result<(BackupInfo, SavedMachine)> {
        let Some(CurrentEntry { info, bytes, hasher, .. }) = self.current.take().filter(|it| it.written == it.bytes)
        else {
            return Err(io::Error::other("the host's answer has another size than it describes"));
        };
        self.sums += &sum_line(Digest(hasher.finalize().into()), &machine_entry(self.entries));
        let name = info.machine.clone();
        let module = info.module.clone();
        let origin = info.origin.clone();
        let index = info.index;
        let entry = self.entries;
        Ok((info, SavedMachine { name, replicas, index, module, entry, bytes, origin, ..SavedMachine::default() }))
    }

    /// Writes the file of a segment, between two machines. Returns its number.
    ///
    /// # Errors
    ///
    /// If it cannot be written.
    pub fn write_log(&mut self, segment: &[u8]) -> io::Result<usize> {
        if self.logs == LOGS_MAX {
            return Err(io::Error::other("the machines have applied too many entries during the backup"));
        }
        self.logs += 1;
        self.append(&log_entry(self.logs), segment).map(|()| self.logs)
    }

    /// Completes the file.
    ///
    /// # Errors
    ///
    /// If it cannot be written.
    pub fn finish(mut self, info: &ClusterInfo) -> io::Result<()> {
        self.append(CONTENTS_ENTRY, &serde_json::to_vec_pretty(info)?)?;
        let sums = std::mem::take(&mut self.sums);
        self.append(SUMS_ENTRY, sums.as_bytes())?;
        self.to.write_all(&[0; 2 * BLOCK])?;
        self.to.flush()
    }

    /// Writes a whole entry, padded to full blocks, and adds its line to the sums.
    fn append(&mut self, name: &str, content: &[u8]) -> io::Result<()> {
        self.write_header(name, content.len() as u64)?;
        self.sums += &sum_line(Digest::of(content), name);
        self.to.write_all(content)?;
        self.to.write_all(&vec![0; content.len().next_multiple_of(BLOCK) - content.len()])
    }

    fn write_header(&mut self, name: &str, bytes: u64) -> io::Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_path(name)?;
        header.set_size(bytes);
        header.set_mode(0o600);
        header.set_cksum();
        self.to.write_all(header.as_bytes())
    }
}

fn sum_line(digest: Digest, name: &str) -> String {
    format!("{digest}  {name}\n")
}

/// Whether a file that begins with these bytes is a cluster's backup, and not a machine's.
#[must_use]
pub fn is_cluster_backup(beginning: &[u8]) -> bool {
    beginning.starts_with(FIRST_ENTRY.as_bytes())
}

/// Reads the contents of a cluster's backup, and checks that the file is complete. Skips the machines' data.
///
/// # Errors
///
/// The first problem that was found.
pub fn inspect_cluster_backup(backup: impl Read + Seek) -> Result<ClusterInfo, BadBackup> {
    let mut archive = tar::Archive::new(backup);
    let info = read_entries(archive.entries_with_seek()?, false)?;
    check_end(archive.into_inner()).map(|()| info)
}

/// Reads a whole backup of a cluster, and checks every machine in it.
///
/// # Errors
///
/// The first problem that was found.
pub fn verify_cluster_backup(backup: impl Read) -> Result<ClusterInfo, BadBackup> {
    let mut archive = tar::Archive::new(backup);
    let info = read_entries(archive.entries()?, true)?;
    check_end(archive.into_inner()).map(|()| info)
}

/// Checks the second block of zeros. The archive's reader stops after the first.
fn check_end(rest: impl Read) -> Result<(), BadBackup> {
    let mut end = Vec::new();
    rest.take(BLOCK as u64 + 1).read_to_end(&mut end)?;
    if end == [0; BLOCK] { Ok(()) } else { Err(damaged("its end is wrong: is the file complete?")) }
}

fn damaged(why: impl Into<String>) -> BadBackup {
    BadBackup::Damaged(why.into())
}

/// Reads the entries of a cluster's backup in their order, checks that they fit its contents and its sums, and returns
/// the contents with the positions of the entries. Only with `verify` are the large entries read and hashed.
fn read_entries<R: Read>(entries: tar::Entries<'_, R>, verify: bool) -> Result<ClusterInfo, BadBackup> {
    // Only plain entries: others could be expanded to any size.
    let mut entries = entries.raw(true);
    let mut next = || match entries.next() {
        Some(Ok(entry)) if entry.header().entry_type().is_file() => Ok(entry),
        Some(Err(error)) if error.raw_os_error().is_some() || error.kind() == io::ErrorKind::ConnectionAborted => {
            Err(BadBackup::from(error))
        }
        // The error of a damaged header would quote from it.
        _ => Err(damaged("an entry is missing or unreadable: is the file complete?")),
    };
    let first = read_small_entry(next()?, FIRST_ENTRY)?;
    let format =
        serde_json::from_slice::<Version>(&first).map_err(|error| BadBackup::Malformed(FIRST_ENTRY, error))?.format;
    if !(FORMAT..=FORMAT_WITH_LOGS).contains(&format) {
        return Err(BadBackup::Later(format));
    }
    // The name of each entry, and its SHA-256 if it was read.
    let mut sums = vec![(FIRST_ENTRY.to_owned(), Some(Digest::of(&first)))];
    let mut records_at = None;
    let mut machine_places = Vec::new();
    let mut log_places = Vec::new();
    let contents = loop {
        let entry = next()?;
        let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        let place = (entry.raw_file_position(), entry.size());
        let digest = if name == RECORDS_ENTRY && format != FORMAT && sums.len() == 1 {
            records_at = Some(place);
            verify.then(|| digest_of(entry)).transpose()?
        } else if format == FORMAT_WITH_RECORDS && records_at.is_none() {
            return Err(damaged(format!("{RECORDS_ENTRY} is missing")));
        } else if name == machine_entry(machine_places.len() + 1) && machine_places.len() < ENTRIES_MAX {
            machine_places.push(Some(place));
            verify.then(|| verify_machine(entry, &name)).transpose()?
        } else if name == log_entry(log_places.len() + 1) && log_places.len() < LOGS_MAX && format == FORMAT_WITH_LOGS {
            log_places.push(Some(place));
            verify.then(|| digest_of(entry)).transpose()?
        } else {
            break read_small_entry(entry, CONTENTS_ENTRY)?;
        };
        sums.push((name, digest));
    };
    sums.push((CONTENTS_ENTRY.to_owned(), Some(Digest::of(&contents))));
    check_sums(&read_small_entry(next()?, SUMS_ENTRY)?, &sums)?;
    if entries.next().is_some() {
        return Err(damaged("its end is wrong: is the file complete?"));
    }
    let mut info: ClusterInfo =
        serde_json::from_slice(&contents).map_err(|error| BadBackup::Malformed(CONTENTS_ENTRY, error))?;
    let mut names = BTreeSet::new();
    // Each entry's place is taken out when a machine names it, so that no two machines can name the same entry.
    for machine in &mut info.machines {
        let logs_at = machine.logs.iter().map(|number| log_places.get_mut(number.wrapping_sub(1))?.take());
        let lacking = || damaged(format!("the log of the machine {:?} is missing", machine.name));
        machine.logs_at = logs_at.collect::<Option<_>>().ok_or_else(lacking)?;
        match machine_places.get_mut(machine.entry.wrapping_sub(1)).and_then(Option::take) {
            Some((start, bytes)) if bytes == machine.bytes && names.insert(machine.name.clone()) => {
                machine.start = start
            }
            _ => return Err(damaged(format!("the machine {:?} is missing, or is listed twice", machine.name))),
        }
    }
    if names.is_empty() { Err(damaged("it has no machine")) } else { Ok(ClusterInfo { records_at, ..info }) }
}

/// The SHA-256 of an entry.
fn digest_of<R: Read>(entry: tar::Entry<'_, R>) -> Result<Digest, BadBackup> {
    let mut hashed = HashingReader { from: entry, hasher: Sha256::new(), bytes: 0, has_ended: false };
    io::copy(&mut hashed, &mut io::sink())?;
    Ok(Digest(hashed.hasher.finalize().into()))
}

/// The content of `cluster.json`. A later format may have other fields.
#[derive(Deserialize)]
struct Version {
    format: u32,
}

/// The content of a small entry, which must have this name.
fn read_small_entry<R: Read>(mut entry: tar::Entry<'_, R>, name: &str) -> Result<Vec<u8>, BadBackup> {
    if &*entry.path_bytes() != name.as_bytes() || entry.size() > INFO_BYTES_MAX {
        return Err(damaged(format!("{name} or a machine before it is missing")));
    }
    let mut text = Vec::new();
    entry.read_to_end(&mut text)?;
    if text.len() as u64 == entry.size() {
        Ok(text)
    } else {
        Err(damaged(format!("{name} ends early: is the file complete?")))
    }
}

/// Checks a machine's backup, and returns the SHA-256 of all its bytes.
fn verify_machine<R: Read>(entry: tar::Entry<'_, R>, name: &str) -> Result<Digest, BadBackup> {
    let size = entry.size();
    let mut hashed = HashingReader { from: entry, hasher: Sha256::new(), bytes: 0, has_ended: false };
    match read_backup(&mut hashed, None) {
        Ok(_) => drop(io::copy(&mut hashed, &mut io::sink())?),
        Err(_) if hashed.has_ended && hashed.bytes < size => {
            return Err(damaged(format!("{name} ends early: is the file complete?")));
        }
        Err(BadBackup::Damaged(why)) => return Err(damaged(format!("in {name}, {why}"))),
        Err(BadBackup::NoInfo) => return Err(damaged(format!("{name} is no backup of a machine"))),
        Err(other) => return Err(other),
    }
    Ok(Digest(hashed.hasher.finalize().into()))
}

/// Checks that the `text` of `SHA256SUMS` lists the entries in `sums` in their order, each with its digest if that was
/// computed.
fn check_sums(text: &[u8], sums: &[(String, Option<Digest>)]) -> Result<(), BadBackup> {
    let text = String::from_utf8_lossy(text);
    let mut lines = text.lines();
    for (name, found) in sums {
        match lines.next().and_then(|line| line.split_once("  ")).filter(|(_, listed)| listed == name) {
            None => {
                return Err(damaged(format!("it has other entries than {SUMS_ENTRY} lists: a machine may be missing")));
            }
            Some((sum, _)) if found.is_some_and(|found| found.to_string() != sum) => {
                return Err(damaged(format!("{name} has another SHA-256 than in {SUMS_ENTRY}")));
            }
            Some(_) => {}
        }
    }
    Ok(())
}

/// Hashes and counts what is read.
struct HashingReader<R> {
    from: R,
    hasher: Sha256,
    bytes: u64,
    has_ended: bool,
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let read = self.from.read(to)?;
        self.hasher.update(to.get(..read).unwrap_or_default());
        self.bytes += read as u64;
        self.has_ended |= read == 0 && !to.is_empty();
        Ok(read)
    }
}
