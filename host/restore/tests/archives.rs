//! Replays of archives that other engines have written: real machines, backups and segments, without a cluster.
//!
//! An engine that charges twice as much rejects what one with half the limits rejects. So these tests get an engine
//! that accounts differently by changing the limits in the unpacked backup.

use std::{
    fs,
    ops::RangeInclusive,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use prost::Message as _;
use telegraft_machine::{
    BackupInfo, BackupLabel, HostEnvironment, MachineOptions, MachineReader, Segment, SqliteMachine, back_up,
    engine_name, open_with, read_backup,
};
use telegraft_ports::{Digest, Machine as _, Outcome, cause::Limit};
use telegraft_proto::{
    internal::{
        Activate, Call, Checkpoint, Command, DigestReport, Limits, ModuleChunk, RunSql, SetLimits, command::Body,
    },
    kv::PutRequest,
};
use telegraft_raft::{Entry, EntryKind, Index, MemStorage};
use telegraft_restore::roll_forward::{ReplayError, RollForward};
use telegraft_sqlite::Database;
use telegraft_wasm::{Compiler, CompilerOptions, Cost};
use tempfile::TempDir;

const OTHER_ENGINE: &str = "wasmtime 1.0.0, sqlite 3.0.0, another processor, settings 9999";
const ORIGIN: &str = "cluster.1";

/// One compiler for all machines, because each engine reserves much address space.
fn compiler() -> &'static Compiler {
    static COMPILER: OnceLock<(Compiler, TempDir)> = OnceLock::new();
    let (compiler, _) = COMPILER.get_or_init(|| {
        let folder = tempfile::tempdir().unwrap();
        let cache = telegraft_wasm::shared_modules_folder().unwrap_or_else(|| folder.path().to_owned());
        (Compiler::new(CompilerOptions::new(cache)).unwrap(), folder)
    });
    compiler
}

#[derive(Debug)]
struct Host;

impl HostEnvironment for Host {
    fn shares_chunks(&self) -> bool {
        true
    }

    fn trial_reserve_bytes(&self) -> u64 {
        0
    }
}

/// A replica on a host, with its log.
struct Replica {
    machine: SqliteMachine,
    reader: MachineReader,
    engine: &'static str,
    log: MemStorage,
    folder: TempDir,
}

impl Replica {
    /// A replica to which the key-value module is uploaded.
    fn without_module(engine: &'static str) -> Self {
        let mut replica = Self::open(engine, MemStorage::new(), tempfile::tempdir().unwrap());
        let data = Bytes::from_static(telegraft_modules::KV);
        let chunk = ModuleChunk { digest: module_digest(), size: data.len() as u64, data, ..ModuleChunk::default() };
        replica.apply(Body::ModuleChunk(chunk)).unwrap();
        replica
    }

    fn new(engine: &'static str) -> Self {
        let mut replica = Self::without_module(engine);
        replica.apply(activation()).unwrap();
        replica
    }

    fn open(engine: &'static str, log: MemStorage, folder: TempDir) -> Self {
        let options = MachineOptions { engine: engine.to_owned(), host: Some(Arc::new(Host)), ..Default::default() };
        let (machine, reader) = open_with(compiler().clone(), folder.path(), options).unwrap();
        Self { machine, reader, engine, log, folder }
    }

    /// Closes the machine, lets `meanwhile` change its folder, and opens it again.
    fn restart(self, meanwhile: impl FnOnce(&Path)) -> Self {
        let Self { machine, reader, engine, log, folder } = self;
        drop((machine, reader));
        meanwhile(folder.path());
        Self::open(engine, log, folder)
    }

    fn index(&self) -> Index {
        self.machine.applied_index()
    }

    fn apply(&mut self, body: Body) -> Outcome {
        self.apply_batch([body]).remove(0)
    }

    fn apply_batch(&mut self, bodies: impl IntoIterator<Item = Body>) -> Vec<Outcome> {
        let mut entries = Vec::new();
        for (index, body) in (self.index() + 1..).zip(bodies) {
            let command = Command { time_us: index, origin: 1, body: Some(body), ..Command::default() };
            entries.push(Entry { term: 1, index, kind: EntryKind::Normal, data: command.encode_to_vec().into() });
        }
        self.log.append(&entries).unwrap();
        self.machine.apply(&entries).unwrap()
    }

    /// Applies a checkpoint of one voter. Returns this replica's report, which is to be applied later.
    fn checkpoint(&mut self) -> Body {
        self.apply(Body::Checkpoint(Checkpoint { voters: 1, voter_ids: vec![1] })).unwrap();
        let proposal = Command::decode(self.machine.take_proposals().remove(0)).unwrap();
        let Some(Body::DigestReport(report)) = proposal.body else { panic!("{proposal:?}") };
        Body::DigestReport(DigestReport { host_id: 1, ..report })
    }

    fn back_up(&self) -> Backup {
        let scratch = tempfile::tempdir().unwrap();
        let label =
            BackupLabel { cluster: "cluster", machine: "main", origin: ORIGIN, possibly_old: false, held: false };
        let mut file = Vec::new();
        let info = back_up(&self.reader, scratch.path(), 0, label, &mut file, &|| false).unwrap();
        Backup { file, info }
    }

    /// The segment of these entries, as it is read from the archive.
    fn segment(&self, entries: RangeInclusive<Index>) -> Segment {
        let segment = Segment::of_log(&self.log, entries, Some(&self.reader.outcomes()), |_| Ok(None)).unwrap();
        Segment::read(&*segment.encode(ORIGIN), ORIGIN).unwrap()
    }

    fn segment_after(&self, backup: &Backup) -> Segment {
        self.segment(backup.info.index + 1..=self.index())
    }

    /// The same as the releases up to 0.6.0 have written it.
    fn old_segment_after(&self, backup: &Backup) -> Segment {
        Segment::of_log(&self.log, backup.info.index + 1..=self.index(), None, |_| Ok(None)).unwrap()
    }

    /// The entries that have records.
    fn recorded_entries(&self) -> Vec<Index> {
        let records = (1..).zip(self.reader.outcomes().read(1..=self.index()));
        records.filter(|(_, record)| record.is_some()).map(|(index, _)| index).collect()
    }
}

struct Backup {
    file: Vec<u8>,
    info: BackupInfo,
}

impl Backup {
    /// Unpacks it, runs the SQL `change` on its database, and opens it for a replay.
    fn open(&self, change: &str) -> (TempDir, RollForward) {
        let folder = tempfile::tempdir().unwrap();
        let info = read_backup(&*self.file, Some((folder.path(), 0))).unwrap();
        change_database(folder.path(), change);
        let state = RollForward::open(compiler(), folder.path(), info).unwrap();
        (folder, state)
    }
}

fn change_database(folder: &Path, sql: &str) {
    let database = Database::open_writer(&folder.join("machine.db")).unwrap();
    database.host().execute_batch(sql).unwrap();
    database.close().unwrap();
}

fn replay(state: RollForward, segment: &Segment) -> Result<RollForward, ReplayError> {
    state.apply(segment, Index::MAX, &|_| {})
}

fn message<T>(result: Result<T, ReplayError>) -> String {
    let Err(error) = result else { panic!("the replay has found no difference") };
    assert!(error.differs, "{error:?}");
    error.why.to_string()
}

fn module_digest() -> Bytes {
    Bytes::copy_from_slice(&Digest::of(telegraft_modules::KV).0)
}

fn activation() -> Body {
    Body::Activate(Activate { digest: module_digest(), ..Activate::default() })
}

fn put(key: &str) -> Body {
    let request = PutRequest { key: key.to_owned(), value: Bytes::from_static(b"value") };
    Body::Call(Call { method: "kv.v1.Kv/Put".to_owned(), payload: request.encode_to_vec().into() })
}

fn statement(sql: &str) -> Body {
    Body::RunSql(RunSql { sql: sql.to_owned(), rows: 1, ..RunSql::default() })
}

/// A statement whose result depends on the row that [`EXTRA_ROW`] adds.
fn count_rows() -> Body {
    statement("INSERT INTO pairs SELECT CAST('count' AS BLOB), count(*), x'' FROM pairs")
}

/// Makes [`count_rows`] compute another result, like an engine that has corrected a bug. Its row id changes those of
/// no other rows.
const EXTRA_ROW: &str = "INSERT INTO pairs (rowid, key, version, value) VALUES (0, CAST('extra' AS BLOB), 1, x'')";

/// Archives `body` under a limit that it exceeds and under one that it does not. Replays each on an engine whose
/// accounting decides the other way.
fn check_replays_under_other_accounting(start: fn(&'static str) -> Replica, body: &Body, limit: Limit) {
    let mut measured = start(OTHER_ENGINE);
    measured.machine.measure(true);
    measured.apply(body.clone()).unwrap();
    let (_, Cost { fuel, sql_steps, .. }) = measured.machine.take_costs().pop().unwrap();
    let cost = if limit == Limit::Fuel { fuel } else { sql_steps };
    let too_little = cost / 2;
    let enough = cost * 3 / 2;
    for (archived, replayed) in [(too_little, enough), (enough, too_little)] {
        let mut replica = start(OTHER_ENGINE);
        let limits = match limit {
            Limit::Fuel => Limits { fuel: archived, ..Limits::default() },
            _ => Limits { sql_steps: archived, ..Limits::default() },
        };
        replica.apply(Body::SetLimits(SetLimits { limits: Some(limits) })).unwrap();
        let backup = replica.back_up();
        let rejection = replica.apply(body.clone()).err();
        assert_eq!(rejection.and_then(|rejection| rejection.cause.limit()), (archived < cost).then_some(limit));
        let next_backup = replica.back_up().info;
        let other_accounting = format!("UPDATE _telegraft_limits SET {} = {replayed}", limit.name());

        let (_folder, state) = backup.open(&other_accounting);
        let state = replay(state, &replica.segment_after(&backup)).unwrap();
        assert_eq!((state.confirmed(), state.in_doubt_through()), (replica.index(), None));
        assert!(state.compare_with(&next_backup).unwrap());

        let (_folder, state) = backup.open(&other_accounting);
        let state = replay(state, &replica.old_segment_after(&backup)).unwrap();
        let refusal = message(state.compare_with(&next_backup));
        assert!(refusal.contains(&format!("cannot reproduce entry {}:", replica.index())), "{refusal}");
    }
}

#[test]
fn the_archive_decides_whether_a_write_has_enough_fuel() {
    check_replays_under_other_accounting(Replica::new, &put("key"), Limit::Fuel);
}

#[test]
fn the_archive_decides_whether_a_write_a_statement_or_a_migration_has_enough_steps() {
    let long = statement(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000) \
         INSERT INTO pairs SELECT x'00', sum(i), x'' FROM n",
    );
    check_replays_under_other_accounting(Replica::new, &put("key"), Limit::SqlSteps);
    check_replays_under_other_accounting(Replica::new, &long, Limit::SqlSteps);
    check_replays_under_other_accounting(Replica::without_module, &activation(), Limit::SqlSteps);
}

#[test]
fn an_accepted_entry_that_needs_far_more_than_its_limit_is_named() {
    let mut replica = Replica::new(OTHER_ENGINE);
    let backup = replica.back_up();
    replica.apply(put("key")).unwrap();
    let (_folder, state) = backup.open("UPDATE _telegraft_limits SET sql_steps = 1");
    let refusal = message(replay(state, &replica.segment_after(&backup)).unwrap().check_records());
    assert!(refusal.contains("cannot reproduce entry 3:"), "{refusal}");
}

#[test]
fn a_rejection_that_aborts_its_transaction_is_recorded_with_the_entries_around_it() {
    let mut replica = Replica::new(OTHER_ENGINE);
    let backup = replica.back_up();
    let aborts = statement("INSERT OR ROLLBACK INTO pairs SELECT * FROM pairs");
    let outcomes = replica.apply_batch([put("a"), put("b"), aborts, put("c")]);
    assert_eq!(outcomes.iter().map(Result::is_ok).collect::<Vec<_>>(), [true, true, false, true]);
    assert_eq!(replica.recorded_entries(), [1, 2, 3, 4, 5, 6]);
    let (_folder, state) = backup.open("");
    let state = replay(state, &replica.segment_after(&backup)).unwrap();
    assert_eq!((state.confirmed(), state.in_doubt_through()), (6, None));
}

#[test]
fn another_result_names_its_entry_or_in_an_old_archive_the_entries_since_the_last_checkpoint() {
    let mut replica = Replica::new(OTHER_ENGINE);
    let backup = replica.back_up();
    replica.apply(put("a")).unwrap();
    let report = replica.checkpoint();
    replica.apply_batch([report, put("b"), count_rows(), put("c")]);
    let report = replica.checkpoint();
    replica.apply_batch([put("d"), report]);
    assert_eq!(replica.index(), 11);

    let (_folder, state) = backup.open(EXTRA_ROW);
    let refusal = message(replay(state, &replica.segment_after(&backup)));
    assert!(refusal.contains("cannot reproduce entry 7:") && refusal.contains("up to index 6:"), "{refusal}");
    assert!(refusal.contains(OTHER_ENGINE), "{refusal}");
    let (_folder, state) = backup.open(EXTRA_ROW);
    assert_eq!(replay(state, &replica.segment(3..=6)).unwrap().in_doubt_through(), None);

    let (_folder, state) = backup.open(EXTRA_ROW);
    let refusal = message(replay(state, &replica.old_segment_after(&backup)));
    assert!(refusal.contains("one of the entries 6 to 8:") && refusal.contains("up to index 5:"), "{refusal}");
}

#[test]
fn the_records_of_a_wrong_replica_count_only_until_a_later_digest_confirms_the_replay() {
    let mut right = Replica::new(engine_name());
    let backup = right.back_up();
    right.apply_batch([put("a"), put("b")]);
    let mut wrong = Replica::new(engine_name())
        .restart(|folder| change_database(folder, "UPDATE _telegraft_limits SET sql_steps = 1"));
    wrong.apply(put("a")).unwrap_err();

    let (_folder, state) = backup.open("");
    let state = replay(state, &wrong.segment(3..=3)).unwrap();
    assert_eq!(state.in_doubt_through(), Some(3));
    assert!(message(state.check_records()).contains("cannot reproduce entry 3:"));
    let state = replay(state, &right.segment(4..=4)).unwrap();
    assert_eq!((state.confirmed(), state.in_doubt_through()), (4, None));
    state.check_records().unwrap();
}

#[test]
fn each_release_has_its_rules_and_any_other_engine_has_those_of_today() {
    let reads_files = statement("INSERT INTO pairs SELECT x'00', count(*), x'' FROM _telegraft_files");
    for (engine, has_file_list) in [
        ("wasmtime 48.0.8, sqlite 3.54.1, x86_64, settings 3", false),
        ("wasmtime 48.0.8, sqlite 3.54.1, x86-64-v2, settings 13", false),
        ("wasmtime 48.0.12, sqlite 3.54.1, x86-64-v2, settings 16", false),
        ("wasmtime 48.0.12, sqlite 3.54.1, x86-64-v2, settings 18", false),
        ("wasmtime 48.0.12, sqlite 3.54.1, aarch64, settings 19, of a test", false),
        ("wasmtime 48.0.12, sqlite 3.54.1, aarch64, settings 20", true),
        ("wasmtime 48.0.12, sqlite 3.54.1, aarch64, settings 190", true),
        (OTHER_ENGINE, true),
        ("a name without a number", true),
    ] {
        assert_eq!(Replica::new(engine).apply(reads_files.clone()).is_ok(), has_file_list, "{engine}");
    }
}

/// The files with a machine's records, the oldest first.
fn outcome_files(machine: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> = fs::read_dir(machine.join("outcomes")).unwrap().map(|file| file.unwrap().path()).collect();
    files.sort();
    files
}

#[test]
fn records_outlast_a_restart_and_a_later_one_confirms_those_that_a_power_loss_has_torn() {
    let mut replica = Replica::new(OTHER_ENGINE);
    let backup = replica.back_up();
    replica.apply(put("a")).unwrap();
    let mut replica = replica.restart(|_| {});
    replica.apply(put("b")).unwrap();
    assert_eq!((replica.recorded_entries(), outcome_files(replica.folder.path()).len()), (vec![1, 2, 3, 4], 1));

    let mut replica = replica.restart(|folder| {
        let file = outcome_files(folder).remove(0);
        let mut bytes = fs::read(&file).unwrap();
        *bytes.iter_mut().nth_back(10).unwrap() ^= 1;
        fs::write(file, bytes).unwrap();
    });
    replica.apply(put("c")).unwrap();
    assert_eq!(replica.recorded_entries(), [1, 2, 3, 5]);

    let (_folder, state) = backup.open("");
    let state = replay(state, &replica.segment(3..=4)).unwrap();
    assert_eq!(state.in_doubt_through(), Some(4));
    assert!(state.unconfirmed_warning().is_some_and(|warning| warning.contains("after index 3,")));
    assert_eq!(replay(state, &replica.segment(5..=5)).unwrap().unconfirmed_warning(), None);
}

#[test]
fn a_rebuilt_replica_replaces_its_records() {
    let mut replica = Replica::new(OTHER_ENGINE);
    replica.apply_batch([put("a"), put("b")]);
    let mut wrong = Replica::new(OTHER_ENGINE).restart(|folder| change_database(folder, EXTRA_ROW));
    wrong.apply_batch([count_rows(), put("b"), put("c")]);

    // The state begins again at entry 1, beside the records of the wrong one.
    let folder = tempfile::tempdir().unwrap();
    fs::rename(wrong.folder.path().join("outcomes"), folder.path().join("outcomes")).unwrap();
    let mut rebuilt = Replica::open(OTHER_ENGINE, MemStorage::new(), folder);
    rebuilt.machine.apply(&replica.segment(1..=4).entries().collect::<Vec<_>>()).unwrap();
    assert_eq!(rebuilt.reader.outcomes().read(1..=5), replica.reader.outcomes().read(1..=5));
}

#[test]
fn a_machine_goes_on_without_records_while_they_cannot_be_written() {
    let mut replica = Replica::new(OTHER_ENGINE);
    let outcomes = replica.folder.path().join("outcomes");
    fs::remove_dir_all(&outcomes).unwrap();
    fs::write(&outcomes, "not a folder").unwrap();
    replica.apply(put("a")).unwrap();
    fs::remove_file(outcomes).unwrap();
    replica.apply(put("b")).unwrap();
    assert_eq!(replica.recorded_entries(), [4]);
}

#[test]
fn only_the_records_of_compacted_entries_are_removed() {
    let mut replica = Replica::without_module(OTHER_ENGINE);
    let empty = |index| Entry { term: 1, index, kind: EntryKind::Normal, data: Bytes::new() };
    replica.machine.apply(&(2..=40_000).map(empty).collect::<Vec<_>>()).unwrap();
    replica.machine.apply(&[empty(40_001)]).unwrap();
    let files = outcome_files(replica.folder.path());
    let second: Index = files[1].file_name().unwrap().to_str().unwrap().parse().unwrap();
    replica.reader.outcomes().remove_before(second - 1);
    assert_eq!(replica.recorded_entries(), Vec::from_iter(1..=40_001));
    replica.reader.outcomes().remove_before(second);
    assert_eq!(replica.recorded_entries(), Vec::from_iter(second..=40_001));
}
