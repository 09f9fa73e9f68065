//! Stubs in Python: protoc's messages with their type hints, and classes for each service's calls and live reads.

use std::{collections::BTreeMap, fmt::Write as _, fs, process::Command};

use prost_types::FileDescriptorProto;

use super::files::{
    Files, files_to_generate, find_message, full_name, general_stream_note, is_general_stream, is_read, stubs_error,
};
use crate::{BuildError, python::interpreter, tool};

const GET_PROTOC: &str = "run `pip install grpcio-tools` in the active environment, or set the variable TELEGRAFT_PYTHON to a \
                          Python that has it";

/// Python's keywords in lower case. A method with such a name gets an underscore at its end.
const KEYWORDS: &str = "and as assert async await break class continue def del elif else except finally for from global if \
                        import in is lambda nonlocal not or pass raise return try while with yield";

pub(super) fn generate(descriptors: &[u8], files: &[FileDescriptorProto]) -> Result<Files, BuildError> {
    let mut generated = generate_messages(descriptors, files)?;
    for file in files.iter().filter(|file| !file.service.is_empty()) {
        generated.push((format!("{}_client.py", stem(file)), generate_services(file, files)?));
    }
    Ok(generated)
}

/// The path that protoc gives to the code of a file, without `_pb2.py`.
fn stem(file: &FileDescriptorProto) -> String {
    file.name().trim_end_matches(".proto").replace('-', "_").replace('.', "/")
}

/// Runs protoc, and returns the `_pb2.py` and `_pb2.pyi` files that it generates.
fn generate_messages(descriptors: &[u8], files: &[FileDescriptorProto]) -> Result<Files, BuildError> {
    let has_protoc = tool::exits_successfully(Command::new(interpreter()).args(["-c", "import grpc_tools"]));
    if !has_protoc.unwrap_or(false) {
        return Err(BuildError::tool_not_started(
            "Python with grpcio-tools",
            std::io::ErrorKind::NotFound.into(),
            GET_PROTOC,
        ));
    }
    let folder = tempfile::tempdir().map_err(BuildError::at(std::env::temp_dir()))?;
    let set = folder.path().join("descriptors");
    let out = folder.path().display();
    fs::write(&set, descriptors).map_err(BuildError::at(&set))?;
    let mut protoc = Command::new(interpreter());
    // Run as a program, it would prefer its own copies of files to the module's.
    protoc.args(["-c", "import sys; from grpc_tools import protoc; sys.exit(protoc.main(sys.argv))"]);
    protoc.args([
        format!("--descriptor_set_in={}", set.display()),
        format!("--python_out={out}"),
        format!("--pyi_out={out}"),
    ]);
    tool::run(protoc.args(files_to_generate(files).map(FileDescriptorProto::name)), "protoc", GET_PROTOC, &mut |_| {})?;
    let read = |name: String| {
        let file = folder.path().join(&name);
        Ok((name, fs::read_to_string(&file).map_err(BuildError::at(&file))?))
    };
    files_to_generate(files)
        .flat_map(|file| ["py", "pyi"].map(|ending| format!("{}_pb2.{ending}", stem(file))))
        .map(read)
        .collect()
}

/// The Python source for the services of `file`: a client class for each, and a class for its live reads if it has
/// reads.
fn generate_services(file: &FileDescriptorProto, files: &[FileDescriptorProto]) -> Result<String, BuildError> {
    let mut imports = BTreeMap::new();
    let mut class_of = |name: &str| {
        let found = find_message(files, name).ok_or_else(|| stubs_error(format!("it has no message {name:?}")))?;
        let module = format!("{}_pb2", stem(found.file).replace('/', "."));
        let alias = format!("_{}", module.replace('.', "_"));
        imports.insert(module, alias.clone());
        Ok::<_, BuildError>(format!("{alias}.{}", found.name_in_file))
    };
    let mut classes = String::new();
    for service in &file.service {
        let name = service.name();
        let path = full_name(file.package(), service.name());
        let _ = writeln!(classes, "\n\nclass {name}Client:\n    \"\"\"Calls the service {path}.\"\"\"\n");
        classes.push_str("    def __init__(self, client: _Client) -> None:\n        self._client = client\n");
        let mut live = String::new();
        for method in &service.method {
            if is_general_stream(files, method) {
                let _ = writeln!(classes, "\n    # {}", general_stream_note(method.name()));
                continue;
            }
            let request = class_of(method.input_type())?;
            let reply = class_of(method.output_type())?;
            let (kind, result) = match (method.server_streaming(), is_read(method.options.as_ref())) {
                (true, _) => ("subscribe", format!("_Subscription[{reply}]")),
                (false, true) => ("read", reply.clone()),
                (false, false) => ("write", reply.clone()),
            };
            let function = function_name(method.name());
            let name = method.name();
            let _ = writeln!(classes, "\n    def {function}(self, request: {request}) -> {result}:");
            let _ = writeln!(classes, "        return self._client.{kind}(\"{path}/{name}\", request, {reply})");
            if kind == "read" {
                let _ = writeln!(live, "\n    def {function}(self, request: {request}) -> _LiveRead[{reply}]:");
                let _ = writeln!(live, "        return self._page.add(\"{path}/{name}\", request, {reply})");
            }
        }
        if !live.is_empty() {
            let _ = writeln!(classes, "\n\nclass {name}LiveReads:");
            let _ = writeln!(classes, "    \"\"\"Adds reads of the service {path} to a set of live reads.\"\"\"\n");
            classes.push_str("    def __init__(self, page: _LiveReads) -> None:\n        self._page = page\n");
            classes.push_str(&live);
        }
    }
    let mut text = "\"\"\"Generated by `telegraft module client`. Do not edit.\"\"\"\n\n".to_owned();
    for (module, alias) in imports {
        let _ = writeln!(text, "import {module} as {alias}");
    }
    text.push_str("from telegraft_client import Client as _Client, Subscription as _Subscription\n");
    text.push_str("from telegraft_client import LiveRead as _LiveRead, LiveReads as _LiveReads\n");
    Ok(format!("{text}{classes}"))
}

/// `GetURL` becomes `get_url`, and `Import` becomes `import_`.
fn function_name(method: &str) -> String {
    let letters: Vec<char> = method.chars().collect();
    let mut name = String::new();
    for (at, letter) in letters.iter().enumerate() {
        let before = at.checked_sub(1).map_or('_', |at| letters[at]);
        let begins_word = !before.is_ascii_uppercase() || letters.get(at + 1).is_some_and(char::is_ascii_lowercase);
        if letter.is_ascii_uppercase() && before != '_' && begins_word {
            name.push('_');
        }
        name.push(letter.to_ascii_lowercase());
    }
    if KEYWORDS.split(' ').any(|keyword| keyword == name) {
        name.push('_');
    }
    name
}
