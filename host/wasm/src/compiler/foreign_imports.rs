//! Finds the imports that hosts do not offer. It reads the module's bytes, so that such a module is never compiled.

use wasmparser::{
    Parser, Payload, WasmFeatures,
    component_types::{ComponentAnyTypeId, ComponentEntityType},
    types::Types,
};

use super::extend::validated_types;
use crate::{bindings::Contract, wasi};

/// The name of the first import that needs a definition, and is part of neither the contract nor WASI 0.2. Returns
/// `None` if there is none, or if the component is invalid.
pub(super) fn first_foreign_import(component: &[u8]) -> Option<&str> {
    // With all features, a component for WASI 0.3 is refused for its imports, and not for the first `stream` in them.
    let types = validated_types(component, WasmFeatures::all())?;
    let contract = Contract::exported(|name| {
        types.component_item_for_export(name).is_some_and(|item| matches!(item.ty, ComponentEntityType::Instance(_)))
    });
    // Without a known version, the imports are checked against all versions. A foreign import is a more helpful refusal
    // than the missing export.
    let offered = contract
        .map_or_else(|| Contract::ALL.map(Contract::importable_interfaces).concat(), Contract::importable_interfaces);
    let is_offered = |name: &str| offered.iter().any(|interface| interface == name) || wasi::is_interface(name);
    // `types` has only the outermost component's imports.
    let is_needed =
        |name: &str| types.component_item_for_import(name).is_some_and(|item| needs_definition(&types, item.ty));
    import_names(component).into_iter().find(|name| !is_offered(name) && is_needed(name))
}

/// The names of the imports of a valid component, and of the components in it.
fn import_names(component: &[u8]) -> Vec<&str> {
    let mut names = Vec::new();
    for payload in Parser::new(0).parse_all(component) {
        if let Ok(Payload::ComponentImportSection(imports)) = payload {
            names.extend(imports.into_iter().flatten().map(|import| import.name.name));
        }
    }
    names
}

/// Whether the linker needs a definition for an import. It needs none for a type of values, or for an instance with only
/// such types. Validation has bounded the type's depth and size.
fn needs_definition(types: &Types, import: ComponentEntityType) -> bool {
    match import {
        ComponentEntityType::Type { created: ComponentAnyTypeId::Defined(_), .. } => false,
        ComponentEntityType::Instance(id) => types[id].exports.values().any(|item| needs_definition(types, item.ty)),
        _ => true,
    }
}
