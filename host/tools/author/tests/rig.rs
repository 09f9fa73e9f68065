//! What the tests of the languages share: projects that are created and built as authors do it, and a real machine that
//! runs their components.

use std::{
    env,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor, SerializeOptions};
use telegraft_author::{BuildError, BuiltComponent, Language, NewProject, new, use_program};
use telegraft_machine::{MachineReader, SqliteMachine, open};
use telegraft_ports::{Digest, Machine, Outcome, Queries, Rejection};
use telegraft_proto::internal::{
    Activate, Call, Caller, ChangeFiles, Command as Entered, CommitFile, ModuleChunk, ReserveFile,
    change_files::Change, command::Body,
};
use telegraft_raft::{Entry, EntryKind};
use telegraft_wasm::{Compiler, CompilerOptions, shared_modules_folder, watch};

pub const SERVICE: &str = "poll.v1.Polls";

/// The time of the machine's entry 0, microseconds since the Unix epoch.
pub const EPOCH_US: u64 = 1_700_000_000_000_000;

/// A machine with one module, in its own folder.
pub struct Rig {
    pub compiler: Compiler,
    pub machine: SqliteMachine,
    pub reader: MachineReader,
    pub pool: DescriptorPool,
    /// Who makes the next calls.
    pub caller: Option<Caller>,
    /// Time that has passed in addition to one microsecond for each entry.
    pub skipped_us: u64,
    folder: tempfile::TempDir,
}

/// The end of a call.
#[derive(Debug)]
pub struct CallOutcome {
    /// The reply in JSON, or the rejection.
    pub answer: Result<serde_json::Value, Rejection>,
    /// The call's log lines, joined by line feeds.
    pub log: String,
}

impl Rig {
    /// Creates a machine on which the module is active, with the default limits.
    pub fn new(module: &[u8]) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let cache = shared_modules_folder().unwrap_or_else(|| folder.path().join("cache"));
        let compiler = Compiler::new(CompilerOptions::new(cache))?;
        let (machine, reader) = open(compiler.clone(), &folder.path().join("machine"))?;
        let mut rig =
            Self { compiler, machine, reader, pool: DescriptorPool::new(), caller: None, skipped_us: 0, folder };
        rig.install(module)?;
        Ok(rig)
    }

    /// Uploads the module and activates it.
    pub fn install(&mut self, module: &[u8]) -> Result<()> {
        let inspection = self.compiler.inspect(module)?;
        // That of a new project, or of a module of this workspace.
        ensure!(["0.1.0", env!("CARGO_PKG_VERSION")].contains(&&*inspection.version));
        self.pool = DescriptorPool::decode(inspection.service.as_slice())?;
        let digest = Bytes::copy_from_slice(&Digest::of(module).0);
        let part = ModuleChunk {
            digest: digest.clone(),
            size: module.len() as u64,
            offset: 0,
            data: Bytes::copy_from_slice(module),
            name: inspection.name,
            version: inspection.version,
            schema: inspection.schema,
            stored: false,
            renews: false,
        };
        self.succeed(Body::ModuleChunk(part))?;
        self.succeed(Body::Activate(Activate { digest, ..Activate::default() }))
    }

    pub fn succeed(&mut self, body: Body) -> Result<()> {
        let outcome = self.enter(body)?;
        ensure!(outcome.is_ok(), "{outcome:?}");
        Ok(())
    }

    /// Uploads 3 bytes of `text/plain`.
    pub fn upload(&mut self, id: &str) -> Result<()> {
        let size = 3;
        let lasts_us = u64::MAX;
        let content_type = "text/plain".to_owned();
        let changes = [
            Change::Reserve(ReserveFile { id: id.into(), size, lasts_us, quota_bytes: 100, ..Default::default() }),
            Change::Commit(CommitFile { id: id.into(), size, lasts_us, content_type, ..Default::default() }),
        ];
        changes.into_iter().try_for_each(|change| self.succeed(Body::ChangeFiles(ChangeFiles { change: Some(change) })))
    }

    /// Applies an entry whose time and entropy follow from its index.
    pub fn enter(&mut self, body: Body) -> Result<Outcome> {
        let index = self.machine.applied_index() + 1;
        let command = Entered {
            time_us: EPOCH_US + index + self.skipped_us,
            entropy_high: index.wrapping_mul(0x9e37_79b9_7f4a_7c15),
            entropy_low: index,
            caller: self.caller.clone(),
            body: Some(body),
            ..Entered::default()
        };
        let entry = Entry { term: 1, index, kind: EntryKind::Normal, data: Bytes::from(command.encode_to_vec()) };
        self.machine.apply(&[entry])?.pop().context("no outcome")
    }

    pub fn ask(&mut self, method: &str, is_query: bool, payload: Vec<u8>) -> Result<Outcome> {
        self.ask_by_path(format!("{SERVICE}/{method}"), is_query, payload)
    }

    pub fn ask_by_path(&mut self, method: String, is_query: bool, payload: Vec<u8>) -> Result<Outcome> {
        if is_query {
            return Ok(self.reader.query_as(&method, &payload, self.caller.as_ref())?.1);
        }
        self.enter(Body::Call(Call { method, payload: payload.into() }))
    }

    /// Runs `work`, and returns the texts of the lines that are logged for the module's calls in it.
    pub fn logged<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> (T, Vec<String>) {
        let (result, seen) = watch(Duration::MAX, || work(self));
        (result, seen.lines.into_iter().map(|line| line.text).collect())
    }

    /// Calls the method with this name, of any service, with a request in JSON.
    pub fn call(&mut self, name: &str, request: &str) -> Result<CallOutcome> {
        let mut methods = self.pool.services().flat_map(|service| service.methods().collect::<Vec<_>>());
        let method = methods.find(|method| method.name() == name).with_context(|| format!("no method {name}"))?;
        drop(methods);
        let path = format!("{}/{name}", method.parent_service().full_name());
        let payload = json_to_bytes(method.input(), request)?;
        let (outcome, lines) = self.logged(|rig| rig.ask_by_path(path, is_read(&method), payload));
        let answer = match outcome? {
            Ok(reply) => Ok(serde_json::to_value(DynamicMessage::decode(method.output(), reply)?)?),
            Err(rejection) => Err(rejection),
        };
        Ok(CallOutcome { answer, log: lines.join("\n") })
    }

    pub fn method(&self, name: &str) -> Option<MethodDescriptor> {
        self.pool.get_service_by_name(SERVICE)?.methods().find(|method| method.name() == name)
    }

    pub fn database(&self) -> Result<rusqlite::Connection> {
        Ok(rusqlite::Connection::open(self.folder.path().join("machine").join("machine.db"))?)
    }

    pub fn has_table(&self, name: &str) -> Result<bool> {
        Ok(self.database()?.table_exists(None, name)?)
    }

    /// All rows of the module's own tables.
    pub fn rows(&self) -> Result<Vec<String>> {
        let database = self.database()?;
        let mut rows = Vec::new();
        for table in ["polls", "options", "votes"] {
            let mut statement = database.prepare(format!("SELECT * FROM {table} ORDER BY 1, 2"))?;
            let width = statement.column_count();
            let mut found = statement.query([])?;
            while let Some(row) = found.next()? {
                let values: Vec<rusqlite::types::Value> = (0..width).map(|at| row.get(at)).collect::<Result<_, _>>()?;
                rows.push(format!("{table} {values:?}"));
            }
        }
        Ok(rows)
    }
}

pub fn json_to_bytes(of: prost_reflect::MessageDescriptor, json: &str) -> Result<Vec<u8>> {
    let mut reader = serde_json::Deserializer::from_str(json);
    Ok(DynamicMessage::deserialize(of, &mut reader).with_context(|| json.to_owned())?.encode_to_vec())
}

pub fn shown(message: &DynamicMessage) -> Result<String> {
    let mut text = Vec::new();
    let mut writer = serde_json::Serializer::new(&mut text);
    message.serialize_with_options(&mut writer, &SerializeOptions::new())?;
    Ok(String::from_utf8(text)?)
}

pub fn is_read(method: &MethodDescriptor) -> bool {
    let options = method.options();
    let level = options.get_field_by_name("idempotency_level").and_then(|level| level.as_enum_number());
    level == Some(1)
}

/// `TELEGRAFT_BIN`, or the program that was built with these tests.
pub fn program() -> PathBuf {
    // Tests run from target/debug/build/PACKAGE/HASH/out.
    let built = env::current_exe().ok().and_then(|tests| Some(tests.ancestors().nth(5)?.join("telegraft")));
    env::var_os("TELEGRAFT_BIN").map(PathBuf::from).or(built).unwrap_or_default()
}

/// Builds a project, with the store of [`program`].
pub fn build(project: &Path, say: &mut dyn FnMut(&str)) -> Result<BuiltComponent, BuildError> {
    use_program(program());
    telegraft_author::build(project, say)
}

/// Creates a project and builds it.
pub fn project(language: Language) -> Result<(tempfile::TempDir, NewProject)> {
    let folder = tempfile::tempdir()?;
    let project = new("poll", language, &folder.path().join("poll"))?;
    let built = build(&project.folder, &mut |line| println!("{line}"))?;
    // Hosts below feature level 12 would refuse it.
    ensure!(!built.imports.iter().any(|name| name.contains("/files@")), "{:?}", built.imports);
    Ok((folder, project))
}

pub fn component(project: &NewProject) -> Result<Vec<u8>> {
    let built = build(&project.folder, &mut |line| println!("{line}"))?;
    Ok(std::fs::read(built.file)?)
}

/// Changes a source of the project in one place.
pub fn edit(project: &NewProject, file: &str, from: &str, to: &str) -> Result<()> {
    let path = project.folder.join(file);
    let text = std::fs::read_to_string(&path)?;
    ensure!(text.matches(from).count() == 1, "{file} does not have {from:?} exactly once");
    Ok(std::fs::write(path, text.replace(from, to))?)
}
