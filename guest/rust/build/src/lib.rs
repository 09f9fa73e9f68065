//! Generates Rust code from a module's .proto file, in its `build.rs`. Needs no protoc.
//!
//! ```no_run
//! fn main() -> Result<(), telegraft_guest_build::Error> {
//!     telegraft_guest_build::compile("proto/poll.proto")
//! }
//! ```
//!
//! The module includes the code with `telegraft_guest::include_proto!("poll.v1")`, where `poll.v1` is the protobuf
//! package in the .proto file. The code contains:
//!
//! - the messages (prost's; `bytes` as `Vec<u8>`, maps as `BTreeMap`); those of `google.protobuf` are in
//!   `telegraft_guest::prost_types`, and those of other packages that the file imports in modules
//!   named after these: `google.type.Money` is `google::r#type::Money`. Of two fields whose Rust names or methods
//!   would be equal, the second has its number appended: `self_` and `self_2` for `self = 1` and `Self = 2`;
//! - `FILE_DESCRIPTOR_SET`, the services' descriptors, for clients and the host's reflection;
//! - for each service, say `Polls`, a trait `Polls` with a function for each rpc, and a type `PollsService` that
//!   dispatches by the method's full name. An rpc marked `option idempotency_level = NO_SIDE_EFFECTS;` is a read, and
//!   its function gets a `telegraft_guest::Query`. Every other rpc is a write, and its function gets a
//!   `telegraft_guest::Command`;
//! - for each unary write, say `Vote`, a `telegraft_guest::Method` named `PollsService::VOTE`, for calls of other
//!   machines;
//! - for each unary read, say `GetPoll`, a `telegraft_guest::Read` named `PollsService::GET_POLL`, for writes that the
//!   read answers;
//! - for a subscription, say `Watch`, a function that gets a `telegraft_guest::Query` and returns a
//!   `telegraft_guest::Selection`, and a `telegraft_guest::Stream` named `PollsService::WATCH` that emits its messages.
//!   A subscription streams only its replies, has `string after` in its request, and `string position` in its reply;
//! - for any other rpc that streams, say `Import`, the functions `import` for each request, `end_import` if requests
//!   stream, and `poll_import`. Each gets a `telegraft_guest::Responder`, and the last two are optional. Native tests
//!   open the stream with the `telegraft_guest::StreamingMethod` named `PollsService::IMPORT`.
//!
//! Services of imported files do not belong to the module, and get only the constants of their unary writes.
//! If a module's own services are in several files, it must
//! compile these in one call of [`Builder::compile`]. If they have several packages, it includes one of them, and finds
//! the others inside. So a message that they share is one type.
//!
//! ```ignore
//! mod proto {
//!     // With `proto/orders.proto` (package shop.orders.v1) and `proto/stock.proto` (shop.stock.v1).
//!     telegraft_guest::include_proto!("shop.orders.v1");
//! }
//! use proto::{Orders, OrdersService, shop::stock::v1::{Stock, StockService}};
//! ```
//!
//! For modules in other languages, [`Builder::describe`] returns only the descriptors.

#![forbid(unsafe_code)]

mod descriptors;
mod error;
mod fields;
mod generate;
mod packages;
mod service;

use std::{
    env, fs,
    path::{Path, PathBuf},
};

pub use error::Error;
pub use fields::make_fields_distinct;
#[doc(hidden)]
pub use generate::HANDLER_LINE;

use crate::{descriptors::Descriptors, generate::Generator};

/// Compiles one .proto file; its imports are relative to its folder.
///
/// # Errors
///
/// [`Error`]; if `main` returns it, cargo shows its text.
pub fn compile(file: impl AsRef<Path>) -> Result<(), Error> {
    Builder::new().compile(&[file])
}

/// Compiles .proto files from given folders.
#[derive(Debug, Default)]
pub struct Builder {
    includes: Vec<PathBuf>,
    called: Vec<PathBuf>,
    out: Option<PathBuf>,
}

impl Builder {
    /// A builder with the defaults of [`compile`].
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a folder to which imports, and the files themselves, are relative. The default is the folder of each file.
    #[must_use]
    pub fn include(mut self, folder: impl Into<PathBuf>) -> Self {
        self.includes.push(folder.into());
        self
    }

    /// Adds the .proto file of a module that this one calls, as if it were imported. Two modules cannot import each
    /// other. The file must be in one of the included folders, if there are any.
    #[must_use]
    pub fn calling(mut self, file: impl Into<PathBuf>) -> Self {
        self.called.push(file.into());
        self
    }

    /// Sets the folder of the generated files. The default is cargo's `OUT_DIR`, where `include_proto!` finds them.
    #[must_use]
    pub fn out(mut self, folder: impl Into<PathBuf>) -> Self {
        self.out = Some(folder.into());
        self
    }

    /// Compiles the files of one module. Use one call for all its services:
    /// `Builder::new().compile(&["proto/orders.proto", "proto/stock.proto"])`.
    ///
    /// # Errors
    ///
    /// [`Error`]; if `main` returns it, cargo shows its text.
    pub fn compile(self, files: &[impl AsRef<Path>]) -> Result<(), Error> {
        let files: Vec<&Path> = files.iter().map(AsRef::as_ref).collect();
        self.generate_code(&files)
    }

    /// Returns the serialized `google.protobuf.FileDescriptorSet` of one module's files, which the module must return
    /// from `describe`. Generates no code.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub fn describe(self, files: &[impl AsRef<Path>]) -> Result<Vec<u8>, Error> {
        let files: Vec<&Path> = files.iter().map(AsRef::as_ref).collect();
        Ok(self.compile_and_check(&files)?.encoded)
    }

    /// Like [`Builder::describe`], with the services of imported files too. They give calls of other machines their
    /// types.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub fn describe_all(self, files: &[impl AsRef<Path>]) -> Result<Vec<u8>, Error> {
        let files: Vec<&Path> = files.iter().map(AsRef::as_ref).collect();
        Ok(self.compile_and_check(&files)?.with_imported_services)
    }

    /// Compiles the files, and checks that a module can implement their services.
    fn compile_and_check(&self, files: &[&Path]) -> Result<Descriptors, Error> {
        let mut includes = self.includes.clone();
        if includes.is_empty() {
            includes.extend(files.iter().copied().chain(self.called.iter().map(PathBuf::as_path)).map(|file| {
                match file.parent() {
                    Some(folder) if folder != Path::new("") => folder.to_owned(),
                    _ => PathBuf::from("."),
                }
            }));
            includes.dedup();
        }
        let descriptors = Descriptors::compile(files, &self.called, &includes)?;
        service::check(&descriptors)?;
        Ok(descriptors)
    }

    /// Writes the descriptors, and one Rust file for each protobuf package, into the output folder.
    fn generate_code(self, files: &[&Path]) -> Result<(), Error> {
        let out = match &self.out {
            Some(folder) => folder.clone(),
            None => PathBuf::from(env::var_os("OUT_DIR").ok_or(Error::NoBuildScript)?),
        };
        // Print these lines before the first error, so that cargo runs the script again when a file has changed.
        for file in files {
            println!("cargo::rerun-if-changed={}", file.display());
        }
        let descriptors = self.compile_and_check(files)?;
        service::check_rust(&descriptors)?;
        for source in &descriptors.sources {
            println!("cargo::rerun-if-changed={}", source.display());
        }

        let write = |name: &str, bytes: &[u8]| {
            let file = out.join(name);
            fs::write(&file, bytes).map_err(|source| Error::Write { file, source })
        };
        write(generate::DESCRIPTORS_FILE, &descriptors.encoded)?;
        let mut config = prost_build::Config::new();
        config.prost_path("::telegraft_guest::prost").prost_types_path("::telegraft_guest::prost_types");
        let own = service::names(&descriptors.files);
        let subscriptions = service::subscriptions(&descriptors.files);
        config.service_generator(Box::new(Generator { own, subscriptions }));
        let mut files = service::with_callable_services(&descriptors).map_err(|error| Error::Generate(error.into()))?;
        make_fields_distinct(&mut files.file);
        packages::use_btree_maps(&mut config, &files);
        let packages = packages::generate(&mut config, files).map_err(|error| Error::Generate(error.into()))?;
        for (package, code) in packages {
            write(&format!("{package}.rs"), code.as_bytes())?;
        }
        Ok(())
    }
}
