//! Modules for tests, made from `probe.wat`, and a machine to run them in.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use prost::Message;
use telegraft_machine::{MachineOptions, MachineReader, SqliteMachine, open_with};
use telegraft_ports::{Code, Digest, Machine, Outcome, Queries};
use telegraft_proto::internal::{self, Activate, Call, Command, ModuleChunk, SetLimits, command::Body};
use telegraft_raft::{Entry, EntryKind, Index};
use telegraft_wasm::{Compiler, CompilerOptions};
use wit_component::{ComponentEncoder, StringEncoding, embed_component_metadata};
use wit_parser::Resolve;

/// A module for tests: its description, and what it does.
#[derive(Clone)]
pub struct Probe {
    pub name: &'static str,
    pub version: &'static str,
    pub schema: u32,
    /// The statement that `init` runs first, and one that gets `from-schema` as its parameter.
    pub init: [&'static str; 2],
    pub service: Vec<u8>,
    /// Wasm text at the beginning of `describe`.
    pub describe: &'static str,
    /// Wasm text at the beginning of `init`.
    pub init_text: &'static str,
    /// The statement that `downgrade` runs. If it is empty, the probe exports no `downgrade`.
    pub downgrade: &'static str,
    /// Wasm text at the beginning of `apply` and `query`; the method's first letter is in
    /// `$letter`.
    pub call_text: &'static str,
}

/// The default probe, whose `init` creates a table.
pub const PROBE: Probe = Probe {
    name: "probe",
    version: "1.0.0",
    schema: 1,
    init: ["CREATE TABLE IF NOT EXISTS t(k INTEGER PRIMARY KEY, v TEXT UNIQUE)", ""],
    service: Vec::new(),
    describe: "",
    init_text: "",
    downgrade: "",
    call_text: "",
};

impl Probe {
    /// Builds the core module.
    pub fn core(&self) -> Vec<u8> {
        let escaped = |bytes: &[u8]| bytes.iter().map(|b| format!("\\{b:02x}")).collect::<String>();
        let export = match self.downgrade {
            "" => "$downgrade",
            _ => "(export \"telegraft:machine/downgrade@0.1.0#downgrade\")",
        };
        let text = include_str!("probe.wat")
            .replace("{downgrade_export}", export)
            .replace("{downgrade}", &escaped(self.downgrade.as_bytes()))
            .replace("{downgrade_len}", &self.downgrade.len().to_string())
            .replace("{name}", &escaped(self.name.as_bytes()))
            .replace("{name_len}", &self.name.len().to_string())
            .replace("{version}", &escaped(self.version.as_bytes()))
            .replace("{version_len}", &self.version.len().to_string())
            .replace("{schema}", &self.schema.to_string())
            .replace("{init_first}", &escaped(self.init[0].as_bytes()))
            .replace("{init_first_len}", &self.init[0].len().to_string())
            .replace("{init_second}", &escaped(self.init[1].as_bytes()))
            .replace("{init_second_len}", &self.init[1].len().to_string())
            .replace("{service}", &escaped(&self.service))
            .replace("{service_len}", &self.service.len().to_string())
            .replace("{describe}", self.describe)
            .replace("{init}", self.init_text)
            .replace("{call}", self.call_text);
        wat::parse_str(text).expect("probe.wat")
    }

    /// Builds the component.
    pub fn build(&self) -> Vec<u8> {
        let world = if self.downgrade.is_empty() { "state-machine" } else { "reversible-state-machine" };
        component(self.core(), world)
    }
}

/// Makes a component from a core module that implements this world of the first contract.
pub fn component(mut core: Vec<u8>, world: &str) -> Vec<u8> {
    let mut resolve = Resolve::default();
    let wit = include_str!("../../../../tests/modules/contract-0.1/machine.wit");
    let package = resolve.push_source("machine.wit", wit).expect("wit");
    let world = resolve.select_world(&[package], Some(world)).expect("world");
    embed_component_metadata(&mut core, &resolve, world, StringEncoding::UTF8, /* canonical_names */ false)
        .expect("metadata");
    ComponentEncoder::default().module(&core).and_then(|e| e.validate(true).encode()).expect("component")
}

/// A machine, and the number of entries that it has applied.
pub struct Rig {
    pub dir: PathBuf,
    pub machine: SqliteMachine,
    pub reader: MachineReader,
    _folder: Option<tempfile::TempDir>,
}

/// One compiler for all tests, because each engine reserves much address space.
pub fn compiler() -> Compiler {
    static COMPILER: std::sync::OnceLock<(Compiler, tempfile::TempDir)> = std::sync::OnceLock::new();
    let (compiler, _) = COMPILER.get_or_init(|| {
        let folder = tempfile::tempdir().expect("folder");
        let cache = telegraft_wasm::shared_modules_folder().unwrap_or_else(|| folder.path().to_owned());
        (Compiler::new(CompilerOptions::new(cache)).expect("compiler"), folder)
    });
    compiler.clone()
}

impl Rig {
    /// Opens a new machine without a module.
    pub fn empty() -> Rig {
        let folder = tempfile::tempdir().expect("folder");
        let mut rig = Rig::at(folder.path());
        rig._folder = Some(folder);
        rig
    }

    /// Opens the machine in `dir`.
    pub fn at(dir: &Path) -> Rig {
        Rig::with(MachineOptions::default(), dir)
    }

    /// Opens the machine in `dir` with these options.
    pub fn with(options: MachineOptions, dir: &Path) -> Rig {
        let (machine, reader) = open_with(compiler(), dir, options).expect("open");
        Rig { dir: dir.to_owned(), machine, reader, _folder: None }
    }

    /// Opens a new machine and activates the probe (at index 2).
    pub fn probe() -> Rig {
        let mut rig = Rig::empty();
        rig.install(&PROBE.build(), false);
        rig
    }

    /// Uploads a module in one chunk and activates it.
    pub fn install(&mut self, module: &[u8], reuse: bool) {
        for body in [whole(module), activation(module, reuse)] {
            let outcome = self.one(body);
            assert!(outcome.is_ok(), "{outcome:?}");
        }
    }

    /// Closes the machine and opens it again.
    pub fn reopen(self) -> Rig {
        self.reopen_with(MachineOptions::default())
    }

    /// Closes the machine and opens it again with such options.
    pub fn reopen_with(self, options: MachineOptions) -> Rig {
        let Rig { dir, machine, reader, _folder, .. } = self;
        drop((machine, reader));
        let mut rig = Rig::with(options, &dir);
        rig._folder = _folder;
        rig
    }

    pub fn next(&self) -> Index {
        self.machine.applied_index() + 1
    }

    /// Applies an entry for each body, as one batch.
    pub fn batch(&mut self, bodies: impl IntoIterator<Item = Body>) -> Vec<Outcome> {
        self.machine.apply(&self.entries(bodies)).expect("apply")
    }

    /// The same, but the transaction may stay open.
    pub fn ahead(&mut self, bodies: impl IntoIterator<Item = Body>) -> Vec<Outcome> {
        self.machine.apply_ahead(&self.entries(bodies)).expect("apply")
    }

    /// Applies entries with no time for more than the first, again and again. Also returns the number of batches.
    pub fn in_slices(&mut self, bodies: impl IntoIterator<Item = Body>) -> (Vec<Outcome>, usize) {
        let entries = self.entries(bodies);
        let mut outcomes = Vec::new();
        let mut batches = 0;
        while outcomes.len() < entries.len() {
            let (more, is_cut) =
                self.machine.apply_until(&entries[outcomes.len()..], std::time::Instant::now()).unwrap();
            outcomes.extend(more);
            assert_eq!(is_cut, outcomes.len() < entries.len());
            batches += 1;
        }
        (outcomes, batches)
    }

    fn entries(&self, bodies: impl IntoIterator<Item = Body>) -> Vec<Entry> {
        bodies.into_iter().zip(self.next()..).map(|(body, i)| entry(i, command(i, body))).collect()
    }

    pub fn one(&mut self, body: Body) -> Outcome {
        let outcome = self.batch([body]).pop();
        outcome.unwrap_or_else(|| panic!("the machine is halted: {:?}", self.machine.halted()))
    }

    /// Applies one command unchanged.
    pub fn command(&mut self, command: Command) -> Outcome {
        let entry = entry(self.next(), command);
        self.machine.apply(&[entry]).expect("apply").remove(0)
    }

    /// The number that a SQL query returns through the active module.
    pub fn number(&self, sql: &str) -> i64 {
        let (_, outcome) = self.reader.query("q", sql.as_bytes()).expect("query");
        number(&outcome)
    }

    /// The text that a SQL query returns through the active module.
    pub fn text(&self, sql: &str) -> String {
        let (_, outcome) = self.reader.query("q", sql.as_bytes()).expect("query");
        String::from_utf8(outcome.expect("outcome").to_vec()).expect("text")
    }

    pub fn digest(&self) -> String {
        self.reader.state_digest().expect("digest").1
    }
}

pub fn number(outcome: &Outcome) -> i64 {
    let bytes = outcome.as_ref().expect("outcome");
    i64::from_le_bytes(bytes.as_ref().try_into().expect("eight bytes"))
}

pub fn code(outcome: &Outcome) -> Option<Code> {
    outcome.as_ref().err().map(|rejection| rejection.code())
}

pub fn message(outcome: &Outcome) -> String {
    outcome.as_ref().err().map_or_else(String::new, |rejection| rejection.message())
}

pub fn call(method: &str, payload: impl AsRef<[u8]>) -> Body {
    Body::Call(Call { method: method.to_owned(), payload: Bytes::copy_from_slice(payload.as_ref()) })
}

/// The whole module in one chunk.
pub fn whole(module: &[u8]) -> Body {
    chunk(module, 0, module.len())
}

pub fn chunk(module: &[u8], from: usize, to: usize) -> Body {
    Body::ModuleChunk(ModuleChunk {
        digest: Bytes::copy_from_slice(&Digest::of(module).0),
        size: module.len() as u64,
        offset: from as u64,
        data: Bytes::copy_from_slice(&module[from..to]),
        name: "hint".to_owned(),
        version: "0".to_owned(),
        schema: 0,
        stored: false,
        renews: false,
    })
}

pub fn activation(module: &[u8], reuse: bool) -> Body {
    activation_with(module, reuse, None)
}

pub fn activation_with(module: &[u8], reuse: bool, limits: Option<internal::Limits>) -> Body {
    Body::Activate(Activate {
        digest: Bytes::copy_from_slice(&Digest::of(module).0),
        reuse,
        limits,
        ..Activate::default()
    })
}

/// An entry that sets limits.
pub fn set(limits: internal::Limits) -> Body {
    Body::SetLimits(SetLimits { limits: Some(limits) })
}

/// A command whose time and entropy follow from the index, so that the same entries can be made again.
pub fn command(index: Index, body: Body) -> Command {
    Command {
        time_us: 1_000_000 + index,
        entropy_high: index.wrapping_mul(0x9e37_79b9_7f4a_7c15),
        entropy_low: index,
        body: Some(body),
        ..Command::default()
    }
}

pub fn with_session(mut command: Command, client: &str, request: u64) -> Command {
    command.client_id = client.to_owned();
    command.request_id = request;
    command
}

pub fn entry(index: Index, command: Command) -> Entry {
    Entry { term: 1, index, kind: EntryKind::Normal, data: Bytes::from(command.encode_to_vec()) }
}
