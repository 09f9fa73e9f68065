//! Uploaded files: no write refers to one that is missing, and each that nothing needs ends as a deleted row.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
        mpsc,
    },
    time::Duration,
};

use prost::Message as _;
use telegraft_fixtures::ORDERS;
use telegraft_machine::{
    BackupLabel, Export,
    FileState::{self, Attached, Deleted, Kept, Reserved, Uploaded},
    Linker,
    LiveLane::Quick,
    LiveReads, Read, StoredFile, back_up, bootstrap_from_backup, read_backup,
};
use telegraft_ports::{Cancellation, Code};
use telegraft_proto::internal::{
    ChangeFiles, ChangedFiles, CommitFile, ExpireFiles, ForgetFiles, Limits, Remove, ReserveFile, RunSql,
    change_files::Change,
    changed_files::Outcome::{self, Done, Gone, OverQuota},
    command::Body,
    rollback::Way,
};
use telegraft_sqlite::Value;

use crate::{
    probe::{PROBE, Rig, activation, call, code, command, set},
    rollback::back_to,
};

const LIST: &str = "orders.v1.Papers/List";
/// The time that a file waits for its next step. Each entry takes one microsecond.
const LASTS_US: u64 = 1_000;

fn papers() -> Rig {
    let mut rig = Rig::empty();
    rig.install(ORDERS, false);
    rig
}

fn body(change: Change) -> Body {
    Body::ChangeFiles(ChangeFiles { change: Some(change) })
}

fn change(rig: &mut Rig, change: Change) -> Outcome {
    ChangedFiles::decode(rig.one(body(change)).unwrap()).unwrap().outcome()
}

fn reserve(id: &str, size: u64) -> Change {
    Change::Reserve(ReserveFile { id: id.into(), size, quota_bytes: 100, lasts_us: LASTS_US, ..Default::default() })
}

fn commit(id: &str, size: u64) -> Change {
    Change::Commit(CommitFile { id: id.into(), size, sha256: "ab".into(), lasts_us: LASTS_US, ..Default::default() })
}

fn forget(ids: &[&str]) -> Change {
    Change::Forget(ForgetFiles { ids: ids.iter().map(|id| (*id).to_owned()).collect() })
}

fn upload(rig: &mut Rig, id: &str) {
    assert_eq!([change(rig, reserve(id, 10)), change(rig, commit(id, 10))], [Done; 2]);
}

/// A write with an `orders.v1.Change`.
fn write(method: &str, id: &str, fails: bool) -> Body {
    call(&format!("orders.v1.Papers/{method}"), [id.to_owned().encode_to_vec(), vec![0x10, u8::from(fails)]].concat())
}

fn attach_new(rig: &mut Rig, id: &str) {
    upload(rig, id);
    rig.one(write("Attach", id, false)).unwrap();
}

/// The states of all files, by their ids. Also checks their totals.
fn states(rig: &Rig) -> Vec<FileState> {
    let files = rig.reader.files("", 100).unwrap();
    let totals = rig.reader.file_totals();
    for state in FileState::ALL {
        let sizes = Vec::from_iter(files.iter().filter(|file| file.state == state).map(|file| file.size));
        assert_eq!((totals.count(state), totals.bytes(state)), (sizes.len() as u64, sizes.iter().sum::<u64>()));
    }
    files.iter().map(|file| file.state).collect()
}

#[test]
fn only_a_complete_upload_is_attached_and_only_once_and_a_failed_write_changes_nothing() {
    let mut rig = papers();
    assert_eq!(code(&rig.one(write("Attach", "a", false))), Some(Code::NotFound));
    change(&mut rig, reserve("a", 10));
    for (entry, refusal, state) in [
        (write("Attach", "a", false), Some(Code::NotFound), Reserved),
        (body(commit("a", 11)), Some(Code::InvalidArgument), Reserved),
        (body(commit("a", 7)), None, Uploaded),
        (body(Change::Abandon("a".into())), None, Uploaded),
        (write("Attach", "a", true), Some(Code::Aborted), Uploaded),
        (write("Attach", "a", false), None, Attached),
        (body(commit("a", 7)), None, Attached),
        (write("Attach", "a", false), Some(Code::NotFound), Attached),
        (write("Delete", "a", true), Some(Code::Aborted), Attached),
        (body(forget(&["a"])), None, Attached),
        (write("Delete", "a", false), None, Deleted),
        (body(reserve("a", 10)), None, Deleted),
        (body(commit("a", 7)), None, Deleted),
        (write("Attach", "a", false), Some(Code::NotFound), Deleted),
    ] {
        assert_eq!((code(&rig.one(entry.clone())), states(&rig)), (refusal, vec![state]), "{entry:?}");
    }
    assert_eq!(rig.reader.file("a").unwrap().unwrap().size, 7);
}

#[test]
fn uploads_share_the_quota_until_they_are_abandoned_or_expire() {
    let mut rig = papers();
    attach_new(&mut rig, "a");
    upload(&mut rig, "b");
    let changes = [reserve("c", 50), reserve("c", 50), reserve("d", 50), Change::Abandon("c".into()), reserve("d", 80)];
    assert_eq!(changes.map(|one| change(&mut rig, one)), [Done, Done, OverQuota, Done, Done]);

    let mut rig = rig.reopen();
    let late = command(2 * LASTS_US, write("Attach", "b", false));
    assert!(rig.reader.file_totals().expires_us.unwrap() < late.time_us);
    assert_eq!((code(&rig.command(late)), change(&mut rig, commit("d", 80))), (Some(Code::NotFound), Gone));
    assert_eq!(change(&mut rig, reserve("e", 90)), Done);
    assert_eq!(states(&rig), [Attached, Deleted, Deleted, Deleted, Reserved]);
    rig.command(command(4 * LASTS_US, body(Change::Expire(ExpireFiles {})))).unwrap();
    let before = rig.reader.data_bytes();
    change(&mut rig, forget(&["a", "b", "c", "d", "e", "f"]));
    assert_eq!((states(&rig), before - rig.reader.data_bytes()), (vec![Attached], 4 * 512));
}

#[test]
fn the_rows_of_empty_files_end_at_the_limit_of_the_data_in_any_batches() {
    let [mut whole, mut singly] = [papers(), papers()];
    let limit = Limits { database_bytes: whole.reader.data_bytes() + 200 * 512, ..Limits::default() };
    let entries = Vec::from_iter([set(limit)].into_iter().chain((0..=200).map(|id| body(reserve(&id.to_string(), 0)))));
    let outcomes = whole.batch(entries.clone());
    assert_eq!((code(&outcomes[200]), code(&outcomes[201])), (None, Some(Code::ResourceExhausted)));
    assert_eq!(Vec::from_iter(entries.into_iter().map(|entry| singly.one(entry))), outcomes);
    assert_eq!((whole.digest(), whole.reader.effect_digest()), (singly.digest(), singly.reader.effect_digest()));
}

#[test]
fn a_deleted_file_stays_while_a_rollback_can_bring_back_its_row() {
    let mut rig = papers();
    let probe = PROBE.build();
    // A module with another name makes the machine keep its state.
    let keep_state = |rig: &mut Rig| {
        rig.install(&probe, false);
        rig.one(activation(ORDERS, false)).unwrap();
    };
    attach_new(&mut rig, "a");
    let before = rig.reader.data_bytes();
    keep_state(&mut rig);
    attach_new(&mut rig, "b");
    attach_new(&mut rig, "c");
    rig.batch([write("Delete", "a", false), write("Delete", "b", false), body(forget(&["a"]))]);
    assert_eq!(states(&rig), [Kept, Deleted, Attached]);
    rig.one(back_to(&probe, Way::Unspecified)).unwrap();
    rig.one(back_to(ORDERS, Way::KeptState)).unwrap();
    assert_eq!((states(&rig), rig.reader.data_bytes()), (vec![Attached, Deleted, Deleted], before + 2 * 512));

    keep_state(&mut rig);
    rig.one(write("Delete", "a", false)).unwrap();
    let index = rig.next();
    rig.one(Body::Remove(Remove { rollbacks: Some(0), ..Remove::default() })).unwrap();
    assert_eq!((states(&rig), rig.reader.file("a").unwrap().unwrap().index), (vec![Deleted; 3], index));
}

/// The first column of a statement's rows, which has texts.
fn selected(rig: &Rig, sql: &str) -> Vec<String> {
    let (_, result) = rig.reader.select(sql, &Cancellation::default()).unwrap().unwrap();
    let text = |value| if let Value::Text(text) = value { text } else { panic!("{value:?} is no text") };
    result.unwrap().rows.values.into_iter().map(text).collect()
}

fn statement(sql: &str) -> Body {
    Body::RunSql(RunSql { sql: sql.to_owned(), rows: 1, ..RunSql::default() })
}

#[test]
fn sql_lists_the_attached_files_and_deletes_those_whose_rows_are_gone() {
    const ALL: &str = "SELECT id FROM _telegraft_files ORDER BY id";
    let mut rig = papers();
    assert!(selected(&rig, ALL).is_empty());
    for id in ["a", "b", "c"] {
        attach_new(&mut rig, id);
    }
    upload(&mut rig, "d");
    rig.one(write("Delete", "c", false)).unwrap();
    assert_eq!(selected(&rig, ALL), ["a", "b"]);
    let described = "SELECT f.sha256 || f.size FROM _telegraft_files AS f JOIN papers USING (id) WHERE f.id = 'b'";
    assert_eq!(selected(&rig, described), ["ab10"]);

    rig.one(statement("DELETE FROM papers WHERE id = 'a'")).unwrap();
    assert_eq!(states(&rig), [Attached, Attached, Deleted, Uploaded]);
    for refused in [
        "UPDATE _telegraft_files SET size = 0",
        "INSERT INTO _telegraft_files(id) VALUES ('e')",
        "DELETE FROM _telegraft_files WHERE location = ''",
        "DELETE FROM _telegraft_file_totals",
    ] {
        assert!(rig.one(statement(refused)).is_err(), "{refused}");
    }
    rig.one(statement("DELETE FROM _telegraft_files WHERE id NOT IN (SELECT id FROM papers)")).unwrap();
    assert_eq!(states(&rig), [Deleted, Attached, Deleted, Uploaded]);
    assert_eq!(selected(&rig, ALL), ["b"]);
}

#[test]
fn an_exported_database_lists_the_attached_files() {
    let mut rig = papers();
    attach_new(&mut rig, "a");
    upload(&mut rig, "b");
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("export.db");
    rig.reader.export(&Export::Database, &path, &Cancellation::default()).unwrap().unwrap().unwrap();
    let exported = rusqlite::Connection::open(path).unwrap();
    let sql = "SELECT group_concat(id || ' ' || size || ' ' || sha256) FROM _telegraft_files";
    assert_eq!(exported.query_row(sql, [], |row| row.get::<_, String>(0)).unwrap(), "a 10 ab");
}

#[test]
fn a_snapshot_and_a_backup_have_files_of_all_states_and_roll_back_like_their_original() {
    let mut rig = papers();
    let probe = PROBE.build();
    attach_new(&mut rig, "a");
    rig.install(&probe, false);
    rig.one(activation(ORDERS, false)).unwrap();
    attach_new(&mut rig, "b");
    upload(&mut rig, "c");
    rig.batch([reserve("d", 1), reserve("e", 1), Change::Abandon("e".into())].map(body));
    rig.one(write("Delete", "a", false)).unwrap();

    // It has looked for a file while it had no table of them.
    let mut follower = papers();
    assert_eq!(code(&follower.one(write("Attach", "c", false))), Some(Code::NotFound));
    follower.restore(&rig.take()).unwrap();
    let [scratch, folder] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut bytes = Vec::new();
    back_up(&rig.reader, scratch.path(), 0, BackupLabel::new("c", "m"), &mut bytes, &|| false).unwrap();
    bootstrap_from_backup(folder.path(), &read_backup(&*bytes, Some((folder.path(), 0))).unwrap(), 1, 0).unwrap();

    let [original, follower, restored] = [rig, follower, Rig::at(folder.path())].map(|mut rig| {
        assert_eq!(states(&rig), [Kept, Attached, Uploaded, Reserved, Deleted]);
        rig.one(write("Attach", "c", false)).unwrap();
        rig.one(back_to(&probe, Way::Unspecified)).unwrap();
        rig.one(back_to(ORDERS, Way::KeptState)).unwrap();
        assert_eq!(states(&rig), [Attached, Deleted, Deleted, Reserved, Deleted]);
        (rig.digest(), rig.reader.data_bytes(), rig.reader.file_totals())
    });
    assert_eq!([&follower, &restored], [&original; 2]);
}

#[derive(Debug, Default)]
struct Periods(AtomicU64);

impl Linker for Periods {
    fn link(&self, file: &StoredFile, _: bool) -> Option<String> {
        Some(format!("/{}-in-{}", file.id, self.period()))
    }

    fn period(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

#[test]
fn a_live_read_gets_new_links_without_a_write_and_no_short_read_makes_one() {
    let mut rig = papers();
    let periods = Arc::new(Periods::default());
    let (wake, woken) = mpsc::channel();
    rig.reader.set_linker(periods.clone());
    attach_new(&mut rig, "a");
    let live = LiveReads::new(rig.reader.clone(), move |lane| wake.send(lane).unwrap());
    let client = live.add_client(vec![(Read { method: LIST.into(), payload: "".into(), caller: None }, None)], 0);
    let turn = || {
        let (sender, updates) = mpsc::channel();
        live.request_update(client, move |update| drop(sender.send(update)));
        live.run_turn(Quick, &Cancellation::default(), || Duration::ZERO).unwrap();
        let reply = updates.try_recv().ok()?.unwrap().results.remove(0).2.unwrap();
        Some(String::from_utf8_lossy(&reply).into_owned())
    };
    assert!(turn().unwrap().contains("/a-in-0"));
    assert_eq!(turn(), None);
    woken.try_iter().for_each(drop);
    periods.0.store(1, Relaxed);
    live.tidy();
    assert_eq!(woken.try_recv(), Ok(Quick));
    assert!(turn().unwrap().contains("/a-in-1"));

    // Only a client's write leaves the transaction open.
    upload(&mut rig, "b");
    rig.ahead([write("Attach", "b", false)]);
    assert!(rig.machine.query_ahead("orders.v1.Papers/MayUpload", b"", None).unwrap().is_some());
    assert_eq!(rig.machine.query_ahead(LIST, b"", None).unwrap(), None);
}
