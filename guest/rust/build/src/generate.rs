//! The Rust code of a service: a trait with its methods, and a type that dispatches by method name and has constants
//! for calls.
//!
//! All names have full paths, because a message may be called `Option` or `Result`. The type parameter has a name that
//! no service can have.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
};

use prost_build::{Method, Service, ServiceGenerator};

use crate::service::{StreamFields, dispatcher_name, is_query};

/// File name of the module's descriptors, next to the Rust code.
pub(crate) const DESCRIPTORS_FILE: &str = "telegraft-descriptors.bin";

/// What the line that names a handler begins with, and the number of blanks after the name. `telegraft module build`
/// finds the line in the module, and writes the handler's place into the blanks.
pub const HANDLER_LINE: (&str, usize) = ("telegraft:handler\n    at ", 64);

/// Writes the code of each service for prost-build. An imported service gets only the constants for calling it.
pub(crate) struct Generator {
    /// The package and the name of each service that the module implements.
    pub own: BTreeSet<(String, String)>,
    /// The streaming methods, by their full names.
    pub streams: BTreeMap<String, StreamFields>,
}

impl ServiceGenerator for Generator {
    fn generate(&mut self, service: Service, buf: &mut String) {
        if self.own.contains(&(service.package.clone(), service.proto_name.clone())) {
            write_trait(&service, buf);
            write_dispatch(&service, self.own.len(), buf);
            write_streams(&service, &self.streams, buf);
        } else {
            let name = &service.proto_name;
            let dispatcher = dispatcher_name(&service.name);
            push(
                buf,
                format_args!("/// The writes of `{name}`, for calls.\n#[allow(dead_code)]\npub struct {dispatcher};\n"),
            );
        }
        write_methods(&service, buf);
    }

    /// Called by prost-build for packages with services.
    fn finalize_package(&mut self, package: &str, buf: &mut String) {
        if self.own.iter().all(|(own, _)| own != package) {
            return;
        }
        buf.push_str("/// The serialized `google.protobuf.FileDescriptorSet` of the module's services.\n");
        push(
            buf,
            format_args!(
                "pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!(\"OUT_DIR\"), \"/{DESCRIPTORS_FILE}\"));\n"
            ),
        );
    }
}

/// Writes the trait that a module implements, with one function for each rpc.
fn write_trait(service: &Service, buf: &mut String) {
    service.comments.append_with_indent(0, buf);
    push(buf, format_args!("///\n/// The methods of `{}.{}`.\n", service.package, service.proto_name));
    push(buf, format_args!("pub trait {} {{\n", service.name));
    for method in &service.methods {
        method.comments.append_with_indent(1, buf);
        let name = &method.name;
        let request = &method.input_type;
        let reply = if method.server_streaming { "::telegraft_guest::Selection" } else { &method.output_type };
        let (call, context) = if is_read(method) { ("query", "Query") } else { ("command", "Command") };
        push(
            buf,
            format_args!(
                "    fn {name}({call}: &::telegraft_guest::{context}<'_>, request: {request}) \
                 -> ::core::result::Result<{reply}, ::telegraft_guest::Failure>;\n"
            ),
        );
    }
    buf.push_str("}\n");
}

/// Writes the dispatcher type and its implementation of `telegraft_guest::Service`.
fn write_dispatch(service: &Service, service_count: usize, buf: &mut String) {
    let name = &service.name;
    let dispatcher = dispatcher_name(&service.name);
    push(
        buf,
        format_args!(
            "/// Finds the methods of [`{name}`] by their full names; for `telegraft_guest::module!`.\n\
             pub struct {dispatcher};\n\
             impl<M_: {name}> ::telegraft_guest::Service<M_> for {dispatcher} {{\n    \
             const FILE_DESCRIPTOR_SET: &'static [u8] = FILE_DESCRIPTOR_SET;\n    \
             const SERVICES: usize = {service_count};\n"
        ),
    );
    write_dispatch_function(service, buf, "apply", "command", "Command", |method| !is_read(method));
    write_dispatch_function(service, buf, "query", "query", "Query", is_read);
    buf.push_str("}\n");
}

/// Writes a constant for each streaming method.
fn write_streams(service: &Service, streams: &BTreeMap<String, StreamFields>, buf: &mut String) {
    for method in &service.methods {
        let path = full_name(service, method);
        let Some(StreamFields { after, position }) = streams.get(&path) else { continue };
        let dispatcher = dispatcher_name(&service.name);
        let request = &method.input_type;
        let item = &method.output_type;
        let name = constant_name(method);
        push(
            buf,
            format_args!(
                "impl {dispatcher} {{\n    \
                 /// Emits the messages of `{path}`.\n    \
                 pub const {name}: ::telegraft_guest::Stream<{request}, {item}> = \
                 ::telegraft_guest::Stream::new(\"{path}\", {after}, {position});\n}}\n"
            ),
        );
    }
}

/// Writes a constant for each write.
fn write_methods(service: &Service, buf: &mut String) {
    push(buf, format_args!("#[allow(dead_code)]\nimpl {} {{\n", dispatcher_name(&service.name)));
    for method in service.methods.iter().filter(|method| !is_read(method) && !method.client_streaming) {
        let path = full_name(service, method);
        let name = constant_name(method);
        let request = &method.input_type;
        let reply = &method.output_type;
        push(
            buf,
            format_args!(
                "    /// For calls of `{path}`.\n    \
                 pub const {name}: ::telegraft_guest::Method<'static, {request}, {reply}> = \
                 ::telegraft_guest::Method::new(\"{path}\");\n"
            ),
        );
    }
    buf.push_str("}\n");
}

fn constant_name(method: &Method) -> String {
    method.name.trim_start_matches("r#").to_ascii_uppercase()
}

/// Writes one function of the dispatcher, which matches on a method's full name and calls the module's handler.
///
/// `function` is the generated function's name, `call` and `context` are the name and the type of its first parameter,
/// and `is_included` selects the methods that it dispatches.
fn write_dispatch_function(
    service: &Service,
    buf: &mut String,
    function: &str,
    call: &str,
    context: &str,
    is_included: impl Fn(&Method) -> bool,
) {
    let methods: Vec<&Method> = service.methods.iter().filter(|method| is_included(method)).collect();
    // Without a method the parameters are unused.
    let unused = if methods.is_empty() { "    #[allow(unused_variables)]\n" } else { "" };
    push(
        buf,
        format_args!(
            "{unused}    fn {function}({call}: &::telegraft_guest::{context}<'_>, method: &str, request: &[u8]) \
             -> ::core::option::Option<::core::result::Result<::std::vec::Vec<u8>, ::telegraft_guest::Failure>> {{\n"
        ),
    );
    if methods.is_empty() {
        buf.push_str("        ::core::option::Option::None\n    }\n");
        return;
    }
    buf.push_str("        ::core::option::Option::Some(match method {\n");
    for method in methods {
        let path = full_name(service, method);
        let name = &method.name;
        let (start, blanks) = HANDLER_LINE;
        let line = format!("{start}{}::{}{:blanks$}", service.name, name.trim_start_matches("r#"), "");
        push(
            buf,
            format_args!(
                "            \"{path}\" => {{\n                ::telegraft_guest::name_handler({line:?});\n                \
                 ::telegraft_guest::answer(request, |request| M_::{name}({call}, request))\n            }}\n"
            ),
        );
    }
    buf.push_str("            _ => return ::core::option::Option::None,\n        })\n    }\n");
}

fn full_name(service: &Service, method: &Method) -> String {
    let dot = if service.package.is_empty() { "" } else { "." };
    format!("{}{dot}{}/{}", service.package, service.proto_name, method.proto_name)
}

fn is_read(method: &Method) -> bool {
    method.server_streaming || is_query(Some(&method.options))
}

/// Appends formatted text. Writing into a string cannot fail.
fn push(buf: &mut String, text: std::fmt::Arguments<'_>) {
    let _ = buf.write_fmt(text);
}
