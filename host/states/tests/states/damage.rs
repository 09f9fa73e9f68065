//! What a store's check finds and mends, and what a sweep erases.

use std::{fs, sync::Arc};

use fastrand::Rng;
use telegraft_ports::FaultKind;
use telegraft_states::{Bundle, FileImage, Image as _, IoThrottle, ScrubReport, State};

use crate::live::{DATABASE, KEYS, LiveDatabase, WAL, checkpoint, compare, noise, put};

const CHUNKS: &str = "states/chunks-1";

/// A database with a value that fills some chunks, and a part of that value. No compression changes it.
fn with_secret(rng: &mut Rng) -> (LiveDatabase, Vec<u8>) {
    let live = LiveDatabase::new(rng);
    let value = noise(rng, 100_000);
    put(&live.writer, KEYS, &value);
    put(&live.writer, KEYS + 1, &noise(rng, 100_000));
    (live, value[50_000..50_016].to_vec())
}

fn delete_secret(live: &LiveDatabase) {
    live.writer.execute_batch(format!("PRAGMA secure_delete = ON; DELETE FROM t WHERE k = {KEYS}")).unwrap();
}

fn find(live: &LiveDatabase, part: &[u8]) -> Option<usize> {
    fs::read(live.path(CHUNKS)).unwrap().windows(part.len()).position(|window| window == part)
}

fn flip(live: &LiveDatabase, name: &str, at: usize) {
    let mut bytes = fs::read(live.path(name)).unwrap();
    bytes[at] ^= 1;
    fs::write(live.path(name), bytes).unwrap();
}

fn check(live: &LiveDatabase, states: &[Arc<State>]) -> ScrubReport {
    live.store.scrub(states, Some(&live.pin()), 0..usize::MAX, &mut IoThrottle::unthrottled()).unwrap()
}

#[test]
fn a_deleted_row_is_erased_with_its_last_state() {
    let (live, secret) = with_secret(&mut Rng::with_seed(1));
    let old = live.take("old.state");
    delete_secret(&live);
    let new = live.take("new.state");
    fs::remove_file(live.path("old.state")).unwrap();
    live.sweep();
    assert!(find(&live, &secret).is_some() && !live.store.has_garbage(), "it is still open");
    drop(old);
    assert!(live.store.has_garbage());
    live.sweep();
    assert_eq!(find(&live, &secret), None);
    compare(&*new, &live.copy()).unwrap();
}

#[test]
fn a_damaged_chunk_is_mended_for_all_its_states_while_the_database_has_it() {
    let (live, secret) = with_secret(&mut Rng::with_seed(2));
    let first = live.take("1.state");
    let copy = live.copy();
    put(&live.writer, 0, b"other");
    let mut states = vec![first, live.take("2.state")];
    let at = find(&live, &secret).unwrap();
    flip(&live, CHUNKS, at);
    assert!(compare(&*states[0], &copy).unwrap_err().contains("is damaged"));
    assert_eq!(check(&live, &states), ScrubReport { mended: 1, ..ScrubReport::default() });
    compare(&*states[0], &copy).and(compare(&*states[1], &live.copy())).unwrap();

    delete_secret(&live);
    states.push(live.take("3.state"));
    flip(&live, CHUNKS, at);
    assert_eq!(check(&live, &states), ScrubReport { damaged: [0, 1].into(), ..ScrubReport::default() });
}

#[test]
fn a_new_state_is_complete_after_the_file_of_chunks_is_cut_or_lost() {
    let live = LiveDatabase::new(&mut Rng::with_seed(3));
    live.take("1.state");
    fs::File::options().write(true).open(live.path(CHUNKS)).unwrap().set_len(100_000).unwrap();
    compare(&*live.take("2.state"), &live.copy()).unwrap();
    fs::remove_file(live.path(CHUNKS)).unwrap();
    compare(&*live.take("3.state"), &live.copy()).unwrap();
}

#[test]
fn the_check_finds_a_missed_page_and_a_chunk_that_is_removed_too_early() {
    let mut rng = Rng::with_seed(4);
    let mut live = LiveDatabase::new(&mut rng);
    live.take("1.state");
    live.write_unseen(&mut rng);
    assert!(check(&live, &[]).has_missed_writes);
    compare(&*live.take("2.state"), &live.copy()).unwrap();

    live.sweep_without("1.state");
    let states = ["1.state", "2.state"].map(|name| live.store.open(&live.path(name)).unwrap());
    assert_eq!(check(&live, &states), ScrubReport { damaged: [0].into(), ..ScrubReport::default() });
}

#[test]
fn a_bundle_with_a_flipped_bit_is_refused() {
    let (live, _) = with_secret(&mut Rng::with_seed(5));
    let states = [(0, live.take("1.state")), (9, live.take("2.state"))];
    let (id, bytes) = Bundle::describe(&states);
    FileImage::write(&Bundle::new(&states), &live.path("bundle"), &mut IoThrottle::unthrottled()).unwrap();
    // Its id, the number of states, a label, a size, a hash, and a chunk.
    for at in [0, 32, 41, 55, 60, bytes as usize - 50_000] {
        flip(&live, "bundle", at);
        assert!(!Bundle::is_intact(&live.path("bundle"), &id).unwrap(), "{at}");
        flip(&live, "bundle", at);
    }
    assert!(Bundle::is_intact(&live.path("bundle"), &id).unwrap());
}

/// Changes the first byte of this part of a file.
fn flip_part(live: &LiveDatabase, name: &str, part: &[u8]) {
    let at = fs::read(live.path(name)).unwrap().windows(part.len()).position(|window| window == part).unwrap();
    flip(live, name, at);
}

/// Checks a state without the live database, and with a copy of it that is named `old.db`.
fn check_with_old(live: &LiveDatabase, state: &Arc<State>) -> ScrubReport {
    let states = [state.clone()];
    live.store.scrub_with(&states, None, &[live.path("old.db")], 0..usize::MAX, &mut IoThrottle::unthrottled()).unwrap()
}

#[test]
fn a_check_mends_all_later_chunks_before_it_reports_a_damaged_page() {
    let (mut live, secret) = with_secret(&mut Rng::with_seed(6));
    let state = live.take("1.state");
    let copy = live.copy();
    live.while_closed(|_| {});
    flip(&live, DATABASE, 50_000);
    flip_part(&live, CHUNKS, &secret);
    let states = [state];
    let fault = live.store.scrub(&states, Some(&live.pin()), 0..5, &mut IoThrottle::unthrottled()).unwrap_err();
    assert_eq!(fault.kind, FaultKind::Damaged);
    compare(&*states[0], &copy).unwrap();
}

#[test]
fn a_chunk_is_mended_from_a_state_that_has_its_own_copy() {
    let (live, secret) = with_secret(&mut Rng::with_seed(7));
    let first = live.take("1.state");
    let copy = live.copy();
    live.store.stop_sharing_chunks().unwrap();
    live.take("2.state");
    delete_secret(&live);
    flip_part(&live, CHUNKS, &secret);
    assert_eq!(check(&live, std::slice::from_ref(&first)).mended, 1);
    compare(&*first, &copy).unwrap();
}

#[test]
fn a_chunk_is_mended_from_a_database_that_is_damaged_in_another_of_its_pages() {
    let (live, secret) = with_secret(&mut Rng::with_seed(8));
    let state = live.take("1.state");
    let copy = live.copy();
    let at = copy.windows(secret.len()).position(|window| window == secret).unwrap();
    fs::write(live.path("old.db"), &copy).unwrap();
    flip_part(&live, CHUNKS, &secret);
    flip(&live, "old.db", at);
    assert_eq!(check_with_old(&live, &state), ScrubReport { damaged: [0].into(), ..ScrubReport::default() });

    flip(&live, "old.db", at);
    flip(&live, "old.db", at ^ 4_096);
    assert_eq!(check_with_old(&live, &state), ScrubReport { mended: 1, ..ScrubReport::default() });
    compare(&*state, &copy).unwrap();
}

#[test]
fn a_chunk_is_mended_from_an_old_frame_of_a_wal() {
    let (live, secret) = with_secret(&mut Rng::with_seed(9));
    let state = live.take("1.state");
    let copy = live.copy();
    delete_secret(&live);
    fs::copy(live.path(DATABASE), live.path("old.db")).unwrap();
    fs::copy(live.path(WAL), live.path("old.db-wal")).unwrap();
    let at = find(&live, &secret).unwrap();
    let mut chunks = fs::read(live.path(CHUNKS)).unwrap();
    chunks[at - 20_000..at + 20_000].fill(0);
    fs::write(live.path(CHUNKS), chunks).unwrap();
    assert!(check_with_old(&live, &state).damaged.is_empty());
    compare(&*state, &copy).unwrap();
}

#[test]
fn a_damaged_page_is_found_by_a_connection_that_asks_for_a_memory_map() {
    let (mut live, secret) = with_secret(&mut Rng::with_seed(10));
    checkpoint(&live.writer, "TRUNCATE");
    flip_part(&live, DATABASE, &secret);
    live.while_closed(|_| {});
    live.writer.pragma_update(None, "mmap_size", 1 << 30).unwrap();
    let read = live.writer.query_row("SELECT max(hex(v)) FROM t", [], |row| row.get::<_, String>(0));
    assert_eq!(read.err().and_then(|error| error.sqlite_error_code()), Some(rusqlite::ErrorCode::DatabaseCorrupt));
}

#[cfg(target_os = "linux")]
#[test]
fn no_chunk_is_freed_or_overwritten_while_the_disk_cannot_read_a_list() {
    let mut rng = Rng::with_seed(11);
    let (live, secret) = with_secret(&mut rng);
    let copy = live.copy();
    assert_eq!(live.take("old.state").bytes(), copy.len() as u64);
    delete_secret(&live);
    live.take("new.state");
    // Reading the first page of this process's own memory gives EIO.
    fs::rename(live.path("old.state"), live.path("hidden")).unwrap();
    std::os::unix::fs::symlink("/proc/self/mem", live.path("old.state")).unwrap();
    let fault = live.store.sweep(&mut IoThrottle::unthrottled()).unwrap_err();
    assert!(fault.kind != FaultKind::Damaged && fault.to_string().contains("old.state"), "{fault}");
    put(&live.writer, 0, &noise(&mut rng, 200_000));
    compare(&*live.take("newer.state"), &live.copy()).unwrap();

    fs::rename(live.path("hidden"), live.path("old.state")).unwrap();
    compare(&*live.store.open(&live.path("old.state")).unwrap(), &copy).unwrap();
    fs::remove_file(live.path("old.state")).unwrap();
    live.sweep();
    assert_eq!(find(&live, &secret), None);
}
