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

use crate::service::{SubscriptionFields, dispatcher_name, is_query};

/// File name of the module's descriptors, next to the Rust code.
pub(crate) const DESCRIPTORS_FILE: &str = "telegraft-descriptors.bin";

/// What the line that names a handler begins with, and the number of blanks after the name. `telegraft module build`
/// finds the line in the module, and writes the handler's place into the blanks.
pub const HANDLER_LINE: (&str, usize) = ("telegraft:handler\n    at ", 64);

/// Writes the code of each service for prost-build. An imported service gets only the constants for calling it.
pub(crate) struct Generator {
    /// The package and the name of each service that the module implements.
    pub own: BTreeSet<(String, String)>,
    /// The subscriptions of these services, by their full names.
    pub subscriptions: BTreeMap<String, SubscriptionFields>,
}

/// How the host calls a method.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Unary,
    Subscription(SubscriptionFields),
    /// Any other method that streams; see proto/telegraft/v1/streams.proto.
    Steps,
}

/// The two functions by which the host calls a module's methods.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    Read,
    Write,
}

impl Access {
    /// The function of `telegraft_guest::Service`.
    fn function(self) -> &'static str {
        match self {
            Self::Read => "query",
            Self::Write => "apply",
        }
    }

    /// The name of a handler's first parameter.
    fn argument(self) -> &'static str {
        match self {
            Self::Read => "query",
            Self::Write => "command",
        }
    }

    /// A handler's first parameter, with its type.
    fn parameter(self) -> &'static str {
        match self {
            Self::Read => "query: &::telegraft_guest::Query<'_>",
            Self::Write => "command: &::telegraft_guest::Command<'_>",
        }
    }
}

/// A method of a service that the module implements.
struct Rpc<'a> {
    method: &'a Method,
    /// The full gRPC name.
    path: String,
    form: Form,
    access: Access,
}

impl Rpc<'_> {
    /// The name of the function for the end of a stream's requests.
    fn end_function(&self) -> String {
        format!("end_{}", self.method.name.trim_start_matches("r#"))
    }

    /// The name of the function for a stream's polls.
    fn poll_function(&self) -> String {
        format!("poll_{}", self.method.name.trim_start_matches("r#"))
    }
}

impl Generator {
    fn classify<'a>(&self, service: &Service, method: &'a Method) -> Rpc<'a> {
        let path = full_name(service, method);
        let form = match self.subscriptions.get(&path) {
            Some(fields) => Form::Subscription(*fields),
            None if is_unary(method) => Form::Unary,
            None => Form::Steps,
        };
        let is_read = matches!(form, Form::Subscription(_)) || is_query(Some(&method.options));
        let access = if is_read { Access::Read } else { Access::Write };
        Rpc { method, path, form, access }
    }
}

impl ServiceGenerator for Generator {
    fn generate(&mut self, service: Service, buf: &mut String) {
        if self.own.contains(&(service.package.clone(), service.proto_name.clone())) {
            let rpcs: Vec<Rpc<'_>> = service.methods.iter().map(|method| self.classify(&service, method)).collect();
            write_trait(&service, &rpcs, buf);
            write_dispatch(&service, &rpcs, self.own.len(), buf);
            for rpc in &rpcs {
                write_own_constant(&service, rpc, buf);
            }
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

/// Writes the trait that a module implements, with the functions of each rpc.
fn write_trait(service: &Service, rpcs: &[Rpc<'_>], buf: &mut String) {
    service.comments.append_with_indent(0, buf);
    push(buf, format_args!("///\n/// The methods of `{}.{}`.\n", service.package, service.proto_name));
    push(buf, format_args!("pub trait {} {{\n", service.name));
    for rpc in rpcs {
        rpc.method.comments.append_with_indent(1, buf);
        match rpc.form {
            Form::Unary => write_function(rpc, &rpc.method.output_type, buf),
            Form::Subscription(_) => write_function(rpc, "::telegraft_guest::Selection", buf),
            Form::Steps => write_step_functions(rpc, buf),
        }
    }
    buf.push_str("}\n");
}

/// Writes the trait's function for an rpc that the host calls once.
fn write_function(rpc: &Rpc<'_>, reply: &str, buf: &mut String) {
    let name = &rpc.method.name;
    let call = rpc.access.parameter();
    let request = &rpc.method.input_type;
    push(
        buf,
        format_args!(
            "    fn {name}({call}, request: {request}) \
             -> ::core::result::Result<{reply}, ::telegraft_guest::Failure>;\n"
        ),
    );
}

/// Writes the trait's functions for an rpc that runs in steps: one for each kind of step.
fn write_step_functions(rpc: &Rpc<'_>, buf: &mut String) {
    let name = &rpc.method.name;
    let path = &rpc.path;
    let call = rpc.access.parameter();
    let request = &rpc.method.input_type;
    let stream = format!("stream: &mut ::telegraft_guest::Responder<{}>", rpc.method.output_type);
    let result = "::core::result::Result<(), ::telegraft_guest::Failure>";
    push(buf, format_args!("    fn {name}({call}, {stream}, request: {request}) -> {result};\n"));
    if rpc.method.client_streaming {
        let end = rpc.end_function();
        push(
            buf,
            format_args!(
                "    /// Runs when the client of `{path}` has sent its last message.\n    \
                 #[allow(unused_variables)]\n    \
                 fn {end}({call}, {stream}) -> {result} {{\n        ::core::result::Result::Ok(())\n    }}\n"
            ),
        );
    }
    let poll = rpc.poll_function();
    let query = Access::Read.parameter();
    push(
        buf,
        format_args!(
            "    /// Runs as a live read while a stream of `{path}` polls.\n    \
             #[allow(unused_variables)]\n    \
             fn {poll}({query}, {stream}) -> {result} {{\n        \
             stream.stop_polling();\n        ::core::result::Result::Ok(())\n    }}\n"
        ),
    );
}

/// Writes the dispatcher type and its implementation of `telegraft_guest::Service`.
fn write_dispatch(service: &Service, rpcs: &[Rpc<'_>], service_count: usize, buf: &mut String) {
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
    write_dispatch_function(service, buf, rpcs, Access::Write);
    write_dispatch_function(service, buf, rpcs, Access::Read);
    buf.push_str("}\n");
}

/// Writes the constant of a read or of a stream, which only its own module can use.
fn write_own_constant(service: &Service, rpc: &Rpc<'_>, buf: &mut String) {
    let path = &rpc.path;
    let name = constant_name(rpc.method);
    let messages = format!("{}, {}", rpc.method.input_type, rpc.method.output_type);
    let constant = match rpc.form {
        // `write_methods` writes this constant, for imported services too.
        Form::Unary if rpc.access == Access::Write => return,
        Form::Unary => format!(
            "/// For writes that `{path}` answers.\n    #[allow(dead_code)]\n    \
             pub const {name}: ::telegraft_guest::Read<{messages}> = ::telegraft_guest::Read::new(\"{path}\");"
        ),
        Form::Subscription(SubscriptionFields { after, position }) => format!(
            "/// Emits the messages of `{path}`.\n    \
             pub const {name}: ::telegraft_guest::Stream<{messages}> = \
             ::telegraft_guest::Stream::new(\"{path}\", {after}, {position});"
        ),
        Form::Steps => format!(
            "/// For native tests of `{path}`.\n    #[allow(dead_code)]\n    \
             pub const {name}: ::telegraft_guest::StreamingMethod<{messages}> = ::telegraft_guest::StreamingMethod {{ \
             name: \"{path}\", streams_requests: {}, streams_replies: {}, is_read: {}, \
             types: ::core::marker::PhantomData }};",
            rpc.method.client_streaming,
            rpc.method.server_streaming,
            rpc.access == Access::Read,
        ),
    };
    push(buf, format_args!("impl {} {{\n    {constant}\n}}\n", dispatcher_name(&service.name)));
}

/// Writes a constant for each unary write.
fn write_methods(service: &Service, buf: &mut String) {
    push(buf, format_args!("#[allow(dead_code)]\nimpl {} {{\n", dispatcher_name(&service.name)));
    for method in service.methods.iter().filter(|method| is_unary(method) && !is_query(Some(&method.options))) {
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
fn write_dispatch_function(service: &Service, buf: &mut String, rpcs: &[Rpc<'_>], access: Access) {
    let mut arms = String::new();
    let mut step_arms = String::new();
    for rpc in rpcs {
        if rpc.form == Form::Steps {
            write_step_arms(service, rpc, access, &mut step_arms);
        } else if rpc.access == access {
            let name = &rpc.method.name;
            let call = access.argument();
            let run = format!("::telegraft_guest::answer(request, |request| M_::{name}({call}, request))");
            write_arm(service, &format!("\"{}\"", rpc.path), name, &run, &mut arms);
        }
    }
    let otherwise = "            _ => return ::core::option::Option::None,\n";
    // Only a service with such streams gets this arm, so that no other module contains the code for steps.
    if !step_arms.is_empty() {
        push(
            &mut arms,
            format_args!(
                "            ::telegraft_guest::ON_STREAM => ::telegraft_guest::StreamStep::dispatch(request, |step| \
                 ::core::option::Option::Some(match (step.method.as_str(), step.kind) {{\n\
                 {step_arms}{otherwise}            }}))?,\n"
            ),
        );
    }

    let function = access.function();
    let call = access.parameter();
    // Without a method the parameters are unused.
    let unused = if arms.is_empty() { "    #[allow(unused_variables)]\n" } else { "" };
    push(
        buf,
        format_args!(
            "{unused}    fn {function}({call}, method: &str, request: &[u8]) \
             -> ::core::option::Option<::core::result::Result<::std::vec::Vec<u8>, ::telegraft_guest::Failure>> {{\n"
        ),
    );
    if arms.is_empty() {
        buf.push_str("        ::core::option::Option::None\n    }\n");
        return;
    }
    buf.push_str("        ::core::option::Option::Some(match method {\n");
    push(buf, format_args!("{arms}{otherwise}        }})\n    }}\n"));
}

/// Writes an arm for each kind of step that the host runs with this access. A poll is always a read.
fn write_step_arms(service: &Service, rpc: &Rpc<'_>, access: Access, buf: &mut String) {
    let call = access.argument();
    let pattern = |kind: &str| format!("(\"{}\", ::telegraft_guest::StreamStep::{kind})", rpc.path);
    if rpc.access == access {
        let name = &rpc.method.name;
        let run = format!("step.run_with_message(|stream, request| M_::{name}({call}, stream, request))");
        write_arm(service, &pattern("MESSAGE"), name, &run, buf);
    }
    if rpc.access == access && rpc.method.client_streaming {
        let end = rpc.end_function();
        write_arm(service, &pattern("END"), &end, &format!("step.run(|stream| M_::{end}({call}, stream))"), buf);
    }
    if access == Access::Read {
        let poll = rpc.poll_function();
        write_arm(service, &pattern("POLL"), &poll, &format!("step.run(|stream| M_::{poll}({call}, stream))"), buf);
    }
}

/// Writes an arm of a `match`, which names the trait's function `handler` to the host and then evaluates `run`.
fn write_arm(service: &Service, pattern: &str, handler: &str, run: &str, buf: &mut String) {
    let (start, blanks) = HANDLER_LINE;
    let line = format!("{start}{}::{}{:blanks$}", service.name, handler.trim_start_matches("r#"), "");
    push(
        buf,
        format_args!(
            "            {pattern} => {{\n                ::telegraft_guest::name_handler({line:?});\n                \
             {run}\n            }}\n"
        ),
    );
}

fn full_name(service: &Service, method: &Method) -> String {
    let dot = if service.package.is_empty() { "" } else { "." };
    format!("{}{dot}{}/{}", service.package, service.proto_name, method.proto_name)
}

fn is_unary(method: &Method) -> bool {
    !method.client_streaming && !method.server_streaming
}

/// Appends formatted text. Writing into a string cannot fail.
fn push(buf: &mut String, text: std::fmt::Arguments<'_>) {
    let _ = buf.write_fmt(text);
}
