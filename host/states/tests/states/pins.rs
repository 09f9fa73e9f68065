//! Commits that are pinned in a long WAL, or while another thread writes.

use std::{fs, thread, time::Duration};

use fastrand::Rng;
use rusqlite::Connection;
use telegraft_states::{IoThrottle, OpenedImage, PinnedCommit};

use crate::live::{LiveDatabase, WAL, checkpoint, compare, connect, put, write};

#[test]
fn pages_are_found_in_each_region_of_the_index_of_a_long_wal() {
    let live = LiveDatabase::new(&mut Rng::with_seed(1));
    let mut pins = Vec::new();
    let frames = || fs::metadata(live.path(WAL)).unwrap().len() / (24 + 4_096);
    put(&live.writer, 7, &[0; 8]);
    // The first region ends with frame 4,062, and the second one 4,096 later. Each of these commits has one frame.
    for last in [4_062, 4_063, 8_159] {
        while frames() < last {
            live.writer.execute("UPDATE t SET v = ?1 WHERE k = 7", [frames().to_le_bytes()]).unwrap();
        }
        assert_eq!(frames(), last);
        pins.push((live.pin(), live.copy()));
    }
    for (pinned, copy) in pins {
        checkpoint(&live.writer, "PASSIVE");
        compare(&*live.store.take(&pinned, None, &mut IoThrottle::unthrottled()).unwrap(), &copy).unwrap();
    }
}

fn rows(reader: &Connection) -> Vec<(u32, Vec<u8>)> {
    let mut select = reader.prepare("SELECT k, v FROM t -- _telegraft_").unwrap();
    select.query_map([], |row| row.try_into()).unwrap().map(Result::unwrap).collect()
}

#[test]
fn a_state_has_the_rows_of_its_commit_while_another_thread_commits_and_restarts_the_wal() {
    let mut rng = Rng::with_seed(2);
    let live = LiveDatabase::new(&mut rng);
    let file = live.file.clone();
    let store = live.store.clone();
    let folder = live.path("opened");
    let taker = thread::spawn(move || {
        for _ in 0..25 {
            let pinned = PinnedCommit::newest(&file).unwrap();
            let opened =
                OpenedImage::new(store.take(&pinned, None, &mut IoThrottle::unthrottled()).unwrap(), &folder).unwrap();
            let expected = pinned.query(|database| Ok(rows(database.host()))).unwrap();
            drop(pinned);
            let state = connect(opened.path());
            assert_eq!(state.query_row("PRAGMA integrity_check", [], |row| row.get::<_, String>(0)).unwrap(), "ok");
            assert!(rows(&state) == expected);
        }
    });
    // A reader that finds the index changing takes the writer's lock for a moment.
    live.writer.busy_timeout(Duration::from_secs(30)).unwrap();
    while !taker.is_finished() {
        write(&live.writer, &mut rng);
        checkpoint(&live.writer, "PASSIVE");
    }
    taker.join().unwrap();
}
