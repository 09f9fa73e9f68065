//! Makes a component from a core Wasm module, which is what compilers for WASI preview 1 produce.
//!
//! Hosts take only components. One program always makes the same component from a file, so a repeated deployment changes
//! nothing. Another version of the encoder or of the adapter makes another component.

use anyhow::{Context, Result, bail, ensure};
use wasi_preview1_component_adapter_provider::{
    WASI_SNAPSHOT_PREVIEW1_ADAPTER_NAME as PREVIEW_1, WASI_SNAPSHOT_PREVIEW1_REACTOR_ADAPTER as PREVIEW_1_ADAPTER,
};
use wasmparser::{Parser, Payload};
use wit_component::{ComponentEncoder, StringEncoding};
use wit_parser::Resolve;

const CONTRACT: &str = include_str!("../../../../wit/machine.wit");

/// The exports that the canonical ABI needs for the contract's interface `machine`.
const REQUIRED_EXPORTS: [&str; 6] = [
    "telegraft:machine/machine@0.2.0#describe",
    "telegraft:machine/machine@0.2.0#init",
    "telegraft:machine/machine@0.2.0#apply",
    "telegraft:machine/machine@0.2.0#query",
    "cabi_realloc",
    "memory",
];

/// The export of a module that can migrate its data back.
const DOWNGRADE_EXPORT: &str = "telegraft:machine/downgrade@0.2.0#downgrade";

/// The names by which a core module is linked.
#[derive(Default)]
struct Linkage<'a> {
    imports: Vec<wasmparser::Import<'a>>,
    exports: Vec<&'a str>,
    /// Whether a custom section has the module's WIT world. The bindings for C and Rust add one, those for Go do not.
    has_world: bool,
}

impl<'a> Linkage<'a> {
    fn of(module: &'a [u8]) -> wasmparser::Result<Self> {
        let mut linkage = Self::default();
        for payload in Parser::new(0).parse_all(module) {
            match payload? {
                Payload::ImportSection(section) => {
                    linkage.imports = section.into_imports().collect::<Result<_, _>>()?;
                }
                Payload::ExportSection(section) => {
                    for export in section {
                        linkage.exports.push(export?.name);
                    }
                }
                Payload::CustomSection(section) if section.name().starts_with("component-type") => {
                    linkage.has_world = true;
                }
                _ => (),
            }
        }
        Ok(linkage)
    }

    /// Refuses the usual mistakes of a build. The encoder would miss some of them, and has no advice for the others.
    fn check(&self) -> Result<()> {
        // A command starts its runtime in `_start`, which no host calls.
        ensure!(
            !self.exports.contains(&"_start"),
            "it is a command, which exports `_start`; build it as a library: with -buildmode=c-shared in Go, with \
             -mexec-model=reactor in C, or as a cdylib in Rust"
        );
        // The name of a WIT interface has a colon, and the encoder checks those against the world.
        let foreign_import =
            self.imports.iter().find(|import| import.module != PREVIEW_1 && !import.module.contains(':'));
        if let Some(import) = foreign_import {
            bail!(
                "it imports {:?} from {:?}, which is neither in wit/machine.wit nor in WASI preview 1; build it for \
                 WASI (GOOS=wasip1, --target=wasm32-wasi), and link everything that it calls",
                import.name,
                import.module
            );
        }
        // A module's own world may be of an older contract, whose exports have other names.
        if self.has_world {
            return Ok(());
        }
        let missing: Vec<&str> = REQUIRED_EXPORTS.into_iter().filter(|name| !self.exports.contains(name)).collect();
        ensure!(
            missing.is_empty(),
            "it does not export {}; build it with the bindings that wit-bindgen generates from wit/machine.wit",
            missing.join(", ")
        );
        Ok(())
    }
}

/// Makes the component. If the module imports WASI preview 1, an adapter in the component translates that to WASI 0.2.
pub(crate) fn make_component(mut module: Vec<u8>) -> Result<Vec<u8>> {
    let linkage = Linkage::of(&module).context("it is damaged or incomplete")?;
    linkage.check()?;
    let needs_adapter = linkage.imports.iter().any(|import| import.module == PREVIEW_1);
    if !linkage.has_world {
        let is_reversible = linkage.exports.contains(&DOWNGRADE_EXPORT);
        embed_world(&mut module, is_reversible)?;
    }
    let mut encoder = ComponentEncoder::default();
    encoder.validate(true).module(&module)?;
    if needs_adapter {
        encoder.adapter(PREVIEW_1, PREVIEW_1_ADAPTER)?;
    }
    encoder.encode()
}

/// Adds the world that has all imports. The component still imports only what the module calls, so it needs no higher
/// feature level than that.
fn embed_world(module: &mut Vec<u8>, is_reversible: bool) -> Result<()> {
    let name =
        if is_reversible { "reversible-state-machine-with-cancellation" } else { "state-machine-with-cancellation" };
    let mut resolve = Resolve::default();
    let package = resolve.push_str("machine.wit", CONTRACT)?;
    let world = resolve.select_world(&[package], Some(name))?;
    wit_component::embed_component_metadata(
        module,
        &resolve,
        world,
        StringEncoding::UTF8,
        /* canonical_names */ false,
    )
}

#[cfg(test)]
mod tests {
    use wit_component::DecodedWasm;

    use super::*;

    const MACHINE: &str = "telegraft:machine/machine@0.2.0";
    const CONTEXT: &str = "i64 i64 i64 i64 i32 i32 i32 i32 i32 i32 i32 i32";
    const RANDOM: &str = r#"(import "wasi_snapshot_preview1" "random_get" (func (param i32 i32) (result i32)))"#;

    /// The text of a module with these fields and all required exports.
    fn module_text(fields: &str) -> String {
        format!(
            r#"(module {fields}
              (memory (export "memory") 1)
              (func (export "cabi_realloc") (param i32 i32 i32 i32) (result i32) unreachable)
              (func (export "{MACHINE}#describe") (result i32) unreachable)
              (func (export "{MACHINE}#init") (param {CONTEXT} i32 i32) (result i32) unreachable)
              (func (export "{MACHINE}#apply") (param {CONTEXT} i32 i32 i32 i32) (result i32) unreachable)
              (func (export "{MACHINE}#query") (param {CONTEXT} i32 i32 i32 i32) (result i32) unreachable))"#
        )
    }

    fn module(fields: &str) -> Vec<u8> {
        wat::parse_str(module_text(fields)).unwrap()
    }

    /// The interfaces that the module's component imports and exports, without their versions.
    fn interfaces(module: Vec<u8>) -> Vec<String> {
        let DecodedWasm::Component(resolve, world) = wit_component::decode(&make_component(module).unwrap()).unwrap()
        else {
            panic!("not a component");
        };
        let world = &resolve.worlds[world];
        let names = world.imports.keys().chain(world.exports.keys()).map(|key| resolve.name_world_key(key));
        names.map(|name| name.split('@').next().unwrap().replace("telegraft:machine/", "")).collect()
    }

    fn refusal(module: Vec<u8>) -> String {
        format!("{:#}", make_component(module).unwrap_err())
    }

    #[test]
    fn a_component_has_only_the_interfaces_that_its_module_uses() {
        assert_eq!(interfaces(module("")), ["types", "machine"]);
        let wait = r#"(import "telegraft:machine/replies@0.2.0" "wait" (func))"#;
        assert_eq!(interfaces(module(wait)), ["replies", "types", "machine"]);
        let downgrade =
            format!(r#"(func (export "{DOWNGRADE_EXPORT}") (param {CONTEXT} i32) (result i32) unreachable)"#);
        assert_eq!(interfaces(module(&downgrade)), ["types", "downgrade", "machine"]);
    }

    #[test]
    fn preview_1_becomes_wasi_0_2_and_the_digest_is_stable() {
        assert!(interfaces(module(RANDOM)).contains(&"wasi:random/random".to_owned()));
        assert!(make_component(module(RANDOM)).unwrap() == make_component(module(RANDOM)).unwrap());
    }

    #[test]
    fn a_module_keeps_its_own_world() {
        let mut reversible = module(RANDOM);
        embed_world(&mut reversible, true).unwrap();
        assert!(refusal(reversible).contains("function `downgrade`"));
        let mut plain = module(RANDOM);
        embed_world(&mut plain, false).unwrap();
        assert_eq!(interfaces(plain), interfaces(module(RANDOM)));
    }

    #[test]
    fn a_refusal_names_the_mistake() {
        let edited = |from: &str, to: &str| wat::parse_str(module_text("").replace(from, to)).unwrap();
        let mut truncated = module("");
        truncated.pop();
        for (module, part) in [
            (module(r#"(func (export "_start"))"#), "-buildmode=c-shared"),
            (module(r#"(import "gojs" "runtime.wasmExit" (func))"#), r#"imports "runtime.wasmExit" from "gojs""#),
            (module(r#"(import "env" "\1b[2J" (func))"#), r#"imports "\u{1b}[2J" from "env""#),
            (module(r#"(import "telegraft:machine/store@0.2.0" "erase" (func))"#), "`erase`"),
            (module(r#"(import "wasi_snapshot_preview1" "sock_open" (func))"#), "sock_open"),
            (edited("#query", "#read"), "does not export telegraft:machine/machine@0.2.0#query;"),
            (edited("cabi_realloc", "malloc"), "does not export cabi_realloc;"),
            (edited("#describe\")", "#describe\") (param i32)"), "type mismatch for function `describe`"),
            (truncated, "damaged or incomplete"),
        ] {
            let message = refusal(module);
            assert!(message.contains(part), "{message}");
        }
    }
}
