//! Typed stubs for the clients of a module, from its descriptors. They call the libraries in `clients/`.
//!
//! The messages come from each language's usual generator: prost in this process, `grpc_tools.protoc`, and
//! `protoc-gen-es`. Descriptors may come from a stranger's module, so all names are checked before they become code or
//! paths.

mod files;
mod python;
mod rust;
mod sync;
mod typescript;

use std::{
    fs,
    path::{Path, PathBuf},
};

use prost::Message as _;
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet};

pub use self::sync::sync_generated_files;
use self::{files::stubs_error, sync::loses_service};
use crate::{
    BuildError,
    files::{CLIENT, write},
    javascript::find_installed,
};

/// The language of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Language {
    /// Rust, for the crate `telegraft-client`.
    Rust,
    /// Python, for the package `telegraft_client`.
    Python,
    /// TypeScript, for the package `@telegraft/client`.
    Typescript,
}

/// Writes the stubs of a module's services into the folder `out`, and returns the files. `descriptors` is the module's
/// serialized `google.protobuf.FileDescriptorSet`. Replaces files of the same names, except that the file of another
/// module's service keeps that service. The generator for TypeScript may be among the packages of the folder `project`.
///
/// # Errors
///
/// Fails if the descriptors are invalid or have no service, if the language's generator is missing or fails, or if a
/// file cannot be written.
pub fn generate(
    descriptors: &[u8],
    language: Language,
    project: &Path,
    out: &Path,
) -> Result<Vec<PathBuf>, BuildError> {
    let keeps_existing =
        |(name, text): &(String, String)| fs::read_to_string(out.join(name)).is_ok_and(|old| loses_service(&old, text));
    let save = |(name, text): (String, String)| write(&out.join(&name), text.as_bytes()).map(|()| out.join(name));
    stubs(descriptors, language, project)?.into_iter().filter(|file| !keeps_existing(file)).map(save).collect()
}

/// The paths and texts of the files that [`generate`] writes.
///
/// # Errors
///
/// As for [`generate`].
pub fn stubs(descriptors: &[u8], language: Language, project: &Path) -> Result<Vec<(String, String)>, BuildError> {
    let files = FileDescriptorSet::decode(descriptors).map_err(stubs_error)?.file;
    if files.iter().all(|file| file.service.is_empty()) {
        return Err(stubs_error("it declares no service"));
    }
    files.iter().try_for_each(check_file)?;
    match language {
        Language::Rust => rust::generate(files),
        Language::Python => python::generate(descriptors, &files),
        Language::Typescript => typescript::generate(descriptors, &files, project),
    }
}

/// The paths and texts of the client library for TypeScript. Its hooks are left out unless the `project` has React.
pub fn library(project: &Path) -> impl Iterator<Item = (&'static str, String)> {
    let has_react = find_installed(project, "react").is_some();
    let files = CLIENT.iter().filter(move |file| has_react || !file.place.ends_with("react.ts"));
    files.map(|file| (file.place, String::from_utf8_lossy(file.bytes).into_owned()))
}

/// Refuses a file whose path could leave the output folder, or that has a name which is not an identifier of protobuf.
fn check_file(file: &FileDescriptorProto) -> Result<(), BuildError> {
    let is_plain = |part: &str| {
        let allowed = |letter: char| letter.is_ascii_alphanumeric() || "_-.".contains(letter);
        !part.is_empty() && !part.starts_with(['.', '-']) && part.chars().all(allowed)
    };
    if !file.name().split('/').all(is_plain) {
        return Err(stubs_error(format!("{:?} is not a plain relative path", file.name())));
    }
    let mut names: Vec<&str> = if file.package().is_empty() { Vec::new() } else { file.package().split('.').collect() };
    for service in &file.service {
        names.push(service.name());
        names.extend(service.method.iter().map(|method| method.name()));
    }
    collect_names(&file.message_type, &file.enum_type, &file.extension, &mut names);
    let is_name = |name: &&str| {
        name.starts_with(|first: char| !first.is_ascii_digit())
            && name.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_')
    };
    match names.into_iter().find(|name| !is_name(name)) {
        Some(name) => Err(stubs_error(format!("{name:?} in {} is not a name of protobuf", file.name()))),
        None => Ok(()),
    }
}

/// Appends the names of these messages, enums and fields to `names`, with all names that are nested in them.
fn collect_names<'a>(
    messages: &'a [DescriptorProto],
    enums: &'a [EnumDescriptorProto],
    fields: &'a [FieldDescriptorProto],
    names: &mut Vec<&'a str>,
) {
    names.extend(fields.iter().map(|field| field.name()));
    for one in enums {
        names.push(one.name());
        names.extend(one.value.iter().map(|value| value.name()));
    }
    for message in messages {
        names.push(message.name());
        names.extend(message.field.iter().map(|field| field.name()));
        names.extend(message.oneof_decl.iter().map(|oneof| oneof.name()));
        collect_names(&message.nested_type, &message.enum_type, &message.extension, names);
    }
}

#[cfg(test)]
mod tests {
    use telegraft_proto::kv::FILE_DESCRIPTOR_SET;

    use super::*;

    #[test]
    fn a_stream_that_is_no_subscription_gets_no_stub() {
        let stubs_of = |descriptors: &[u8]| stubs(descriptors, Language::Rust, Path::new(".")).unwrap().remove(0).1;
        let mut set = FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).unwrap();
        for method in &mut set.file[0].service[0].method {
            method.server_streaming = Some(method.name() == "Put");
            method.client_streaming = Some(method.name() == "Get");
        }
        let text = stubs_of(&set.encode_to_vec());
        assert!(!text.contains("fn put(") && !text.contains("fn get("), "{text}");
        assert!(text.contains("// `Put` is a stream") && text.contains("// `Get` is a stream"), "{text}");
        assert!(stubs_of(telegraft_proto::chat::FILE_DESCRIPTOR_SET).contains("self.0.subscribe::<"));
    }

    #[test]
    fn a_name_that_is_code_or_leaves_the_folder_is_refused() {
        let changes: [fn(&mut FileDescriptorProto); 5] = [
            |file| file.name = Some("../kv.proto".to_owned()),
            |file| file.name = Some("/kv.proto".to_owned()),
            |file| file.name = Some("--plugin=kv.proto".to_owned()),
            |file| file.service[0].method[0].name = Some("Put\"); exit(\"".to_owned()),
            |file| file.message_type[0].field[0].name = Some("key: u8 } fn f() {".to_owned()),
        ];
        for change in changes {
            let mut set = FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).unwrap();
            let out = tempfile::tempdir().unwrap();
            change(&mut set.file[0]);
            let error = generate(&set.encode_to_vec(), Language::Rust, out.path(), out.path()).unwrap_err();
            assert!(telegraft_ports::chain(&error).contains(" is not a "), "{error:?}");
        }
    }
}
