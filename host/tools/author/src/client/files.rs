//! The files of the generators of all languages: what they read from descriptors, and what they return.

use prost_types::{FileDescriptorProto, MethodOptions, method_options::IdempotencyLevel};

use crate::BuildError;

/// Generated files: their paths within the output folder, and their texts.
pub(super) type Files = Vec<(String, String)>;

pub(super) fn stubs_error(why: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> BuildError {
    BuildError::Stubs(why.into())
}

/// The files that need generated code. Each language's protobuf library has the others.
pub(super) fn files_to_generate(files: &[FileDescriptorProto]) -> impl Iterator<Item = &FileDescriptorProto> {
    files.iter().filter(|file| !file.name().starts_with("google/protobuf/"))
}

pub(super) fn is_read(options: Option<&MethodOptions>) -> bool {
    options.is_some_and(|options| options.idempotency_level() == IdempotencyLevel::NoSideEffects)
}

/// The full name of something in a package, which may be empty.
pub(super) fn full_name(package: &str, name: &str) -> String {
    if package.is_empty() { name.to_owned() } else { format!("{package}.{name}") }
}
