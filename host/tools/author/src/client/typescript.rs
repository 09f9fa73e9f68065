//! Stubs in TypeScript: what `protoc-gen-es` generates. Connect's `createClient` makes typed clients of it.

use std::{
    fs::File,
    io::{Seek as _, Write as _},
    path::Path,
    process::Command,
};

use prost::Message;
use prost_types::{FileDescriptorProto, compiler::CodeGeneratorResponse};

use super::files::{Files, files_to_generate, stubs_error};
use crate::{BuildError, javascript::find_installed};

/// A text that only the file of a service has.
pub(super) const SERVICE_MARKER: &str = ": GenService<";
const PLUGIN: &str = "protoc-gen-es";
const GET_PLUGIN: &str = "run `npm install --save-dev @bufbuild/protoc-gen-es` in this folder";

/// A `google.protobuf.FileDescriptorSet` whose files stay encoded, so that they keep options which prost does not know.
#[derive(Message)]
struct EncodedSet {
    #[prost(bytes = "vec", repeated, tag = "1")]
    file: Vec<Vec<u8>>,
}

/// A `google.protobuf.compiler.CodeGeneratorRequest` with such files.
#[derive(Message)]
struct Request {
    #[prost(string, repeated, tag = "1")]
    file_to_generate: Vec<String>,
    #[prost(string, tag = "2")]
    parameter: String,
    #[prost(bytes = "vec", repeated, tag = "15")]
    proto_file: Vec<Vec<u8>>,
}

/// Runs `protoc-gen-es` on a module's descriptors, and returns the files that it generates without writing them. The
/// plugin is the one installed for `project`, or else the one in the `PATH`. `files` are the decoded `descriptors`.
pub(super) fn generate(descriptors: &[u8], files: &[FileDescriptorProto], project: &Path) -> Result<Files, BuildError> {
    let request = Request {
        file_to_generate: files_to_generate(files).map(|file| file.name().to_owned()).collect(),
        parameter: "target=ts,import_extension=js".to_owned(),
        proto_file: EncodedSet::decode(descriptors).map_err(stubs_error)?.file,
    };
    let input = file_with(&request.encode_to_vec()).map_err(BuildError::at(std::env::temp_dir()))?;
    let program = find_installed(project, &format!(".bin/{PLUGIN}")).unwrap_or_else(|| PLUGIN.into());
    let ran = Command::new(program)
        .stdin(input)
        .output()
        .map_err(|error| BuildError::tool_not_started(PLUGIN, error, GET_PLUGIN))?;
    let tool_failed =
        |output| BuildError::ToolFailed { tool: PLUGIN.to_owned(), status: ran.status.to_string(), output };
    if !ran.status.success() {
        return Err(tool_failed(String::from_utf8_lossy(&ran.stderr).into_owned()));
    }
    let response = CodeGeneratorResponse::decode(ran.stdout.as_slice()).map_err(stubs_error)?;
    if let Some(error) = response.error {
        return Err(tool_failed(error));
    }
    Ok(response.file.iter().map(|file| (file.name().to_owned(), file.content().to_owned())).collect())
}

/// A temporary file that reads as `bytes`.
fn file_with(bytes: &[u8]) -> std::io::Result<File> {
    let mut file = tempfile::tempfile()?;
    file.write_all(bytes)?;
    file.rewind()?;
    Ok(file)
}
