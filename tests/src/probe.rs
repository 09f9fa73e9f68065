//! Small modules for tests, built from `probe.wat`: the test chooses their description and the SQL
//! of `init` and `downgrade`, and their methods run the SQL in the payload.

use std::path::Path;

use anyhow::{Context, Result};
use telegraft_proto::v1::{CallReply, Consistency, ReadCall, WriteCall};
use tonic::Status;
use wit_component::{ComponentEncoder, StringEncoding, embed_component_metadata};
use wit_parser::Resolve;

use crate::{client::HostClient, polling::PATIENCE};

const TEMPLATE: &str = include_str!("probe.wat");

/// A method that runs the SQL in its payload. The reply is the module's version.
pub const RUN: &str = "run/Sql";
/// A method that does nothing. The reply is the module's version.
pub const VERSION: &str = "version/Get";
/// A method with an endless loop.
pub const LOOP: &str = "loop/Forever";
/// A read that returns the first value of the result of the SQL in its payload.
pub const QUERY: &str = "query/Sql";

/// A small module for tests.
#[derive(Clone, Copy, Debug)]
pub struct Probe {
    /// The module's name.
    pub name: &'static str,
    /// The module's version.
    pub version: &'static str,
    /// The module's schema version.
    pub schema: u32,
    /// The statement that `init` runs; empty for none.
    pub init: &'static str,
    /// The statement that `downgrade` runs; `None` if the module has no downgrade.
    pub downgrade: Option<&'static str>,
}

/// A module with a table `t(k, v)`.
pub const PROBE: Probe = Probe {
    name: "probe",
    version: "1.0.0",
    schema: 1,
    init: "CREATE TABLE t(k INTEGER PRIMARY KEY, v TEXT)",
    downgrade: None,
};

impl Probe {
    /// Builds the component.
    ///
    /// # Errors
    ///
    /// If `probe.wat` does not match the WIT.
    pub fn build(&self) -> Result<Vec<u8>> {
        self.build_from(TEMPLATE)
    }

    /// Builds a component whose `init` only records its newest migration, as a guest library does. The migration has
    /// the module's version as its name.
    ///
    /// # Errors
    ///
    /// As for [`Self::build`].
    pub fn build_with_named_migration(&self) -> Result<Vec<u8>> {
        let init = "CREATE TABLE telegraft_migrations AS SELECT ?1 AS module, ?2 AS position, ?3 AS name";
        // Each parameter has a tag, and then an integer, or the address and the length of a text.
        let run_with_params = "
            (i64.store (i32.const 0x400) (i64.const 3))
            (i32.store (i32.const 0x408) (i32.const 0x1000))
            (i32.store (i32.const 0x40c) (i32.const {name_len}))
            (i64.store (i32.const 0x410) (i64.const 1))
            (i64.store (i32.const 0x418) (i64.const {schema}))
            (i64.store (i32.const 0x420) (i64.const 3))
            (i32.store (i32.const 0x428) (i32.const 0x1100))
            (i32.store (i32.const 0x42c) (i32.const {version_len}))
            (call $execute (i32.const 0x2000) (i32.const {init_len}) (i32.const 0x400) (i32.const 3) (i32.const 0x100))
            (if (i32.load8_u (i32.const 0x100)) (then (return (call $failure (i32.const 0x10c)))))
            (call $ok (i32.const 0) (i32.const 0))";
        let template = TEMPLATE.replace("(call $run (i32.const 0x2000) (i32.const {init_len}))", run_with_params);
        Self { init, ..*self }.build_from(&template)
    }

    /// Builds a later version of the module `first`. Its `init` is a second migration, and a new machine runs both.
    ///
    /// # Errors
    ///
    /// As for [`Self::build`].
    pub fn build_after(&self, first: &Self) -> Result<Vec<u8>> {
        let first_len = first.init.len();
        // The fifth parameter says whether the machine has a schema version.
        let run_both = format!(
            "(if (i32.eqz (local.get 4)) (then (drop (call $run (i32.const 0x2000) (i32.const {first_len})))))
            (call $run (i32.const {}) (i32.const {}))",
            0x2000 + first_len,
            self.init.len()
        );
        let template = TEMPLATE.replace("(call $run (i32.const 0x2000) (i32.const {init_len}))", &run_both);
        Self { init: [first.init, self.init].concat().leak(), ..*self }.build_from(&template)
    }

    fn build_from(&self, template: &str) -> Result<Vec<u8>> {
        let escaped = |text: &str| text.bytes().map(|byte| format!("\\{byte:02x}")).collect::<String>();
        let downgrade = self.downgrade.unwrap_or_default();
        let mut text = template.replace("{schema}", &self.schema.to_string());
        for (word, value) in
            [("name", self.name), ("version", self.version), ("init", self.init), ("downgrade", downgrade)]
        {
            text = text.replace(&format!("{{{word}}}"), &escaped(value));
            text = text.replace(&format!("{{{word}_len}}"), &value.len().to_string());
        }
        let export = r#"(export "telegraft:machine/downgrade@0.1.0#downgrade" (func $to_older))"#;
        let (export, world) = match self.downgrade {
            Some(_) => (export, "reversible-state-machine"),
            None => ("", "state-machine"),
        };
        let mut core = wat::parse_str(text.replace("{export_downgrade}", export)).context("probe.wat")?;
        let mut resolve = Resolve::default();
        let (package, _) = resolve.push_path(Path::new(env!("CARGO_MANIFEST_DIR")).join("modules/contract-0.1"))?;
        let world = resolve.select_world(&[package], Some(world))?;
        embed_component_metadata(&mut core, &resolve, world, StringEncoding::UTF8, /* canonical_names */ false)?;
        ComponentEncoder::default().module(&core)?.validate(true).encode()
    }
}

/// Sends a write to one host, without retries.
///
/// # Errors
///
/// Those of the call.
pub async fn write(host: &HostClient, method: &str, payload: &str) -> Result<CallReply, Status> {
    let payload = payload.to_owned().into_bytes().into();
    host.request(WriteCall { method: method.to_owned(), payload, ..Default::default() }, PATIENCE).await
}

/// Sends a read to one host, without retries.
///
/// # Errors
///
/// Those of the call.
pub async fn read(host: &HostClient, sql: &str, consistency: Consistency, min_index: u64) -> Result<CallReply, Status> {
    let payload = sql.to_owned().into_bytes().into();
    let call = ReadCall {
        method: QUERY.to_owned(),
        payload,
        consistency: consistency.into(),
        min_index,
        ..Default::default()
    };
    host.query(call, PATIENCE).await
}
