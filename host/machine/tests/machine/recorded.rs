//! Recorded results: applies one long log of a few thousand mixed entries, and compares the results with
//! `recorded.txt`. This shows that a change of the code that must keep all results (a move, a new name, another
//! structure) does so.
//!
//! The log ([`workload`]) is made from fixed seeds. It is applied by two machines at the same time: in batches of many
//! sizes; and one entry at a time, with a restart at each milestone and other bytes of the modules in Rust
//! ([`OTHER_BYTES`]). Both must have the same results.
//!
//! A line of `recorded.txt` is a milestone: every [`EVERY`] entries, and at the end of each phase of the log. Its
//! columns, except `effects`, are the first 16 hexadecimal digits of a SHA-256:
//!
//! | column | what is hashed |
//! |---|---|
//! | `index` | the applied index |
//! | `effects` | the effect digest as of this index, its first 16 digits: outcomes and rows of all entries so far, chained |
//! | `data` | the guests' schema and rows |
//! | `host` | the host's own tables without texts |
//! | `results` | since the milestone before: the code or the reply of each entry |
//! | `words` | since the milestone before: the message of each rejection; and those in the host's tables, and its history |
//!
//! So a change of rejections' texts alone shows only in `words`. [`super::golden`] requires that the engine's settings
//! number is raised where another column changes.
//!
//! # What is hidden
//!
//! The bytes of the modules in Rust change with every line of their sources (a panic names its line), and so do their
//! digests and sizes. A digest is part of a result where a reply or a message names it: an answered rollback, a refused
//! one, a module that cannot be activated. Before anything is hashed here, the digest of a known module is replaced by
//! the name of the module ([`Masks`]). In the effect digest that is not possible. So in all phases but the last ones
//! only the probe's modules are rolled back, whose bytes follow from `probe.wat` alone; the file names their common
//! digest, to tell where a difference comes from. From the first outcome on that names a module in Rust, the column
//! `effects` is a dash. (The tables contain sizes, descriptors and chunks of modules, and the engine's name: none of
//! these is hashed.)

mod calls;
mod masks;
mod statements;
mod workload;

use std::{fmt::Write as _, path::PathBuf};

use bytes::Bytes;
use telegraft_machine::engine_name;
use telegraft_ports::Digest;
use telegraft_ports::{Machine, Outcome, Rejection};
use telegraft_proto::internal::{Command, command::Body};
use telegraft_raft::{Entry, EntryKind, Index};

use crate::{
    golden,
    probe::{Rig, command, entry, with_session},
};
use masks::Masks;

/// Number of entries between two milestones.
const EVERY: u64 = 250;

/// A custom section at a component's end. It changes the digest and the size, but not the module's behavior.
const OTHER_BYTES: &[u8] = b"\0\x06\x05other";

/// If this variable is 1, the file is written again.
const UPDATE_VARIABLE: &str = "UPDATE_GOLDENFILES";

/// The head of the file.
const HEAD: &str = "\
# What the machine makes of the log of recorded.rs, which tells what the columns are.
# Written by: UPDATE_GOLDENFILES=1 cargo test --workspace --test machine -- recorded
# A difference is a change of results. Where it is deliberate, raise SETTINGS beside the engine's name, and record again.
";

/// An entry of the recorded log.
#[derive(Clone)]
pub enum Item {
    /// A command without a session.
    Plain(Body),
    /// A request of a client's session.
    Session(&'static str, u64, Body),
    /// A complete command, with its own time.
    Whole(Box<Command>),
    /// Arbitrary bytes.
    Raw(EntryKind, Bytes),
}

impl Item {
    fn entry(&self, index: Index) -> Entry {
        match self {
            Item::Plain(body) => entry(index, command(index, body.clone())),
            Item::Session(client, request, body) => {
                entry(index, with_session(command(index, body.clone()), client, *request))
            }
            Item::Whole(command) => entry(index, (**command).clone()),
            Item::Raw(kind, data) => Entry { term: 1, index, kind: *kind, data: data.clone() },
        }
    }
}

impl From<Body> for Item {
    fn from(body: Body) -> Item {
        Item::Plain(body)
    }
}

/// A random generator (SplitMix64), with the same numbers on every computer and with every version of every crate.
pub struct Random(u64);

impl Random {
    pub fn new(seed: u64) -> Random {
        Random(seed)
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    pub fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound.max(1) as u64) as usize
    }

    pub fn pick<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.below(of.len())]
    }

    pub fn one_in(&mut self, many: usize) -> bool {
        self.below(many) == 0
    }
}

/// The way in which the log is cut into batches.
enum Cuts {
    OneByOne,
    Random(Random),
}

/// Applies the log to a machine, and records the results.
pub struct Recorder {
    /// `None` while the machine is closed and opened again.
    rig: Option<Rig>,
    cuts: Cuts,
    phase: &'static str,
    masks: Masks,
    /// Codes and replies since the previous milestone.
    results: Vec<u8>,
    /// Messages since the previous milestone.
    words: Vec<u8>,
    /// Whether an outcome has named a module written in Rust.
    depends: bool,
    lines: Vec<String>,
}

impl Recorder {
    fn new(cuts: Cuts) -> Recorder {
        Recorder {
            rig: Some(Rig::empty()),
            cuts,
            phase: "",
            masks: Masks::default(),
            results: Vec::new(),
            words: Vec::new(),
            depends: false,
            lines: Vec::new(),
        }
    }

    pub fn rig(&mut self) -> &mut Rig {
        self.rig.as_mut().expect("a machine")
    }

    pub fn next(&mut self) -> Index {
        self.rig().next()
    }

    /// The bytes of a module written in Rust, as this machine gets them.
    pub fn built(&self, module: &[u8]) -> Vec<u8> {
        let other = if matches!(self.cuts, Cuts::OneByOne) { OTHER_BYTES } else { b"" };
        [module, other].concat()
    }

    /// Whether the effect digest depends on the bytes of modules written in Rust.
    pub fn depends(&self) -> bool {
        self.depends
    }

    /// Applies items, cut into batches, and records their outcomes.
    pub fn apply<I: Into<Item>>(&mut self, items: impl IntoIterator<Item = I>) -> Vec<Outcome> {
        let items: Vec<Item> = items.into_iter().map(Into::into).collect();
        let mut rest = items.as_slice();
        let mut outcomes = Vec::new();
        while !rest.is_empty() {
            let next = self.next();
            let to_milestone = (EVERY - (next - 1) % EVERY) as usize;
            let size = match &mut self.cuts {
                Cuts::OneByOne => 1,
                Cuts::Random(random) => {
                    let most = random.pick(&[1, 7, 40, 120]);
                    1 + random.below(most)
                }
            };
            let (batch, after) = rest.split_at(size.min(to_milestone).min(rest.len()));
            let entries: Vec<Entry> = batch.iter().zip(next..).map(|(item, index)| item.entry(index)).collect();
            let came = self.rig().machine.apply(&entries).expect("apply");
            came.iter().for_each(|outcome| self.note(outcome));
            let halted = came.len() < batch.len();
            outcomes.extend(came);
            if (self.next() - 1).is_multiple_of(EVERY) {
                self.milestone();
            }
            if halted {
                assert!(self.rig().machine.halted().is_some(), "entries are missing");
                break;
            }
            rest = after;
        }
        outcomes
    }

    /// Applies one entry.
    pub fn one(&mut self, item: impl Into<Item>) -> Outcome {
        self.apply([item.into()]).remove(0)
    }

    fn note(&mut self, outcome: &Outcome) {
        let words = outcome.as_ref().err().map(Rejection::message).unwrap_or_default();
        let (code, reply, message) = match outcome {
            Ok(reply) => (0, &reply[..], &b""[..]),
            Err(rejection) => (rejection.code() as i32, &b""[..], words.as_bytes()),
        };
        self.results.extend_from_slice(&code.to_le_bytes());
        for (bytes, into) in [(reply, &mut self.results), (message, &mut self.words)] {
            let masked = self.masks.hide(bytes);
            self.depends |= masked.in_rust;
            masks::push(into, &masked.bytes);
        }
    }

    /// Ends a phase of the log with a milestone.
    pub fn end_of(&mut self, phase: &'static str) {
        self.phase = phase;
        self.milestone();
        self.phase = "";
    }

    fn milestone(&mut self) {
        let (index, effects) = self.rig().reader.effect_digest();
        let dir = self.rig().dir.clone();
        let tables = masks::tables(&dir, &self.masks);
        self.words.extend_from_slice(&tables.words);
        let effects = if self.depends { "-".to_owned() } else { head(Digest(effects)) };
        let mut line = format!("{index:>5}  {effects:<16}");
        let results = std::mem::take(&mut self.results);
        let words = std::mem::take(&mut self.words);
        for bytes in [&tables.data, &tables.host, &results, &words] {
            let _ = write!(line, "  {}", head(Digest::of(bytes)));
        }
        self.lines.push(format!("{line}  {}", self.phase).trim_end().to_owned());
        if matches!(self.cuts, Cuts::OneByOne) && self.rig().machine.halted().is_none() {
            self.rig = self.rig.take().map(Rig::reopen);
        }
    }
}

fn head(digest: Digest) -> String {
    digest.to_string()[..16].to_owned()
}

fn recorded_by(cuts: Cuts) -> Vec<String> {
    let mut recorder = Recorder::new(cuts);
    workload::run(&mut recorder);
    recorder.lines
}

/// Describes the first lines in which two recordings differ; `None` if they are equal.
fn differing(expected: &[String], found: &[String]) -> Option<String> {
    let at = (0..expected.len().max(found.len())).find(|at| expected.get(*at) != found.get(*at))?;
    let line = |lines: &[String]| lines.get(at).map_or("(no line)", String::as_str).to_owned();
    let expected = line(expected);
    let found = line(found);
    let names = ["index", "effects", "data", "host", "results", "words", "phase"];
    let columns = names.iter().zip(expected.split_whitespace().zip(found.split_whitespace()));
    let columns: Vec<&str> = columns.filter(|(_, (one, other))| one != other).map(|(name, _)| *name).collect();
    Some(format!("milestone {at} differs in {}\n  expected {expected}\n  found    {found}", columns.join(", ")))
}

#[test]
fn a_long_log_gives_the_results_that_are_recorded() {
    let (batched, one_by_one) = std::thread::scope(|scope| {
        let one_by_one = scope.spawn(|| recorded_by(Cuts::OneByOne));
        (recorded_by(Cuts::Random(Random::new(7))), one_by_one.join().expect("one by one"))
    });
    if let Some(difference) = differing(&one_by_one, &batched) {
        panic!("results depend on batches, on restarts, or on the bytes of modules: {difference}");
    }

    let settings = engine_name().rsplit(", ").next().unwrap_or_default();
    let head = format!("{HEAD}# Engine: {settings}. The probe's modules: {}.\n", workload::probes_digest());
    let columns = format!(
        "# {:>3}  {:<16}  {:<16}  {:<16}  {:<16}  {:<16}  end of\n",
        "index", "effects", "data", "host", "results", "words"
    );
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/machine/recorded.txt");
    if std::env::var(UPDATE_VARIABLE).is_ok_and(|value| value == "1") {
        std::fs::write(&path, format!("{head}{columns}{}\n", batched.join("\n"))).expect("recorded.txt");
        golden::add_line();
        return;
    }
    let text = std::fs::read_to_string(&path).expect("recorded.txt");
    let expected: Vec<String> = text.lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect();
    if let Some(difference) = differing(&expected, &batched) {
        let probe = if text.contains(&workload::probes_digest()) {
            ""
        } else {
            "\nThe bytes of the probe's modules have changed, and the effect digest depends on them where they are rolled back."
        };
        panic!(
            "results of the machine changed: {difference}{probe}\nIf that is deliberate, raise the engine's settings number \
             (SETTINGS, beside the engine's name) and record again: {UPDATE_VARIABLE}=1"
        );
    }
    assert!(
        text.starts_with(&head),
        "the results are those that are recorded, and the head of the file is not: record again"
    );
}
