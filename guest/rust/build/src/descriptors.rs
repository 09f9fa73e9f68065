//! Compiles .proto files into the descriptors of a module. They contain all options, including those that the files
//! define themselves, but only the services of the named files.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use prost::Message;
use prost_types::{FileDescriptorProto, FileDescriptorSet};
use protox::{
    Compiler,
    file::{ChainFileResolver, File, FileResolver, GoogleFileResolver, IncludeFileResolver},
    prost_reflect::{DescriptorPool, DynamicMessage, ReflectMessage},
};

use crate::error::Error;

/// The result of compiling .proto files.
pub(crate) struct Descriptors {
    /// The serialized `google.protobuf.FileDescriptorSet`.
    pub encoded: Vec<u8>,
    /// The same, with the services of imported files.
    pub with_imported_services: Vec<u8>,
    /// The decoded descriptors, without the options that prost does not know.
    pub files: FileDescriptorSet,
    /// Names of the files that were requested, without their imports.
    pub own: Vec<String>,
    /// Paths of all files that were read.
    pub sources: Vec<PathBuf>,
    /// The full gRPC names of the methods that have the option `telegraft_linearizable`.
    pub linearizable: BTreeSet<String>,
}

/// A `google.protobuf.FileDescriptorSet` whose files are still encoded.
#[derive(Message)]
struct EncodedSet {
    #[prost(bytes = "vec", repeated, tag = "1")]
    file: Vec<Vec<u8>>,
}

/// Supplies the file with the messages of routes.
struct RouteFileResolver;

impl FileResolver for RouteFileResolver {
    fn open_file(&self, name: &str) -> Result<File, protox::Error> {
        match name {
            "telegraft_route.proto" => File::from_source(name, include_str!("../proto/telegraft_route.proto")),
            _ => Err(protox::Error::file_not_found(name)),
        }
    }
}

impl Descriptors {
    /// Compiles `files` with their imports, and the `called` files as if they were imports. All are in the folders
    /// `includes`.
    pub(crate) fn compile(files: &[&Path], called: &[PathBuf], includes: &[PathBuf]) -> Result<Self, Error> {
        let to_error = |error: protox::Error| convert_compile_error(&error, includes);
        let mut resolver = ChainFileResolver::new();
        includes.iter().for_each(|folder| resolver.add(IncludeFileResolver::new(folder.clone())));
        resolver.add(RouteFileResolver);
        resolver.add(GoogleFileResolver::new());
        let mut compiler = Compiler::with_file_resolver(resolver);
        compiler.include_imports(true).include_source_info(true);
        for file in files {
            if !file.is_file() && !includes.iter().any(|folder| folder.join(file).is_file()) {
                return Err(Error::NoFile { file: file.to_path_buf() });
            }
            compiler.open_file(file).map_err(to_error)?;
        }
        let own: Vec<String> =
            compiler.files().filter(|file| !file.is_import()).map(|file| file.name().to_owned()).collect();
        for file in called {
            if !file.is_file() {
                return Err(Error::NoFile { file: file.clone() });
            }
            compiler.open_file(file).map_err(to_error)?;
        }
        let sources = compiler.files().filter_map(|file| file.path().map(Path::to_owned)).collect();

        let decode_error = |error: prost::DecodeError| Error::Generate(error.into());
        let mut with_own_services = EncodedSet::default();
        let mut with_all_services = EncodedSet::default();
        for file in compiler.descriptor_pool().files() {
            // Only the module's own files keep their comments and source locations.
            let encoded = file.encode_to_vec();
            if own.iter().any(|name| name == file.name()) {
                with_all_services.file.push(encoded.clone());
                with_own_services.file.push(encoded);
            } else {
                with_all_services.file.push(without_fields(&encoded, &["source_code_info"]).map_err(decode_error)?);
                with_own_services
                    .file
                    .push(without_fields(&encoded, &["source_code_info", "service"]).map_err(decode_error)?);
            }
        }
        let encoded = with_own_services.encode_to_vec();
        let files = FileDescriptorSet::decode(encoded.as_slice()).map_err(decode_error)?;
        let with_imported_services = with_all_services.encode_to_vec();
        let linearizable = linearizable_methods(&compiler.descriptor_pool());
        Ok(Self { encoded, with_imported_services, files, own, sources, linearizable })
    }
}

/// Finds the option `telegraft_linearizable` by its name, because each module declares it with a number of its own.
fn linearizable_methods(pool: &DescriptorPool) -> BTreeSet<String> {
    let mut methods = BTreeSet::new();
    for service in pool.services() {
        for method in service.methods() {
            let is_linearizable = method
                .options()
                .extensions()
                .any(|(option, value)| option.name() == "telegraft_linearizable" && value.as_bool() == Some(true));
            if is_linearizable {
                methods.insert(format!("{}/{}", service.full_name(), method.name()));
            }
        }
    }
    methods
}

/// Returns an encoded file descriptor without the descriptor's fields that have these names, such as `service`.
fn without_fields(file: &[u8], fields: &[&str]) -> Result<Vec<u8>, prost::DecodeError> {
    // Do not decode it as a `FileDescriptorProto`, which would lose options that prost does not know.
    let mut file = DynamicMessage::decode(FileDescriptorProto::default().descriptor(), file)?;
    for field in fields {
        file.clear_field_by_name(field);
    }
    Ok(file.encode_to_vec())
}

/// Converts the compiler's error. Adds the file's name, and explains that editions are not supported if the file has
/// one.
fn convert_compile_error(error: &protox::Error, includes: &[PathBuf]) -> Error {
    // The debug form contains the file, the line and the column, if they are known.
    let what = format!("{error:?}");
    let Some(file) = error.file() else { return Error::Protobuf { what } };
    let text = includes.iter().find_map(|folder| fs::read_to_string(folder.join(file)).ok());
    if text.is_some_and(|text| has_edition(&text)) {
        let what = format!(
            "{file}: editions are not supported: write `syntax = \"proto3\";` instead of the line `edition = …;`, and leave out \
             `features` among the options"
        );
        return Error::Protobuf { what };
    }
    Error::Protobuf { what: if what.contains(file) { what } else { format!("{file}: {what}") } }
}

/// Whether the first statement of a .proto file is its edition.
fn has_edition(text: &str) -> bool {
    let mut rest = text.trim_start_matches('\u{feff}').trim_start();
    loop {
        let comment_end = if rest.starts_with("//") {
            "\n"
        } else if rest.starts_with("/*") {
            "*/"
        } else {
            return rest.strip_prefix("edition").is_some_and(|rest| rest.trim_start().starts_with('='));
        };
        let Some((_, after)) = rest.split_once(comment_end) else { return false };
        rest = after.trim_start();
    }
}
