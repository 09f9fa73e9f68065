//! Reads, uploads and lists modules. [`crate::switch`] activates them.

use std::{path::Path, time::Duration};

use bytes::Bytes;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use telegraft_ports::chain;
use telegraft_proto::v1::{ListModules, ModuleInfo, UploadModule, UploadedModule};
use tokio_stream::StreamExt;

use crate::{
    connect::Connection, core_modules::make_component, failure::Failure, files, go_random::redirect_math_rand,
    operation::Operation, stack_layout::has_stack_above_data,
};

/// Size of the chunks of an upload, in bytes: far below gRPC's default limit of 4 MiB.
pub const UPLOAD_CHUNK_BYTES: usize = 256 * 1024;

/// Default deadline of an upload. It goes through the log in chunks and is compiled, which takes a minute for an
/// interpreter.
pub const UPLOAD_TIMEOUT: Duration = Duration::from_secs(600);

/// Reads a component from a file, or from standard input for `-`. A core module is made into a component.
///
/// # Errors
///
/// Fails if the file cannot be read, has a core module that does not fit the contract, or has a module whose stack can
/// overflow into its data.
pub fn read(file: &Path) -> Result<Bytes, Failure> {
    let mut bytes = files::read_bytes(file)?;
    if wasmparser::Parser::is_core_wasm(&bytes) {
        bytes = redirect_math_rand(bytes).and_then(make_component).map_err(|error| {
            let reason = chain(&*error);
            Failure::usage(format!("{}: this core Wasm module cannot become a component: {reason}", file.display()))
        })?;
    }
    if has_stack_above_data(&bytes) {
        return Err(Failure::usage(format!(
            "{}: this module has its stack above its static data, so a stack overflow would overwrite that data, and \
             the write could commit wrong values; link it with -Wl,--stack-first",
            file.display()
        )));
    }
    Ok(bytes.into())
}

/// The SHA-256 of a component in hexadecimal, which identifies the module.
pub fn digest_of(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Uploads a component. Does nothing if the cluster already has it. With `bar`, shows a progress bar if stderr is a
/// terminal.
///
/// # Errors
///
/// Returns the cluster's refusal.
pub async fn upload(connection: &Connection, bytes: Bytes, bar: bool) -> Result<UploadedModule, Failure> {
    let bar = if bar { upload_bar(bytes.len() as u64) } else { ProgressBar::hidden() };
    let stream_bar = bar.clone();
    let mut rest = bytes;
    let chunks = std::iter::from_fn(move || {
        let chunk = rest.split_to(rest.len().min(UPLOAD_CHUNK_BYTES));
        (!chunk.is_empty()).then_some(chunk)
    });
    let machine = connection.machine.clone();
    let chunks = tokio_stream::iter(chunks).map(move |data| {
        stream_bar.inc(data.len() as u64);
        UploadModule { machine: machine.clone(), data }
    });
    let request = connection.request_within(chunks, UPLOAD_TIMEOUT);
    Operation::repeatable("uploading the module").with_bar(bar).run(connection.modules().upload(request)).await
}

fn upload_bar(bytes: u64) -> ProgressBar {
    let bar = ProgressBar::new(bytes);
    if let Ok(style) = ProgressStyle::with_template("uploading {wide_bar} {bytes}/{total_bytes}, {elapsed}") {
        bar.set_style(style);
    }
    bar
}

/// Lists the uploaded modules.
///
/// # Errors
///
/// Returns the cluster's refusal.
pub async fn list(connection: &Connection) -> Result<Vec<ModuleInfo>, Failure> {
    let request = connection.request(ListModules { machine: connection.machine.clone() });
    let result = connection.modules().list(request).await;
    Ok(result.map_err(|status| Failure::from_read_status("listing the modules", &status))?.into_inner().modules)
}

/// Describes a module as JSON.
pub fn info_json(info: &ModuleInfo) -> Value {
    json!({
        "digest": info.digest, "name": info.name, "version": info.version, "schema": info.schema, "size": info.size,
        "active": info.active, "reuse": info.reuse,
        "uploaded_index": info.uploaded_index, "activated_index": info.activated_index, "engine": info.engine,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_matches_the_example_of_the_standard() {
        // The example "abc" of FIPS 180-4.
        assert_eq!(digest_of(b"abc"), "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
    }
}
