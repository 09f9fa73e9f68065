//! Compares a text index with FTS5 in plain SQLite, on 100,000 messages: the time of searches, which must find the same
//! rows, and the time of a write. Run it with `cargo bench --workspace --bench search`.

use std::{
    error::Error,
    time::{Duration, Instant},
};

use rusqlite::Connection;
use telegraft_ports::Limits;
use telegraft_sqlite::{Database, Stamp, Value};

const MESSAGES: u64 = 100_000;
const WORDS_EACH: u64 = 12;
const VOCABULARY: f64 = 30_000.0;
/// Number of messages in one transaction.
const BATCH: u64 = 100;
const TABLE: &str = "CREATE TABLE messages (id INTEGER PRIMARY KEY, content TEXT)";
const INSERT: &str = "INSERT INTO messages (content) VALUES (?1)";
const FTS5: &str = "CREATE VIRTUAL TABLE fts USING fts5(content, content = messages, content_rowid = id);
    CREATE TRIGGER added AFTER INSERT ON messages BEGIN INSERT INTO fts (rowid, content) VALUES (NEW.id, NEW.content); END";

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The word with this rank among the most frequent ones.
fn word(rank: u64) -> String {
    let number = rank * 7_919 % 26_u64.pow(4);
    (0..4)
        .map(|place| char::from(b'a' + (number / 26_u64.pow(place) % 26) as u8))
        .chain("ing".chars().take(rank as usize % 4))
        .collect()
}

/// A message whose words follow Zipf's law.
fn message(number: u64) -> String {
    let draw = |place: u64| {
        let mixed = (number * WORDS_EACH + place).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let uniform = ((mixed ^ mixed >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 11) as f64 / (1_u64 << 53) as f64;
        word(VOCABULARY.powf(uniform) as u64)
    };
    (0..WORDS_EACH).map(draw).collect::<Vec<_>>().join(" ")
}

/// Runs a guest's statement with the default limits. Returns its first column and its steps.
fn run(database: &mut Database, sql: &str, params: &[Value]) -> Result<(Vec<Value>, u64)> {
    database.effects().begin(i64::MAX);
    database.enter_guest(&Limits::DEFAULT.into(), &Stamp::default());
    let rows = database.query(sql, params).map_err(|end| format!("{sql}: {end:?}"));
    Ok((rows?.values, database.leave_guest().sql_steps))
}

/// Creates the tables and writes all messages. Prints what a write costs.
fn filled(path: &std::path::Path, statements: &[&str], name: &str) -> Result<Database> {
    let mut database = Database::open_writer(path)?;
    let mut steps = 0;
    database.begin()?;
    statements.iter().try_for_each(|sql| run(&mut database, sql, &[]).map(drop))?;
    let begun = Instant::now();
    for number in 1..=MESSAGES {
        steps += run(&mut database, INSERT, &[Value::Text(message(number))])?.1;
        if number % BATCH == 0 {
            database.commit().and_then(|()| database.begin())?;
        }
    }
    let time = begun.elapsed() / MESSAGES as u32;
    database.commit().and_then(|()| database.empty_wal())?;
    println!("a write {name}: {time:.0?}, {} steps, {} bytes", steps / MESSAGES, path.metadata()?.len() / MESSAGES);
    Ok(database)
}

fn median<T>(mut run: impl FnMut() -> Result<T>) -> Result<Duration> {
    let timed = (0..21).map(|_| Instant::now()).map(|begun| run().map(|_| begun.elapsed()));
    let mut times = timed.collect::<Result<Vec<_>>>()?;
    times.sort_unstable();
    Ok(times[times.len() / 2])
}

fn main() -> Result<()> {
    let folder = tempfile::tempdir()?;
    filled(&folder.path().join("plain.db"), &[TABLE], "without an index")?;
    let path = folder.path().join("indexed.db");
    let _writer = filled(&path, &[TABLE, "CREATE TEXT INDEX text ON messages (content)"], "with a text index")?;
    let mut ours = Database::open_reader(&path)?;

    let theirs = Connection::open(folder.path().join("fts5.db"))?;
    theirs.execute_batch(format!("PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; {TABLE}; {FTS5}; BEGIN"))?;
    let begun = Instant::now();
    for number in 1..=MESSAGES {
        theirs.prepare_cached(INSERT)?.execute([message(number)])?;
        if number % BATCH == 0 {
            theirs.execute_batch("COMMIT; BEGIN")?;
        }
    }
    println!("a write with FTS5: {:.0?}\n", begun.elapsed() / MESSAGES as u32);
    let fts5 = |query: &str, rest: &str| -> Result<Vec<Value>> {
        let mut statement = theirs.prepare_cached(format!("SELECT rowid FROM fts WHERE fts MATCH ?1 {rest}"))?;
        Ok(statement.query_map([query], |row| row.get(0).map(Value::Integer))?.collect::<rusqlite::Result<_>>()?)
    };

    println!("{:26} {:>6} {:>9} {:>9} {:>9} {:>6}", "the best 20 of", "rows", "steps", "ours", "FTS5", "ratio");
    let two = |one, other| format!("{} {}", word(one), word(other));
    for (name, mode, text) in [
        ("a rare word", "words", word(5_000)),
        ("a usual word", "words", word(100)),
        ("a frequent word", "words", word(5)),
        ("a rare and a frequent word", "words", two(2, 3_000)),
        ("two frequent words", "words", two(5, 9)),
        ("a phrase", "phrase", two(3, 40)),
        ("a prefix", "prefix", word(300)[..2].to_owned()),
    ] {
        let query = match mode {
            "phrase" => format!("\"{text}\""),
            "prefix" => format!("{text}*"),
            _ => text.clone(),
        };
        let params = [Value::Text(text), Value::Text(mode.to_owned())];
        let mut search =
            |rest: &str| run(&mut ours, &format!("SELECT id FROM text_search(text, ?1, ?2) {rest}"), &params);
        let rows = search("ORDER BY id")?.0;
        if rows != fts5(&query, "ORDER BY rowid")? {
            return Err(format!("{name}: FTS5 finds other rows").into());
        }
        let steps = search("ORDER BY rank DESC LIMIT 20")?.1;
        let time = median(|| search("ORDER BY rank DESC LIMIT 20"))?;
        let other = median(|| fts5(&query, "ORDER BY rank LIMIT 20"))?;
        println!(
            "{name:26} {:>6} {steps:>9} {time:>9.0?} {other:>9.0?} {:>6.1}",
            rows.len(),
            time.div_duration_f64(other)
        );
    }
    Ok(())
}
