//! The files of the generators of all languages: what they read from descriptors, and what they return.

use prost_types::{
    DescriptorProto, FieldDescriptorProto, FileDescriptorProto, MethodDescriptorProto, MethodOptions,
    field_descriptor_proto::{Label, Type},
    method_options::IdempotencyLevel,
};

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

/// Whether a method streams, but is not a subscription. The libraries cannot resume such a stream, so it gets no stub.
pub(super) fn is_general_stream(files: &[FileDescriptorProto], method: &MethodDescriptorProto) -> bool {
    let has_text_field = |type_name: &str, field_name: &str| {
        let is_wanted = |field: &FieldDescriptorProto| {
            field.name() == field_name && field.r#type() == Type::String && field.label() != Label::Repeated
        };
        find_message(files, type_name).is_some_and(|found| found.message.field.iter().any(is_wanted))
    };
    let has_positions =
        has_text_field(method.input_type(), "after") && has_text_field(method.output_type(), "position");
    method.client_streaming() || (method.server_streaming() && !has_positions)
}

/// The comment that stands in a stub in place of a general stream.
pub(super) fn general_stream_note(method: &str) -> String {
    format!("`{method}` is a stream, but not a subscription: call it with a plain gRPC stub.")
}

/// A message, and where it is declared.
pub(super) struct MessageDeclaration<'a> {
    pub file: &'a FileDescriptorProto,
    /// The message's name without its package, such as `Outer.Inner`.
    pub name_in_file: &'a str,
    pub message: &'a DescriptorProto,
}

/// Finds the message with this full name.
pub(super) fn find_message<'a>(files: &'a [FileDescriptorProto], name: &'a str) -> Option<MessageDeclaration<'a>> {
    files.iter().find_map(|file| {
        let name_in_file = name.trim_start_matches('.').strip_prefix(&full_name(file.package(), ""))?;
        let mut candidates = &file.message_type;
        let mut found = None;
        for part in name_in_file.split('.') {
            let message = candidates.iter().find(|message| message.name() == part)?;
            candidates = &message.nested_type;
            found = Some(message);
        }
        found.map(|message| MessageDeclaration { file, name_in_file, message })
    })
}

/// The full name of something in a package, which may be empty.
pub(super) fn full_name(package: &str, name: &str) -> String {
    if package.is_empty() { name.to_owned() } else { format!("{package}.{name}") }
}
