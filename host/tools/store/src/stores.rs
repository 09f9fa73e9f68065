//! The stores of one process: takes each request to its store, and makes the reply.

use std::{
    collections::{BTreeMap, VecDeque},
    fs,
    io::{BufRead, Write},
    path::Path,
};

use anyhow::{Context as _, Result, bail, ensure};
use telegraft_ports::{Digest, Limits, chain};
use telegraft_sqlite::{Database, SqlEnd, Stamp, StoreError, Value, on_large_stack, stored_files::StoredFile};

use crate::{
    frame::{self, Arguments},
    step::{Answer, Step},
    store::Store,
};

/// Maximum number of idle stores with open files. Tests need not close their stores.
const RECENT_MAX: usize = 24;

struct Stores<'f> {
    folder: &'f Path,
    /// The bytes of an empty database's file. Creating a database waits for the disk, and copying these bytes does not.
    empty_database: Vec<u8>,
    stores: BTreeMap<u64, Store>,
    /// The stores that may have open files, in the order of their opening.
    recent: VecDeque<u64>,
}

/// Answers requests until the input ends. The databases are in `folder`.
pub(crate) fn serve(folder: &Path, mut input: impl BufRead, mut output: impl Write) -> Result<()> {
    let empty = folder.join("empty.db");
    Database::open_writer(&empty)?.close()?;
    let mut stores =
        Stores { folder, empty_database: fs::read(empty)?, stores: BTreeMap::new(), recent: VecDeque::new() };
    on_large_stack(|| {
        while let Some(request) = frame::read(&mut input)? {
            output.write_all(&frame::encode(&encode_reply(stores.answer(&request))))?;
            output.flush()?;
        }
        Ok(())
    })
}

impl Stores<'_> {
    /// Carries out one request. The outer error says that it was not understood or not carried out, and the inner one
    /// is what a module would get.
    fn answer(&mut self, request: &[u8]) -> Result<Answer> {
        let mut arguments = Arguments(frame::decode(request)?.into_iter());
        let name = arguments.text()?;
        let number = arguments.number()?;
        match name.as_str() {
            "open" => return self.open(number).map(Ok),
            "close" => {
                if let Some(mut store) = self.stores.remove(&number) {
                    store.suspend();
                    fs::remove_file(&store.path)?;
                }
            }
            _ => return run_request(self.store(number)?, &name, arguments),
        }
        Ok(Ok(Vec::new()))
    }

    /// Creates a store, and returns the name and the value of each of its limits.
    fn open(&mut self, number: u64) -> Result<Vec<Value>> {
        ensure!(!self.stores.contains_key(&number), "store {number} is already open");
        let mut store = Store::new(self.folder.join(format!("{number}.db")));
        fs::write(&store.path, &self.empty_database)
            .with_context(|| format!("cannot write {}", store.path.display()))?;
        let limits = limits_by_name(&mut store.limits)
            .map(|(name, value)| [Value::Text(name.into()), Value::Integer(*value as i64)]);
        self.stores.insert(number, store);
        Ok(limits.concat())
    }

    /// Finds a store for a request. If too many may have open files, suspends the one that was opened first.
    fn store(&mut self, number: u64) -> Result<&mut Store> {
        if !self.recent.contains(&number) {
            self.recent.push_back(number);
        }
        if self.recent.len() > RECENT_MAX
            && let Some(oldest) = self.recent.pop_front()
            && let Some(store) = self.stores.get_mut(&oldest)
        {
            store.suspend();
        }
        self.stores.get_mut(&number).context("the store is closed, or was lost when its `telegraft module store` ended")
    }
}

/// Carries out a request to an open store. The result is that of [`Stores::answer`].
fn run_request(store: &mut Store, name: &str, mut arguments: Arguments) -> Result<Answer> {
    let result = match name {
        "limit" => {
            let name = arguments.text()?;
            let limits = limits_by_name(&mut store.limits);
            let names = limits.each_ref().map(|limit| limit.0).join(", ");
            let found = limits.into_iter().find(|limit| limit.0 == name);
            let (_, limit) = found.with_context(|| format!("a store has no limit {name:?}; it has {names}"))?;
            *limit = arguments.number()?;
            Ok(())
        }
        "stamp" => {
            store
                .set_stamp(Stamp { time_us: arguments.number()?, entropy: (arguments.number()?, arguments.number()?) });
            Ok(())
        }
        "begin" => match arguments.text()?.as_str() {
            kind @ ("write" | "migration" | "read") => store.begin(kind == "read", kind == "migration"),
            _ => bail!("a call is a write, a migration or a read"),
        },
        "end" => store.end(arguments.number()? != 0),
        "upload" => {
            let name = arguments.text()?;
            let content_type = arguments.text()?;
            let content = arguments.bytes()?;
            let uploader = arguments.text()?;
            let size = content.len() as u64;
            let sha256 = Digest::of(&content).to_string();
            return Ok(store.upload(StoredFile {
                size,
                name,
                content_type,
                sha256,
                uploader,
                ..StoredFile::default()
            }));
        }
        "last-rowid" => return Ok(store.last_rowid()),
        "inspect" => return Ok(store.inspect(&arguments.text()?, arguments.0.as_slice())),
        _ => return Ok(store.run(Step::parse(name, arguments)?)),
    };
    Ok(result.map(|()| Vec::new()).map_err(SqlEnd::Ended))
}

/// The limits that apply without Wasm. The parent checks the size of replies.
fn limits_by_name(limits: &mut Limits) -> [(&'static str, &mut u64); 6] {
    [
        ("sql_steps", &mut limits.sql_steps),
        ("rows", &mut limits.rows),
        ("result_bytes", &mut limits.result_bytes),
        ("reply_bytes", &mut limits.reply_bytes),
        ("value_bytes", &mut limits.value_bytes),
        ("database_bytes", &mut limits.database_bytes),
    ]
}

/// The values of a reply: its status, followed by the result or the message.
fn encode_reply(answer: Result<Answer>) -> Vec<Value> {
    let (status, mut values) = match answer {
        Ok(Ok(values)) => ("ok", values),
        Ok(Err(SqlEnd::Guest(error))) => {
            let kind = match error {
                StoreError::Constraint(_) => "constraint",
                StoreError::Invalid(_) => "invalid",
                StoreError::Denied(_) => "denied",
                StoreError::TooLarge(_) => "too-large",
            };
            (kind, vec![Value::Text(error.into_message())])
        }
        Ok(Err(SqlEnd::Ended(ended))) => match ended.into_rejection() {
            Ok(rejection) => ("ended", vec![Value::Text(rejection.message()), Value::Integer(rejection.code() as i64)]),
            Err(fault) => ("failed", vec![Value::Text(chain(&fault))]),
        },
        Err(error) => ("failed", vec![Value::Text(format!("{error:#}"))]),
    };
    values.insert(0, Value::Text(status.to_owned()));
    values
}
