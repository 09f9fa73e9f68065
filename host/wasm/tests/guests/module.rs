//! Small modules, made from `module.wat`, and the one compiler that all tests use.

use std::{path::Path, sync::OnceLock};

use telegraft_ports::{CallAbort, Digest};
use telegraft_wasm::{Compiler, CompilerOptions, Guest, InstanceLimits, PreparedModule, label};
use wit_component::{ComponentEncoder, StringEncoding, embed_component_metadata};
use wit_parser::Resolve;

/// The parts of a module, in Wasm text.
#[derive(Clone, Copy)]
pub struct Module {
    pub name: &'static str,
    /// The memory's pages: the initial number, and the maximum if there is one.
    pub memory: &'static str,
    /// Further fields of the core module.
    pub fields: &'static str,
    /// The first instructions of `describe`. It returns the number at 0x300 as the schema version.
    pub describe: &'static str,
    /// The instructions of `apply` and `query`. If they do not return, the reply is the four bytes at 0x300.
    pub call: &'static str,
}

/// A module that does nothing.
pub const IDLE: Module = Module { name: "guest", memory: "2", fields: "", describe: "", call: "" };

impl Module {
    /// A module whose calls run these instructions.
    pub fn calling(call: &'static str) -> Module {
        Module { call, ..IDLE }
    }

    /// Builds the component.
    pub fn build(&self) -> Vec<u8> {
        let text = include_str!("module.wat")
            .replace("{name}", self.name)
            .replace("{name_len}", &self.name.len().to_string())
            .replace("{memory}", self.memory)
            .replace("{fields}", self.fields)
            .replace("{describe}", self.describe)
            .replace("{call}", self.call);
        let mut core = wat::parse_str(text).expect("module.wat");
        let mut resolve = Resolve::default();
        let wit = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/modules/contract-0.1");
        let (package, _) = resolve.push_path(wit).expect("wit");
        let world = resolve.select_world(&[package], Some("state-machine")).expect("world");
        embed_component_metadata(&mut core, &resolve, world, StringEncoding::UTF8, /* canonical_names */ false)
            .expect("metadata");
        ComponentEncoder::default().module(&core).and_then(|e| e.validate(true).encode()).expect("component")
    }

    pub fn prepare(&self) -> PreparedModule {
        let bytes = self.build();
        compiler().prepare(&Digest::of(&bytes), || Ok(bytes)).expect("this host").expect("the module")
    }

    /// Creates an instance.
    pub fn instantiate(&self, limits: InstanceLimits) -> Result<Guest, CallAbort> {
        Guest::instantiate(&self.prepare(), limits, label(self.name, "1.0.0"), None)
    }

    /// Creates an instance with the limits for inspections.
    pub fn start(&self) -> Guest {
        self.instantiate(InstanceLimits::DEFAULT).expect("an instance")
    }
}

/// One compiler for all tests, because each engine reserves much address space.
pub fn compiler() -> &'static Compiler {
    static COMPILER: OnceLock<(Compiler, tempfile::TempDir)> = OnceLock::new();
    let (compiler, _) = COMPILER.get_or_init(|| {
        let folder = tempfile::tempdir().expect("folder");
        (Compiler::new(CompilerOptions::new(folder.path())).expect("compiler"), folder)
    });
    compiler
}
