//! A built component: its imports, its digest, and whether a host would accept it.

use std::{
    fs,
    path::{Path, PathBuf},
};

use sha2::{Digest, Sha256};
use wit_component::{ComponentEncoder, DecodedWasm};
use wit_parser::{Resolve, TypeDefKind, TypeId, WorldItem, WorldKey};

use crate::BuildError;

/// The versions of the contract that hosts run, the newest first. A project has its own copy of `wit/machine.wit`,
/// which may be an older one.
const VERSIONS: [&str; 2] = ["0.2.0", "0.1.0"];

/// The interfaces that a module may import.
const IMPORTABLE_INTERFACES: [&str; 12] = [
    "alarms",
    "calls",
    "cancellation",
    "continuity",
    "events",
    "files",
    "log",
    "replies",
    "settings",
    "store",
    "tokens",
    "types",
];

/// The full name of an interface in a version of the contract.
fn interface(name: &str, version: &str) -> String {
    format!("telegraft:machine/{name}@{version}")
}

/// The worlds of the contract. The first is the usual one.
pub(crate) const WORLDS: [&str; 8] = [
    "state-machine",
    "reversible-state-machine",
    "state-machine-with-files",
    "reversible-state-machine-with-files",
    "full-state-machine",
    "reversible-full-state-machine",
    "state-machine-with-cancellation",
    "reversible-state-machine-with-cancellation",
];

/// The world of a module without files. `is_reversible` says whether the module can migrate its data back.
pub(crate) fn world(is_reversible: bool) -> &'static str {
    WORLDS[usize::from(is_reversible)]
}

/// A component that hosts accept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BuiltComponent {
    /// The component's file.
    pub file: PathBuf,
    /// The component's size, in bytes.
    pub size: u64,
    /// The SHA-256 of the component in hexadecimal, which identifies the module.
    pub digest: String,
    /// A hash of all that it was built from, the same in any folder and at any time. It recognizes a module whose build
    /// is not reproducible. Empty for Rust, where the digest does that, and if it is unknown.
    pub inputs: String,
    /// The interfaces that the component imports.
    pub imports: Vec<String>,
    /// The interfaces that the component exports.
    pub exports: Vec<String>,
}

/// Makes a component from a core module with an embedded world, as `wit-bindgen` produces it.
///
/// # Errors
///
/// Fails if the core module cannot be converted.
pub(crate) fn encode(core: &[u8], file: &Path) -> Result<Vec<u8>, BuildError> {
    let encoded = ComponentEncoder::default().validate(true).module(core).and_then(ComponentEncoder::encode);
    encoded.map_err(|error| BuildError::component(file, error))
}

/// Checks a component's imports and exports. A host checks them again, and also calls `describe`.
///
/// # Errors
///
/// Fails if a host would refuse the component. The message says why, and what to do.
pub fn check(file: &Path) -> Result<BuiltComponent, BuildError> {
    let invalid = |why: String| BuildError::component(file, why);
    let bytes = fs::read(file).map_err(BuildError::at(file))?;
    let (resolve, world) = match wit_component::decode(&bytes) {
        Ok(DecodedWasm::Component(resolve, world)) => (resolve, world),
        Ok(DecodedWasm::WitPackage(..)) => return Err(invalid("it is a WIT package, not a component".to_owned())),
        Err(error) => return Err(BuildError::component(file, error)),
    };
    let world = &resolve.worlds[world];
    let imports = names(&resolve, world.imports.iter());
    let exports = names(&resolve, world.exports.iter());
    // The component's version of the contract is the one that it exports, or else the one that it imports.
    let is_exported = |version: &&str| exports.contains(&interface("machine", version));
    let is_imported = |version: &&str| imports.contains(&interface("store", version));
    let version = VERSIONS.into_iter().find(is_exported).or_else(|| VERSIONS.into_iter().find(is_imported));
    let version = version.unwrap_or(VERSIONS[0]);
    let machine = interface("machine", version);
    let downgrade = interface("downgrade", version);
    let importable = IMPORTABLE_INTERFACES.map(|name| interface(name, version));
    // Which interfaces of WASI 0.2 there are is left to the host's check.
    let is_wasi = |name: &str| name.starts_with("wasi:") && name.contains("@0.2.");
    let needed = names(&resolve, world.imports.iter().filter(|(_, item)| needs_definition(&resolve, item)));
    if let Some(foreign) = needed.iter().find(|name| !importable.contains(name) && !is_wasi(name)) {
        return Err(invalid(format!(
            "it imports {foreign}, which hosts do not provide: a module may import only the contract and WASI 0.2"
        )));
    }
    // Only interfaces have a colon in the name. componentize-py also exports an instance of its own, without a colon.
    let is_foreign = |name: &&String| name.contains(':') && **name != machine && **name != downgrade;
    if let Some(foreign) = exports.iter().find(is_foreign) {
        return Err(invalid(format!("it exports {foreign}, which no host uses; remove the export")));
    }
    if !exports.contains(&machine) {
        return Err(invalid(format!("it does not export {machine}; in Rust, add `telegraft_guest::module!`")));
    }
    let digest = Sha256::digest(&bytes).iter().map(|byte| format!("{byte:02x}")).collect();
    Ok(BuiltComponent {
        file: file.to_owned(),
        size: bytes.len() as u64,
        digest,
        inputs: String::new(),
        imports,
        exports,
    })
}

/// Whether an import has a function or a resource, which a host would have to provide. Other types need nothing.
fn needs_definition(resolve: &Resolve, import: &WorldItem) -> bool {
    match import {
        WorldItem::Function(_) => true,
        WorldItem::Type { id, .. } => is_resource(resolve, *id),
        WorldItem::Interface { id, .. } => {
            let interface = &resolve.interfaces[*id];
            !interface.functions.is_empty() || interface.types.values().any(|id| is_resource(resolve, *id))
        }
    }
}

/// Whether a type is a resource, or another name for one.
fn is_resource(resolve: &Resolve, id: TypeId) -> bool {
    match resolve.types[id].kind {
        TypeDefKind::Resource => true,
        TypeDefKind::Type(wit_parser::Type::Id(original)) => is_resource(resolve, original),
        _ => false,
    }
}

/// The full names of interfaces, and the plain names of other items.
fn names<'a>(resolve: &Resolve, items: impl Iterator<Item = (&'a WorldKey, &'a WorldItem)>) -> Vec<String> {
    let name = |key: &WorldKey| match key {
        WorldKey::Interface(id) => resolve.id_of(*id).unwrap_or_else(|| "an interface without a name".to_owned()),
        WorldKey::Name(name) => name.clone(),
    };
    let mut names: Vec<String> = items.map(|(key, _)| name(key)).collect();
    names.sort();
    names
}
