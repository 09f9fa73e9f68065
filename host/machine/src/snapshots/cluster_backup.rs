//! Backups of a cluster: the backups of all its machines in one file. This module has the format and its reader, and
//! [`super::cluster_writer`] writes it.
//!
//! It is a tar archive with plain entries in this order, which can be written without going back:
//!
//! | entry | what |
//! |---|---|
//! | `cluster.json` | `format`: the version of this format |
//! | `records.bin` | always in format 2, and maybe in later ones: the cluster's records, which `telegraft-directory` reads |
//! | `machines/N.tar` | the backup of a machine ([`super::backup`]); from format 4 on without the entries of its modules. N counts from 1 |
//! | `modules/DIGEST.wasm` | from format 4 on: a module, once, after the first machine that has it |
//! | `logs/N.seg` | from format 3 on, among the machines: a [segment](super::segment) that continues a machine's backup |
//! | `contents.json` | a [`ClusterInfo`]: which entries belong to which machine |
//! | `SHA256SUMS` | for each entry above a line: its SHA-256 in hexadecimal, two spaces, its name |
//!
//! A machine's entry is itself a tar archive. With the entries of its modules appended, it is a complete backup.
//!
//! No name in the file is ever used as a path.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Read, Seek},
};

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use telegraft_ports::Digest;
use telegraft_raft::Index;

use super::backup::{BackupFile, BackupInfo, BadBackup, module_of, read_backup, read_backup_without_modules};
use crate::state::limits::MODULE_BYTES_MAX;

/// The version of this format that is written. It has each module once.
pub(super) const FORMAT: u32 = 4;
/// The versions that earlier releases wrote.
const FIRST_FORMAT: u32 = 1;
const FORMAT_WITH_RECORDS: u32 = 2;
const FORMAT_WITH_LOGS: u32 = 3;
pub(super) const FIRST_ENTRY: &str = "cluster.json";
pub(super) const RECORDS_ENTRY: &str = "records.bin";
pub(super) const CONTENTS_ENTRY: &str = "contents.json";
pub(super) const SUMS_ENTRY: &str = "SHA256SUMS";
/// Maximum number of machines' entries: a few times the machines of a cluster, since some may be replaced meanwhile.
const ENTRIES_MAX: usize = 50_000;
/// Maximum number of segments. Their sums must fit into one small entry.
pub(super) const LOGS_MAX: usize = 100_000;
/// Maximum number of different modules. Their sums must fit into that entry too.
pub(super) const MODULES_MAX: usize = 250_000;
/// Maximum size of a small entry, which is read into memory: the contents, or the sums.
pub(super) const SMALL_ENTRY_BYTES_MAX: u64 = 64 << 20;
/// The unit of a tar archive, in bytes.
pub(super) const BLOCK: usize = 512;
/// Size of the two blocks of zeros that end a tar archive.
pub(super) const END_BYTES: u64 = 2 * BLOCK as u64;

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
    /// Total size of the modules' entries; 0 before format 4.
    #[serde(default)]
    pub module_bytes: u64,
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
    /// Its modules, as positions among the file's entries `modules/DIGEST.wasm`, from 1. Empty before format 4.
    #[serde(default)]
    pub modules: Vec<usize>,
    /// The ranges of the file that make up its complete backup: their beginnings and sizes. A reader finds this out.
    #[serde(skip)]
    pub backup_at: Vec<(u64, u64)>,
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

pub(super) fn log_entry(number: usize) -> String {
    format!("logs/{number}.seg")
}

pub(super) fn machine_entry(number: usize) -> String {
    format!("machines/{number}.tar")
}

/// The space that an entry of this size takes in a tar archive: a block for its header, and whole blocks of content.
pub(super) fn bytes_in_archive(content_bytes: u64) -> u64 {
    (1 + content_bytes.div_ceil(BLOCK as u64)).saturating_mul(BLOCK as u64)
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

/// The entries between `cluster.json` and `contents.json`, as a reader has found them.
#[derive(Default)]
struct FoundEntries {
    records_at: Option<(u64, u64)>,
    /// An entry is taken out when a machine names it, so that no two machines can name the same one.
    machines: Vec<Option<FoundMachine>>,
    logs: Vec<Option<(u64, u64)>>,
    modules: Vec<FoundModule>,
}

struct FoundMachine {
    start: u64,
    bytes: u64,
    /// The [fingerprint](fingerprint_of) of the modules that it describes, if it was read and lacks their entries.
    modules_fingerprint: Option<Digest>,
}

struct FoundModule {
    digest: Digest,
    start: u64,
    bytes: u64,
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
    if !(FIRST_FORMAT..=FORMAT).contains(&format) {
        return Err(BadBackup::Later(format));
    }
    let may_have_logs = format >= FORMAT_WITH_LOGS;
    let shares_modules = format == FORMAT;
    // The name of each entry, and its SHA-256 if it was read.
    let mut sums = vec![(FIRST_ENTRY.to_owned(), Some(Digest::of(&first)))];
    let mut found = FoundEntries::default();
    let contents = loop {
        let entry = next()?;
        let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        let start = entry.raw_file_position();
        let bytes = entry.size();
        let digest = if name == RECORDS_ENTRY && format != FIRST_FORMAT && sums.len() == 1 {
            found.records_at = Some((start, bytes));
            verify.then(|| digest_of(entry, &name)).transpose()?
        } else if format == FORMAT_WITH_RECORDS && found.records_at.is_none() {
            return Err(damaged(format!("{RECORDS_ENTRY} is missing")));
        } else if name == machine_entry(found.machines.len() + 1) && found.machines.len() < ENTRIES_MAX {
            let (digest, info) = verify.then(|| verify_machine(entry, &name, shares_modules)).transpose()?.unzip();
            let modules_fingerprint = if shares_modules { info.as_ref().map(described_fingerprint) } else { None };
            found.machines.push(Some(FoundMachine { start, bytes, modules_fingerprint }));
            digest
        } else if name == log_entry(found.logs.len() + 1) && found.logs.len() < LOGS_MAX && may_have_logs {
            found.logs.push(Some((start, bytes)));
            verify.then(|| digest_of(entry, &name)).transpose()?
        } else if let Some(digest) = module_of(&name)
            && found.modules.len() < MODULES_MAX
            && bytes <= MODULE_BYTES_MAX
            && shares_modules
        {
            if verify && digest_of(entry, &name)? != digest {
                return Err(damaged(format!(
                    "{name} has another SHA-256 than in its name, so no machine with this module can be restored"
                )));
            }
            found.modules.push(FoundModule { digest, start, bytes });
            Some(digest)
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
    for machine in &mut info.machines {
        if !names.insert(machine.name.clone()) {
            return Err(damaged(format!("the machine {:?} is listed twice", machine.name)));
        }
        found.locate(machine)?;
    }
    if names.is_empty() {
        return Err(damaged("it has no machine"));
    }
    info.records_at = found.records_at;
    info.module_bytes = found.modules.iter().map(|module| module.bytes).sum();
    Ok(info)
}

impl FoundEntries {
    /// Fills in where the backup and the log of a machine are.
    fn locate(&mut self, machine: &mut SavedMachine) -> Result<(), BadBackup> {
        let missing = |what: &str| damaged(format!("{what} of the machine {:?} is missing", machine.name));
        let logs_at = machine.logs.iter().map(|number| self.logs.get_mut(number.wrapping_sub(1))?.take());
        let logs_at = logs_at.collect::<Option<Vec<_>>>().ok_or_else(|| missing("the log"))?;

        let entry = self.machines.get_mut(machine.entry.wrapping_sub(1)).and_then(Option::take);
        let entry = entry.filter(|entry| entry.bytes == machine.bytes).ok_or_else(|| missing("the entry"))?;

        let modules = machine.modules.iter().map(|number| self.modules.get(number.wrapping_sub(1)));
        let modules = modules.collect::<Option<Vec<_>>>().ok_or_else(|| missing("a module"))?;
        let listed_fingerprint = fingerprint_of(modules.iter().map(|module| (module.digest, module.bytes)));
        if entry.modules_fingerprint.is_some_and(|described| described != listed_fingerprint) {
            return Err(missing("a module"));
        }

        machine.logs_at = logs_at;
        machine.backup_at = ranges_of_backup(&entry, &modules);
        Ok(())
    }
}

/// The ranges of the file that make up a machine's complete backup: its entry, with its `modules` before the end.
fn ranges_of_backup(entry: &FoundMachine, modules: &[&FoundModule]) -> Vec<(u64, u64)> {
    if modules.is_empty() {
        return vec![(entry.start, entry.bytes)];
    }
    let bytes_before_end = entry.bytes.saturating_sub(END_BYTES);
    let mut ranges = vec![(entry.start, bytes_before_end)];
    // A module has the same name in both archives, so its header is taken along.
    ranges.extend(modules.iter().map(|module| (module.start - BLOCK as u64, bytes_in_archive(module.bytes))));
    ranges.push((entry.start + bytes_before_end, entry.bytes - bytes_before_end));
    ranges
}

/// A hash of the digests and sizes of modules. A reader keeps this for each machine instead of the list, so that its
/// memory does not grow with the descriptions in the file.
fn fingerprint_of(modules: impl Iterator<Item = (Digest, u64)>) -> Digest {
    let mut hasher = Sha256::new();
    for (digest, bytes) in modules {
        hasher.update(digest.0);
        hasher.update(bytes.to_be_bytes());
    }
    Digest(hasher.finalize().into())
}

/// The fingerprint of the modules in a machine's description.
fn described_fingerprint(info: &BackupInfo) -> Digest {
    fingerprint_of(info.files.iter().filter_map(|file| Some((module_of(&file.name)?, file.bytes))))
}

/// The SHA-256 of an entry.
fn digest_of<R: Read>(entry: tar::Entry<'_, R>, name: &str) -> Result<Digest, BadBackup> {
    let size = entry.size();
    let mut hashed = HashingReader { from: entry, hasher: Sha256::new(), bytes: 0, has_ended: false };
    io::copy(&mut hashed, &mut io::sink())?;
    if hashed.bytes < size {
        return Err(damaged(format!("{name} ends early: is the file complete?")));
    }
    Ok(Digest(hashed.hasher.finalize().into()))
}

/// The content of `cluster.json`. A later format may have other fields.
#[derive(Deserialize)]
struct Version {
    format: u32,
}

/// The content of a small entry, which must have this name.
fn read_small_entry<R: Read>(mut entry: tar::Entry<'_, R>, name: &str) -> Result<Vec<u8>, BadBackup> {
    if &*entry.path_bytes() != name.as_bytes() || entry.size() > SMALL_ENTRY_BYTES_MAX {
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

/// Checks a machine's entry. Returns the SHA-256 of all its bytes, and its description.
fn verify_machine<R: Read>(
    entry: tar::Entry<'_, R>,
    name: &str,
    shares_modules: bool,
) -> Result<(Digest, BackupInfo), BadBackup> {
    let size = entry.size();
    let mut hashed = HashingReader { from: entry, hasher: Sha256::new(), bytes: 0, has_ended: false };
    let read = if shares_modules { read_shared_machine(&mut hashed) } else { read_backup(&mut hashed, None) };
    let info = match read {
        Ok(info) => info,
        Err(_) if hashed.has_ended && hashed.bytes < size => {
            return Err(damaged(format!("{name} ends early: is the file complete?")));
        }
        Err(BadBackup::Damaged(why)) => return Err(damaged(format!("in {name}, {why}"))),
        Err(BadBackup::NoInfo) => return Err(damaged(format!("{name} is no backup of a machine"))),
        Err(other) => return Err(other),
    };
    io::copy(&mut hashed, &mut io::sink())?;
    Ok((Digest(hashed.hasher.finalize().into()), info))
}

/// Checks a machine's entry that lacks its modules, and that it becomes a complete backup with them.
fn read_shared_machine(mut entry: impl Read) -> Result<BackupInfo, BadBackup> {
    let info = read_backup_without_modules(&mut entry)?;
    // The modules are put in before the last two blocks, so the end must be exactly there.
    check_end(entry)?;
    let is_misnamed = |file: &&BackupFile| module_of(&file.name).is_some_and(|it| it.to_string() != file.sha256);
    match info.files.iter().find(is_misnamed) {
        Some(file) => Err(damaged(format!("{} has another SHA-256 than in the description", file.name))),
        None => Ok(info),
    }
}

/// Checks that the `text` of `SHA256SUMS` lists the entries in `sums` in their order, each with its digest if that was
/// computed.
fn check_sums(text: &[u8], sums: &[(String, Option<Digest>)]) -> Result<(), BadBackup> {
    let text = String::from_utf8_lossy(text);
    let mut lines = text.lines();
    for (name, found) in sums {
        let (sum, listed) = lines.next().and_then(|line| line.split_once("  ")).unwrap_or_default();
        if listed != name {
            return Err(damaged(match module_of(listed) {
                Some(_) => format!("{listed} is missing, so no machine with this module can be restored"),
                None => format!("it has other entries than {SUMS_ENTRY} lists: a machine may be missing"),
            }));
        }
        if found.is_some_and(|found| found.to_string() != sum) {
            return Err(damaged(format!("{name} has another SHA-256 than in {SUMS_ENTRY}")));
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
