//! Backups: archives with any entries and fitting or wrong checksums, and machines that continue from them. The same
//! within a cluster's backup. Segments of the archived log.
#![no_main]

use std::io::Cursor;

use arbitrary::Arbitrary;
use libfuzzer_sys::fuzz_target;
use telegraft_fuzz::{Damage, SOUND, damaged, folder, probe::compiler};
use telegraft_machine::{
    BackupFile, BackupInfo, ClusterInfo, ClusterWriter, SavedMachine, Segment, SnapshotFolder, bootstrap_from_backup,
    engine_name, inspect_backup, inspect_cluster_backup, open, read_backup, verify_cluster_backup,
};
use telegraft_ports::{Digest, Queries as _};

#[derive(Arbitrary, Debug)]
enum Input<'a> {
    Archive { index: Option<u64>, files: Vec<File<'a>>, damage: Option<Damage<'a>> },
    Any(&'a [u8]),
}

#[derive(Arbitrary, Debug)]
struct File<'a> {
    name: Name<'a>,
    content: Content<'a>,
    /// Its size in the description, if that is wrong.
    bytes: Option<u64>,
    kind: Option<u8>,
    /// Whether the description has the file.
    described: bool,
}

#[derive(Arbitrary, Debug)]
enum Name<'a> {
    Database,
    Kept(u8),
    /// A module, named by the digest of the file's content.
    Module,
    Other(&'a str),
}

#[derive(Arbitrary, Debug)]
enum Content<'a> {
    Database(Damage<'a>),
    Any(&'a [u8]),
}

/// Maximum length of a name in an archive's entry.
const NAME_BYTES_MAX: usize = 100;

fn archive(index: Option<u64>, files: &[File<'_>]) -> Vec<u8> {
    let mut described = Vec::new();
    let mut entries = Vec::new();
    for File { name, content, bytes, kind, described: is_described } in files {
        let content = match content {
            Content::Database(damage) => damaged(damage),
            Content::Any(bytes) => bytes.to_vec(),
        };
        let sha256 = Digest::of(&content).to_string();
        let name = match name {
            Name::Database => "machine.db".to_owned(),
            Name::Kept(number) => format!("kept-{number}.db"),
            Name::Module => format!("modules/{sha256}.wasm"),
            Name::Other(name) => (*name).to_owned(),
        };
        if *is_described {
            described.push(BackupFile { name: name.clone(), bytes: bytes.unwrap_or(content.len() as u64), sha256 });
        }
        entries.push((name, content, *kind));
    }
    let info = BackupInfo {
        format: 1,
        cluster: "c".to_owned(),
        machine: "m".to_owned(),
        index: index.unwrap_or(SOUND.meta.index),
        time_us: 0,
        engine: engine_name().to_owned(),
        module: String::new(),
        files: described,
        state: None,
        possibly_old: false,
        origin: String::new(),
        exchanges_calls: None,
        held: false,
    };
    let mut archive = tar::Builder::new(Vec::new());
    let info = ("backup.json".to_owned(), serde_json::to_vec(&info).expect("JSON"), None);
    for (name, content, kind) in [info].into_iter().chain(entries) {
        let mut header = tar::Header::new_gnu();
        // The library refuses names that an attacker would use.
        for (to, byte) in header.as_old_mut().name.iter_mut().zip(name.bytes().take(NAME_BYTES_MAX)) {
            *to = byte;
        }
        header.set_size(content.len() as u64);
        header.set_entry_type(kind.map_or(tar::EntryType::Regular, tar::EntryType::new));
        header.set_cksum();
        archive.append(&header, &*content).expect("memory for an archive");
    }
    archive.into_inner().expect("memory for an archive")
}

/// A cluster's backup that has a machine's twice. Its contents may name a wrong `entry` for the second.
fn in_a_cluster(backup: &[u8], entry: Option<u64>) -> std::io::Result<Vec<u8>> {
    let mut file = Vec::new();
    let mut machines = Vec::new();
    let mut writer = ClusterWriter::begin(&mut file, entry.map(|_| &b"records"[..]))?;
    for (name, entry) in [("a", None), ("b", entry)] {
        backup.chunks(700).try_for_each(|part| writer.write_part(part))?;
        let (_, saved) = writer.end_machine(3)?;
        let entry = entry.map_or(saved.entry, |entry| entry as usize);
        machines.push(SavedMachine { name: name.to_owned(), entry, ..saved });
    }
    writer.finish(ClusterInfo { cluster: "c".to_owned(), machines, ..ClusterInfo::default() })?;
    Ok(file)
}

/// Reads bytes as a cluster's backup. If that is accepted, each machine is where the contents say.
fn read_as_cluster(bytes: &[u8]) {
    let inspected = inspect_cluster_backup(Cursor::new(bytes));
    let Ok(info) = verify_cluster_backup(bytes) else { return };
    assert!(inspected.is_ok());
    for SavedMachine { backup_at, .. } in info.machines {
        let ranges: Vec<&[u8]> =
            backup_at.iter().map(|&(start, size)| &bytes[start as usize..(start + size) as usize]).collect();
        assert!(read_backup(&*ranges.concat(), None).is_ok());
    }
}

/// Reads bytes as a segment, and as the content of one whose head and checksum fit.
fn read_as_segment(bytes: &[u8]) {
    let mut sealed = b"TGLOGSEG\0\0\0\x01\0\0\0\0".to_vec();
    sealed.extend_from_slice(bytes);
    sealed.extend(Digest::of(&sealed).0);
    for file in [bytes, sealed.as_slice()] {
        if let Ok(segment) = Segment::read(file, "") {
            let _ = (segment.indexes(), segment.time_us(), segment.first_after(0));
            assert_eq!(segment.encode(""), file);
        }
    }
}

fuzz_target!(|input: Input<'_>| {
    let backup = match input {
        Input::Archive { index, files, damage } => {
            let mut archive = archive(index, &files);
            let mut cluster = in_a_cluster(&archive, index).unwrap_or_default();
            if let Some(damage) = damage {
                damage.apply(&mut archive);
                damage.apply(&mut cluster);
            }
            read_as_cluster(&cluster);
            archive
        }
        Input::Any(bytes) => {
            read_as_segment(bytes);
            read_as_cluster(bytes);
            bytes.to_vec()
        }
    };
    let _ = inspect_backup(&*backup);
    let folder = folder();
    let restored = folder.path().join("restored");
    let Ok(info) = read_backup(&*backup, Some((&restored, 0))) else { return };
    if bootstrap_from_backup(&restored, &info, 1, 0).is_ok()
        && let Ok((_machine, reader)) = open(compiler(), &restored)
    {
        let _ = reader.query("q", b"SELECT count(*) FROM t");
        let _ = SnapshotFolder::new(&restored).take(&reader, 0);
    }
});
