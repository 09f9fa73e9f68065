//! Seeded tests of `SanitizedImage`: SQLite finds the same rows, nobody finds the deleted ones, and damage is an error.

use std::{fs, path::Path, sync::Arc};

use fastrand::Rng;
use rusqlite::{Connection, params};
use telegraft_ports::{FaultKind, MachineFault};
use telegraft_sqlite::{Database, checksums::first_damaged_page};
use telegraft_states::{Image, IoThrottle, SanitizedImage};

const SCHEMA: &str = "PRAGMA secure_delete = OFF; PRAGMA synchronous = OFF;
    CREATE TABLE t (id INTEGER PRIMARY KEY, v TEXT); CREATE INDEX by_v ON t (v);
    CREATE TABLE w (v TEXT, id INTEGER, PRIMARY KEY (v, id)) WITHOUT ROWID; CREATE TABLE \"GONE\" (v)";
/// The low bits of an id whose varint has `ID_MARK`.
const MARKED_ID: i64 = (0x51 << 21) | (0x52 << 14) | (0x53 << 7) | 0x54;
const ID_MARK: &[u8] = &[0xd1, 0xd2, 0xd3, 0x54];

struct MemoryImage(Vec<u8>);

impl Image for MemoryImage {
    fn bytes(&self) -> u64 {
        self.0.len() as u64
    }

    fn read(&self, offset: u64, to: &mut [u8]) -> Result<(), MachineFault> {
        to.copy_from_slice(&self.0[offset as usize..][..to.len()]);
        Ok(())
    }
}

fn sanitize(file: &[u8], roots: &[u32]) -> Result<Vec<u8>, MachineFault> {
    let blank = SanitizedImage::new(Arc::new(MemoryImage(file.into())), roots, &mut IoThrottle::unthrottled())?;
    let mut bytes = file.to_vec();
    blank.read(0, &mut bytes).map(|()| bytes)
}

/// Inserts rows of many sizes and ids, and deletes the marked ones.
fn churn(conn: &Connection, rng: &mut Rng, rows: usize) {
    conn.execute_batch("BEGIN").unwrap();
    for round in 0..3 {
        for _ in 0..rows {
            let (id, text) = match rng.u8(..3) {
                0 => ((rng.i64(0..1 << 20) << 28) | MARKED_ID, "GONE"),
                _ => (rng.i64(..) >> rng.u8(..60), "kept"),
            };
            let longest = [3, 60, 60, 300, 2500][rng.usize(..5)];
            let value = text.repeat(rng.usize(1..longest));
            for table in ["t", "w"] {
                let insert = format!("INSERT OR REPLACE INTO {table} (id, v) VALUES (?1, ?2)");
                conn.execute(insert.as_str(), params![id, value]).unwrap();
            }
        }
        conn.execute_batch("DELETE FROM t WHERE v LIKE 'G%'; DELETE FROM w WHERE v LIKE 'G%'").unwrap();
        conn.execute("DELETE FROM t WHERE abs(id % 7) = ?1", [round]).unwrap();
    }
    conn.execute_batch("DROP TABLE IF EXISTS \"GONE\"; COMMIT").unwrap();
}

/// Creates a database, which has checksums unless `page_bytes` is given. Returns its bytes and its roots.
fn create(path: &Path, page_bytes: Option<u32>, seed: u64, rows: usize) -> (Vec<u8>, Vec<u32>) {
    if page_bytes.is_none() {
        Database::open_writer(path).unwrap().close().unwrap();
    }
    let conn = Connection::open(path).unwrap();
    conn.execute_batch(format!("PRAGMA page_size = {}; {SCHEMA}", page_bytes.unwrap_or(4096))).unwrap();
    churn(&conn, &mut Rng::with_seed(seed), rows);
    let roots = conn.prepare("SELECT rootpage FROM sqlite_schema WHERE rootpage > 0");
    let roots = roots.unwrap().query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect();
    drop(conn);
    (fs::read(path).unwrap(), roots)
}

fn rows(conn: &Connection) -> Vec<(i64, String)> {
    assert_eq!(conn.query_row("PRAGMA integrity_check", [], |row| row.get::<_, String>(0)).unwrap(), "ok");
    let mut all = conn
        .prepare("SELECT id, v FROM t UNION ALL SELECT w.id, w.v || ifnull(t.v, '') FROM w LEFT JOIN t USING (id)")
        .unwrap();
    all.query_map([], |row| row.try_into()).unwrap().map(Result::unwrap).collect()
}

fn has(file: &[u8], mark: &[u8]) -> bool {
    file.windows(mark.len()).any(|window| window == mark)
}

#[test]
fn a_blank_database_has_the_same_rows_and_no_byte_of_deleted_ones() {
    for seed in 0..12 {
        let folder = tempfile::tempdir().unwrap();
        let [original, copy] = ["original.db", "copy.db"].map(|name| folder.path().join(name));
        let (file, roots) = create(&original, [None, Some(512), Some(4096), Some(65536)][seed as usize % 4], seed, 200);
        let blanked = sanitize(&file, &roots).unwrap();
        for mark in [b"GONE", ID_MARK] {
            assert!(has(&file, mark) && !has(&blanked, mark), "seed {seed}: {mark:?}");
        }
        assert_eq!(first_damaged_page(&*blanked, || {}).unwrap(), None);
        assert!(sanitize(&blanked, &roots).unwrap() == blanked, "seed {seed}");
        fs::write(&copy, blanked).unwrap();
        let both = [original, copy].map(|path| Connection::open(path).unwrap());
        assert!(rows(&both[0]) == rows(&both[1]), "seed {seed}");
        both.iter().for_each(|conn| churn(conn, &mut Rng::with_seed(!seed), 200));
        assert!(rows(&both[0]) == rows(&both[1]), "seed {seed}, after further writes");
    }
}

#[test]
fn damage_is_an_error_and_gets_no_new_checksum() {
    let folder = tempfile::tempdir().unwrap();
    let mut rng = Rng::with_seed(1);
    let (mut sealed, roots) = create(&folder.path().join("sealed.db"), None, 1, 10);
    sealed[roots[0] as usize * 4096 - 9] ^= 1;
    assert_eq!(sanitize(&sealed, &roots).map(drop).unwrap_err().kind, FaultKind::Damaged);

    let (file, roots) = create(&folder.path().join("plain.db"), Some(512), 1, 10);
    let mut refused = 0;
    for _ in 0..2000 {
        let mut damaged = file.clone();
        for within in [rng.usize(..24), rng.usize(..512)] {
            damaged[rng.usize(..file.len() / 512) * 512 + within] = rng.u8(..);
        }
        refused += usize::from(sanitize(&damaged, &roots).is_err());
    }
    assert!(refused > 100, "{refused}");
}
