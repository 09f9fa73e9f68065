//! Inspects modules before they run: all checks that refuse a module before it is replicated.

use std::{collections::HashMap, error::Error, sync::Arc};

use prost_reflect::{
    DescriptorPool, Kind, MessageDescriptor, MethodDescriptor,
    prost::Message as _,
    prost_types::{FileDescriptorProto, FileDescriptorSet},
};
use telegraft_ports::{Cause, Digest, chain_verbatim, truncate_text};
use wasmtime::{
    Engine,
    component::{Component, types::ComponentItem},
};

use crate::{bindings::Contract, method_options, restore::part_prefix, watch::GuestActivity};

/// Maximum bytes of a module's name, and of its version.
const LABEL_BYTES_MAX: usize = 64;

/// Maximum bytes of a module's service descriptors.
const SERVICE_BYTES_MAX: usize = 1 << 20;

/// Maximum number of imports of all files in a module's descriptors together.
const IMPORTS_MAX: usize = 10_000;

/// Maximum number of files that one file imports publicly (`import public`), directly and through others. A file that
/// is imported in several ways counts each time.
const PUBLIC_IMPORTS_MAX: usize = 1_000;

/// The packages of services that every host serves itself.
const RESERVED_PACKAGES: [&str; 2] = ["telegraft.", "grpc."];

/// Maximum bytes of an engine's error text; the rest is cut off.
const DETAIL_BYTES_MAX: usize = 1 << 10;

/// The error behind a refusal. If it occurred in the compiler process, only its text is here.
type RefusalSource = Arc<dyn Error + Send + Sync>;

/// Converts an error into the source of a refusal.
pub(crate) fn source(error: impl Into<Box<dyn Error + Send + Sync>>) -> RefusalSource {
    Arc::from(error.into())
}

/// Why a module is refused, and what to do about it.
#[derive(Clone, Debug, thiserror::Error)]
pub enum BadModule {
    /// The file exceeds the size limit.
    #[error(
        "the module has {size} bytes, over the limit of {max}; build it for release, strip it, or raise module_bytes_max"
    )]
    TooLarge {
        /// Size of the file, in bytes.
        size: u64,
        /// The size limit, in bytes.
        max: u64,
    },
    /// The file is not WebAssembly.
    #[error("this is not a Wasm file ({0}); upload the component that the build makes, a .wasm file")]
    NotWasm(&'static str),
    /// The file is a core module, not a component.
    #[error(
        "this is a core Wasm module, not a component; build it against wit/machine.wit, and make a component of it \
         with `telegraft module upload` or `wasm-tools component new`"
    )]
    CoreModule,
    /// The module is too complex to compile, according to counts of its bytes.
    #[error(
        "the module is too complex to compile ({0}); split large functions, or build it with optimization for size"
    )]
    TooComplex(String),
    /// Compiling the module needed more time or memory than this host allows.
    #[error("compiling the module takes more than {0}; split large functions, or build it with optimization for size")]
    TooExpensive(String),
    /// The engine does not accept the module.
    #[error("the component is not valid")]
    Invalid(#[source] RefusalSource),
    /// The module imports a function or a resource that hosts do not offer.
    #[error(
        "the module imports {name}, which is not offered to state machines{hint}; a module may import {} \
         and WASI 0.2 only",
        Contract::NEWEST.importable_interfaces().join(", ")
    )]
    ForeignImport {
        /// The import's full name.
        name: String,
        /// A hint for well-known imports; begins with "; ".
        hint: &'static str,
    },
    /// The module lacks the required export.
    #[error(
        "the component is for another world: it exports {exports}, not {}; build it against the world {}",
        Contract::NEWEST.qualified_name("machine"),
        Contract::NEWEST.world()
    )]
    WrongWorld {
        /// The names of its exports, or "nothing".
        exports: String,
    },
    /// The module's imports or exports have the right names but not the right types.
    #[error("the component does not fit the world {}", .0.world())]
    WrongTypes(Contract, #[source] RefusalSource),
    /// The function `describe` did not return. The text quotes the module's log, and begins with "; ". It is empty
    /// except in an inspection.
    #[error("the module cannot be described: {}{}", chain_verbatim(.0), .1)]
    Undescribed(Cause, String),
    /// The function `describe` returned an invalid description.
    #[error("`describe` returned an invalid description: {0}")]
    BadDescription(String, #[source] Option<RefusalSource>),
    /// This host could not check the module; the error says nothing about the module itself.
    #[error("this host could not check the module: {0}")]
    NotChecked(String, #[source] Option<RefusalSource>),
}

impl BadModule {
    /// The refusal of the import with this name.
    pub(crate) fn foreign_import(name: &str) -> Self {
        Self::ForeignImport { name: truncate_detail(name), hint: import_hint(name) }
    }

    /// Adds the first lines that the module has logged, if it was refused because it did not describe itself.
    pub(crate) fn with_log(self, activity: &GuestActivity) -> Self {
        let lines: Vec<&str> =
            activity.lines.iter().flat_map(|line| line.text.lines()).filter(|line| !line.is_empty()).collect();
        match self {
            Self::Undescribed(cause, _) if !lines.is_empty() => {
                let log = lines.join(" | ");
                Self::Undescribed(cause, format!("; its log begins: {}", truncate_text(&log, DETAIL_BYTES_MAX)))
            }
            other => other,
        }
    }

    /// Whether only this host refuses the module, for example for lack of memory or time. All other refusals are
    /// properties of the bytes, the same on every host.
    #[must_use]
    pub fn is_host_failure(&self) -> bool {
        matches!(self, Self::TooExpensive(_) | Self::NotChecked(..))
    }
}

/// A method of a service that a module declares.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Method {
    /// The method's full name, as calls use it: `chat.v1.Chat/SendMessage`.
    pub name: String,
    /// Full name of the request message.
    pub input: String,
    /// Full name of the reply message.
    pub output: String,
    /// Whether the module's `query` answers the method: it has `idempotency_level = NO_SIDE_EFFECTS`, or is a
    /// subscription.
    pub query: bool,
    /// Set if the method is a subscription: it streams only its replies, and its messages have these fields.
    pub stream: Option<StreamFields>,
    /// Whether the client sends a stream of messages.
    pub streams_requests: bool,
    /// Whether the client gets a stream of messages.
    pub streams_replies: bool,
    /// Whether the method has the option `telegraft_linearizable`.
    pub is_linearizable: bool,
}

impl Method {
    /// Whether the method has one request and one reply.
    #[must_use]
    pub fn is_unary(&self) -> bool {
        !self.streams_requests && !self.streams_replies
    }

    /// Whether the method is a stream that the module serves in steps, which any stream but a subscription is.
    #[must_use]
    pub fn runs_in_steps(&self) -> bool {
        !self.is_unary() && self.stream.is_none()
    }
}

/// The numbers of the two text fields that the host uses in the messages of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamFields {
    /// `after` in the request.
    pub after: u32,
    /// `position` in the stream's message.
    pub position: u32,
}

impl StreamFields {
    /// The fields of a method; `None` if it is not a subscription.
    fn from_method(method: &MethodDescriptor) -> Option<Self> {
        let field_number = |message: MessageDescriptor, name: &str| {
            let field = message.get_field_by_name(name)?;
            (field.kind() == Kind::String && !field.is_list()).then(|| field.number())
        };
        if method.is_client_streaming() || !method.is_server_streaming() {
            return None;
        }
        Some(Self {
            after: field_number(method.input(), "after")?,
            position: field_number(method.output(), "position")?,
        })
    }
}

/// The properties of a module that has passed all checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inspection {
    /// SHA-256 of the module's bytes.
    pub digest: Digest,
    /// Size of the module, in bytes.
    pub size: u64,
    /// The name that the module gives itself. Schema versions are kept by name.
    pub name: String,
    /// The version that the module gives itself, for people.
    pub version: String,
    /// The module's schema version.
    pub schema: u32,
    /// The version of the contract that the module was built for.
    pub contract: Contract,
    /// Names of the module's imports.
    pub imports: Vec<String>,
    /// Names of the module's exports.
    pub exports: Vec<String>,
    /// The methods of its services, in the order of the descriptors.
    pub methods: Vec<Method>,
    /// The module's serialized `google.protobuf.FileDescriptorSet`; empty if it declares no service.
    pub service: Vec<u8>,
}

/// Checks the first 8 bytes: magic number, version and layer.
///
/// # Errors
///
/// If they are not those of a component.
pub fn check_preamble(bytes: &[u8]) -> Result<(), BadModule> {
    match bytes.get(..8) {
        Some([0, b'a', b's', b'm', 0x0d, 0, 1, 0]) => Ok(()),
        Some([0, b'a', b's', b'm', 1, 0, 0, 0]) => Err(BadModule::CoreModule),
        Some([0, b'a', b's', b'm', ..]) => Err(BadModule::NotWasm("an unknown version of the binary format")),
        _ if bytes.is_empty() => Err(BadModule::NotWasm("the file is empty")),
        _ if bytes.first() == Some(&b'(') => Err(BadModule::NotWasm("it looks like WebAssembly text")),
        _ => Err(BadModule::NotWasm("it does not begin with \\0asm")),
    }
}

/// What a component imports and exports.
pub(crate) struct Interfaces {
    /// The version of the contract, which follows from the exported `machine`.
    pub contract: Contract,
    pub imports: Vec<String>,
    pub exports: Vec<String>,
}

/// Returns the names of the imports and exports of the module with this digest. Refuses it if it does not export the
/// interface `machine`.
pub(crate) fn check_world(engine: &Engine, component: &Component, digest: &Digest) -> Result<Interfaces, BadModule> {
    let ty = component.component_type();
    let imports: Vec<String> = ty.imports(engine).map(|(name, _)| name.to_owned()).collect();
    let added_exports_prefix = part_prefix(digest);
    let exports = ty.exports(engine).map(|(name, _)| name.to_owned());
    let exports: Vec<String> = exports.filter(|name| !name.starts_with(&added_exports_prefix)).collect();
    let contract = Contract::exported(|name| {
        matches!(ty.get_export(engine, name).map(|export| export.ty), Some(ComponentItem::ComponentInstance(_)))
    });
    let Some(contract) = contract else {
        let exports = if exports.is_empty() { "nothing".to_owned() } else { exports.join(", ") };
        return Err(BadModule::WrongWorld { exports: truncate_detail(&exports) });
    };
    Ok(Interfaces { contract, imports, exports })
}

/// Advice for a well-known import that hosts do not offer. It begins with "; ", and is empty if there is none.
fn import_hint(import: &str) -> &'static str {
    if import.starts_with("wasi:") {
        "; it is not a stable interface of WASI 0.2, so build for WASI 0.2, and without WASI's further proposals"
    } else if import.starts_with("telegraft:machine/") {
        "; it is made for another version of the contract"
    } else {
        ""
    }
}

/// An engine's error text, cut to its maximum length.
pub(crate) fn truncate_detail(text: &str) -> String {
    truncate_text(text, DETAIL_BYTES_MAX).to_owned()
}

/// A module's description of itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    /// The module's name. Schema versions are kept by name.
    pub name: String,
    /// The module's version, for people.
    pub version: String,
    /// The module's schema version.
    pub schema: u32,
    /// The module's serialized `google.protobuf.FileDescriptorSet`; empty if it declares no service.
    pub service: Vec<u8>,
}

/// The checked descriptors of a module's services.
#[derive(Clone, Debug)]
pub struct Service {
    /// The descriptors as the module returned them.
    pub bytes: Vec<u8>,
    /// The descriptors, decoded.
    pub pool: DescriptorPool,
    /// The methods, in the order of the descriptors.
    pub methods: Vec<Method>,
    /// The position of each method in `methods`, by name.
    method_positions: HashMap<String, usize>,
    /// The read that each write names as its check.
    checks: HashMap<String, String>,
}

impl Service {
    /// Whether a method (`chat.v1.Chat/SendMessage`) is a read; `None` if the module declares no such method.
    #[must_use]
    pub fn is_query(&self, method: &str) -> Option<bool> {
        self.method(method).map(|method| method.query)
    }

    /// The method with this full name.
    #[must_use]
    pub fn method(&self, name: &str) -> Option<&Method> {
        self.methods.get(*self.method_positions.get(name)?)
    }

    /// The read that must succeed before a write enters the log, and whether it gets the write's request.
    #[must_use]
    pub fn check_of(&self, write: &str) -> Option<(&str, bool)> {
        let check = self.method(self.checks.get(write)?)?;
        Some((&check.name, check.input == self.method(write)?.input))
    }
}

fn bad_description(why: String) -> BadModule {
    BadModule::BadDescription(why, None)
}

/// Checks a module's name and version. The result is the same on every replica.
pub(crate) fn check_description(description: &Description) -> Result<(), BadModule> {
    for (what, text) in [("name", &description.name), ("version", &description.version)] {
        let problem = if text.is_empty() {
            "is empty"
        } else if text.len() > LABEL_BYTES_MAX {
            "is longer than 64 bytes"
        } else if text.chars().any(|c| c.is_control() || c.is_whitespace()) {
            "contains white space or control characters"
        } else {
            continue;
        };
        return Err(bad_description(format!("its {what} {problem}")));
    }
    Ok(())
}

/// Decodes a serialized `google.protobuf.FileDescriptorSet`, checking it first: a module may return any bytes.
///
/// # Errors
///
/// If it is not valid, or lacks an imported file.
pub fn decode_descriptors(bytes: &[u8]) -> Result<DescriptorPool, BadModule> {
    let incomplete = |error: RefusalSource| {
        let what = "its service is no complete FileDescriptorSet, with every imported file in it";
        BadModule::BadDescription(what.to_owned(), Some(error))
    };
    let files = FileDescriptorSet::decode(bytes).map_err(|e| incomplete(source(e)))?.file;
    check_files(&files)?;
    DescriptorPool::decode(bytes).map_err(|e| incomplete(source(e)))
}

/// Refuses files with which `prost-reflect` (0.16) would panic, overflow the stack, or never end. That crate panics at
/// a syntax that it does not know. It also follows public imports recursively: it visits a file once for each path that
/// leads to it, and follows a cycle forever.
fn check_files(files: &[FileDescriptorProto]) -> Result<(), BadModule> {
    if let Some(file) = files.iter().find(|file| !matches!(file.syntax.as_deref(), None | Some("proto2" | "proto3"))) {
        return Err(bad_description(truncate_detail(&format!(
            "its file {:?} has the syntax {:?}; write syntax = \"proto3\" in it, or \"proto2\"",
            file.name(),
            file.syntax()
        ))));
    }
    let imports: usize = files.iter().map(|file| file.dependency.len()).sum();
    if imports > IMPORTS_MAX {
        return Err(bad_description(format!("its files have {imports} imports, over the limit of {IMPORTS_MAX}")));
    }
    let by_name: HashMap<&str, &FileDescriptorProto> = files.iter().map(|file| (file.name(), file)).collect();
    for file in files {
        let mut visited_count = 0;
        let mut pending = vec![file];
        while let Some(file) = pending.pop() {
            let names = file.public_dependency.iter().filter_map(|at| file.dependency.get(usize::try_from(*at).ok()?));
            pending.extend(names.filter_map(|name| by_name.get(name.as_str())));
            visited_count += 1;
            if visited_count + pending.len() > PUBLIC_IMPORTS_MAX {
                return Err(bad_description(truncate_detail(&format!(
                    "its file {:?} has public imports in a cycle, or more than {PUBLIC_IMPORTS_MAX}",
                    file.name()
                ))));
            }
        }
    }
    Ok(())
}

/// Decodes the descriptors that a module returns from `describe`.
///
/// # Errors
///
/// If they are incomplete, or describe services that a module cannot have.
pub fn decode_service(bytes: &[u8]) -> Result<Service, BadModule> {
    if bytes.len() > SERVICE_BYTES_MAX {
        return Err(bad_description(format!(
            "its service descriptors have {} bytes, over the limit of {SERVICE_BYTES_MAX}",
            bytes.len()
        )));
    }
    let pool = decode_descriptors(bytes)?;
    let mut own_options = method_options::by_method(bytes, &pool)
        .map_err(|e| BadModule::BadDescription("the options of a method cannot be read".to_owned(), Some(source(e))))?;
    let mut methods = Vec::new();
    let mut checks = HashMap::new();
    for service in pool.services() {
        if let Some(prefix) = RESERVED_PACKAGES.iter().find(|prefix| service.full_name().starts_with(**prefix)) {
            return Err(bad_description(format!(
                "its service {} is in the package {prefix}*, which is the host's own; choose another package",
                service.full_name()
            )));
        }
        for method in service.methods() {
            let name = format!("{}/{}", service.full_name(), method.name());
            let stream = StreamFields::from_method(&method);
            let own = own_options.remove(&name).unwrap_or_default();
            checks.extend(own.check.map(|check| (name.clone(), check)));
            let options = method.method_descriptor_proto().options.as_ref();
            let query = options.is_some_and(|o| {
                o.idempotency_level() == prost_reflect::prost_types::method_options::IdempotencyLevel::NoSideEffects
            });
            let input = method.input().full_name().to_owned();
            let output = method.output().full_name().to_owned();
            methods.push(Method {
                name,
                input,
                output,
                query: query || stream.is_some(),
                stream,
                streams_requests: method.is_client_streaming(),
                streams_replies: method.is_server_streaming(),
                is_linearizable: own.is_linearizable,
            });
        }
    }
    let places = methods.iter().enumerate().map(|(place, method)| (method.name.clone(), place)).collect();
    let service = Service { bytes: bytes.to_vec(), pool, methods, method_positions: places, checks };
    for method in &service.methods {
        check_options(&service, method).map_err(|why| bad_description(truncate_detail(&why)))?;
    }
    Ok(service)
}

/// Refuses options that the host could not honor for this method.
fn check_options(service: &Service, method: &Method) -> Result<(), String> {
    let name = &method.name;
    let is_unary_read = |name| service.method(name).is_some_and(|method: &Method| method.query && method.is_unary());
    if let Some(check) = service.checks.get(name)
        && (method.query || !method.is_unary() || !is_unary_read(check))
    {
        return Err(format!(
            "its method {name} has the check {check}: only a write can have one, and it must name a read; neither may stream"
        ));
    }
    if method.is_linearizable && (!method.query || method.stream.is_some()) {
        return Err(format!(
            "its method {name} has the option telegraft_linearizable, which is only for reads: remove it, or add \
             `idempotency_level = NO_SIDE_EFFECTS`"
        ));
    }
    Ok(())
}

/// The label of a module in log lines.
#[must_use]
pub fn label(name: &str, version: &str) -> Arc<str> {
    format!("{name} {version}").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_preamble_distinguishes_components_core_modules_and_text() {
        assert!(matches!(check_preamble(b"\0asm\x01\0\0\0"), Err(BadModule::CoreModule)));
        assert!(check_preamble(b"\0asm\x0d\0\x01\0rest").is_ok());
        for junk in [&b""[..], b"(module)", b"\0asm", b"\0asm\x02\0\0\0", b"#!/bin/sh"] {
            assert!(matches!(check_preamble(junk), Err(BadModule::NotWasm(_))), "{junk:?}");
        }
    }
}
