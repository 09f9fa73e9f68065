//! A module that makes mistakes and uses common crates, for `rust.rs`. A comment at the end of a line names it for the
//! test.

use std::{hint::black_box, time::SystemTime};

use telegraft_guest::{Command, Failure, Query, params};

use crate::proto::Text;

pub mod proto {
    telegraft_guest::include_proto!("tries.v1");
}

pub struct Tries;

telegraft_guest::module!(Tries { name: "poll", migrations: &[], services: [proto::TriesService] });

const NUMBERS: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT";

impl proto::Tries for Tries {
    #[rustfmt::skip]
    fn attempt(cx: &Command<'_>, request: Text) -> Result<Text, Failure> { // begins
        let text = attempt(cx, &request.text)?; // handler
        Ok(Text { text })
    }

    fn read(_: &Query<'_>, _: Text) -> Result<Text, Failure> {
        Ok(Text { text: random() })
    }
}

fn attempt(cx: &Command<'_>, what: &str) -> Result<String, Failure> {
    Ok(match what {
        "panic" => seat(&[1, 2], what.len()).to_string(), // calls seat
        "loop" => spin(what.len()).to_string(),           // calls spin
        "recursion" => descend(0).to_string(),
        "memory" => black_box(vec![1_u8; 1 << 29]).len().to_string(), // memory
        "steps" => cx.query_one::<(i64,)>(&format!("{NUMBERS} max(i) FROM n"), params![])?.0.to_string(), // steps
        "rows" => cx.query_as::<(i64,)>(&format!("{NUMBERS} i FROM n"), params![])?.len().to_string(), // rows
        "events" => loop {
            cx.emit("topic", b"payload"); // events
        },
        "statement" => cx.execute("CREATE TABLE t AS SELECT zeroblob(200000)", params![])?.to_string(), // statement
        "alarm" => {
            cx.set_alarm("small", 1, &[]);
            cx.set_alarm("large", 1, &vec![0; 60_000]); // alarm
            cx.cancel_alarm("small");
            String::new()
        }
        "reply" => "x".repeat(5 << 20),
        "ignored" => std::fs::File::open("prices.csv").is_ok().to_string(), // ignored
        "shown" => format!("{:?}", std::fs::read("prices.csv").map_err(|error| error.to_string())), // shown
        "instant" => format!("{:?}", std::time::Instant::now()),            // instant
        "file" => std::fs::read_to_string("prices.csv").unwrap(),           // file
        "socket" => format!("{:?}", std::net::TcpListener::bind("127.0.0.1:0").unwrap()), // socket
        "thread" => std::thread::spawn(String::new).join().unwrap(),        // thread
        "zone" => chrono::Local::now().to_string(),                         // zone
        "times" => times(),
        "random" => random(),
        "large frame" => large_frame().to_string(),
        _ => {
            println!("got {what}");
            String::new()
        }
    })
}

#[inline(always)]
fn seat(seats: &[u32], number: usize) -> u32 {
    seats[black_box(number)] // panic
}

fn spin(mut number: usize) -> usize {
    loop {
        number = black_box(number | 1); // loop
        if number == 0 {
            return number;
        }
    }
}

#[inline(never)]
fn descend(depth: u64) -> u64 {
    if black_box(depth) == u64::MAX {
        return 0;
    }
    black_box(descend(depth + 1)) // recursion
}

/// Needs more stack than a module without other crates has.
#[inline(never)]
fn large_frame() -> usize {
    let mut bytes = [0_u8; 1 << 16];
    black_box(&mut bytes).len()
}

/// The time in microseconds, and twice in milliseconds.
fn times() -> String {
    let micros = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_micros();
    let (seconds, nanos) = uuid::Uuid::now_v7().get_timestamp().unwrap().to_unix();
    let of_id = seconds * 1_000 + u64::from(nanos) / 1_000_000;
    format!("{micros} {} {of_id}", chrono::Utc::now().timestamp_millis())
}

fn random() -> String {
    let mut old = [0; 8];
    getrandom::getrandom(&mut old).unwrap();
    format!("{} {} {} {}", uuid::Uuid::new_v4(), uuid::Uuid::new_v4(), rand::random::<u64>(), u64::from_le_bytes(old))
}
