//! What a store's check finds and mends, and what a sweep erases.

use std::{fs, sync::Arc};

use fastrand::Rng;
use telegraft_states::{Bundle, Checked, Effort, Plain, State};

use crate::live::{KEYS, Live, compare, noise, put};

const CHUNKS: &str = "states/chunks-1";

/// A database with a value that fills some chunks, and a part of that value. No compression changes it.
fn with_secret(rng: &mut Rng) -> (Live, Vec<u8>) {
    let (live, value) = (Live::new(rng), noise(rng, 100_000));
    put(&live.writer, KEYS, &value);
    put(&live.writer, KEYS + 1, &noise(rng, 100_000));
    (live, value[50_000..50_016].to_vec())
}

fn delete_secret(live: &Live) {
    live.writer.execute_batch(&format!("PRAGMA secure_delete = ON; DELETE FROM t WHERE k = {KEYS}")).unwrap();
}

fn find(live: &Live, part: &[u8]) -> Option<usize> {
    fs::read(live.path(CHUNKS)).unwrap().windows(part.len()).position(|window| window == part)
}

fn flip(live: &Live, name: &str, at: usize) {
    let mut bytes = fs::read(live.path(name)).unwrap();
    bytes[at] ^= 1;
    fs::write(live.path(name), bytes).unwrap();
}

fn check(live: &Live, states: &[Arc<State>]) -> Checked {
    live.store.check(states, Some(&live.pin()), 0..usize::MAX, &mut Effort::at_once()).unwrap()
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
    let (first, copy) = (live.take("1.state"), live.copy());
    put(&live.writer, 0, b"other");
    let (mut states, at) = (vec![first, live.take("2.state")], find(&live, &secret).unwrap());
    flip(&live, CHUNKS, at);
    assert!(compare(&*states[0], &copy).unwrap_err().contains("is damaged"));
    assert_eq!(check(&live, &states), Checked { mended: 1, ..Checked::default() });
    compare(&*states[0], &copy).and(compare(&*states[1], &live.copy())).unwrap();

    delete_secret(&live);
    states.push(live.take("3.state"));
    flip(&live, CHUNKS, at);
    assert_eq!(check(&live, &states), Checked { damaged: [0, 1].into(), ..Checked::default() });
}

#[test]
fn a_new_state_is_complete_after_the_file_of_chunks_is_cut_or_lost() {
    let live = Live::new(&mut Rng::with_seed(3));
    live.take("1.state");
    fs::File::options().write(true).open(live.path(CHUNKS)).unwrap().set_len(100_000).unwrap();
    compare(&*live.take("2.state"), &live.copy()).unwrap();
    fs::remove_file(live.path(CHUNKS)).unwrap();
    compare(&*live.take("3.state"), &live.copy()).unwrap();
}

#[test]
fn the_check_finds_a_missed_page_and_a_chunk_that_is_removed_too_early() {
    let mut rng = Rng::with_seed(4);
    let mut live = Live::new(&mut rng);
    live.take("1.state");
    live.write_unseen(&mut rng);
    assert!(check(&live, &[]).has_missed_writes);
    compare(&*live.take("2.state"), &live.copy()).unwrap();

    live.sweep_without("1.state");
    let states = ["1.state", "2.state"].map(|name| live.store.open(&live.path(name)).unwrap());
    assert_eq!(check(&live, &states), Checked { damaged: [0].into(), ..Checked::default() });
}

#[test]
fn a_bundle_with_a_flipped_bit_is_refused() {
    let (live, _) = with_secret(&mut Rng::with_seed(5));
    let states = [(0, live.take("1.state")), (9, live.take("2.state"))];
    let (id, bytes) = Bundle::describe(&states);
    Plain::write(&Bundle::new(&states), &live.path("bundle"), &mut Effort::at_once()).unwrap();
    // Its id, the number of states, a label, a size, a hash, and a chunk.
    for at in [0, 32, 41, 55, 60, bytes as usize - 50_000] {
        flip(&live, "bundle", at);
        assert!(!Bundle::is_intact(&live.path("bundle"), &id).unwrap(), "{at}");
        flip(&live, "bundle", at);
    }
    assert!(Bundle::is_intact(&live.path("bundle"), &id).unwrap());
}
