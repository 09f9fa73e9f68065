//! Renames labels that differ only in hyphens, such as `log-in` and `login`.
//!
//! A *label* is a name in a component's types, imports and exports, or one part of such a name. The component model now
//! counts those two as equal, so a component may not have both in one place. Hosts up to 0.6.0 have accepted and stored
//! such components. No call can see a label: values are passed by position, and core modules have names of their own.

use std::{
    borrow::Cow,
    collections::{HashMap, HashSet},
};

use wasmparser::{
    ComponentAlias, ComponentDefinedType, ComponentInstance, ComponentType, ComponentTypeDeclaration,
    InstanceTypeDeclaration, Parser, Payload, WasmFeatures,
};

use super::extend::validated_types;

const CONTRACT: &str = include_str!("../../../../wit/machine.wit");

/// Returns the component with one spelling of each label, and new labels for the other spellings. A valid component
/// stays as it is. So does one that renaming does not make valid, so that its refusal has the author's names.
pub(super) fn with_distinct_labels(component: &[u8]) -> Cow<'_, [u8]> {
    let is_valid = |bytes: &[u8]| validated_types(bytes, WasmFeatures::all()).is_some();
    if !is_valid(component)
        && let Some(renamed) = rename_labels(component)
        && is_valid(&renamed)
    {
        return Cow::Owned(renamed);
    }
    Cow::Borrowed(component)
}

/// Overwrites each label that is similar to an earlier one. The new label has the same length, so all other bytes keep
/// their offsets. Returns `None` if the component cannot be parsed, or if all labels of that length are in use.
fn rename_labels(component: &[u8]) -> Option<Vec<u8>> {
    let names = names_in(component).ok()?;
    let labels: Vec<&str> = names.into_iter().flat_map(labels_of).collect();
    // The host's labels must keep their spelling. So the contract counts as first, and WASI's labels are in the imports,
    // with which build tools begin a component.
    let mut kept_spellings = HashMap::new();
    for label in contract_labels().chain(labels.iter().copied()) {
        kept_spellings.entry(without_hyphens(label)).or_insert(label);
    }
    let mut unused = UnusedLabels { used: kept_spellings.keys().cloned().collect(), next_numbers: HashMap::new() };
    let mut replacements: HashMap<String, Vec<u8>> = HashMap::new();
    let mut renamed = component.to_vec();
    for label in labels {
        if kept_spellings[&without_hyphens(label)].eq_ignore_ascii_case(label) {
            continue;
        }
        let spelling = label.to_ascii_lowercase();
        if !replacements.contains_key(&spelling) {
            replacements.insert(spelling.clone(), unused.take(label.len())?.into_bytes());
        }
        renamed[component.subslice_range(label.as_bytes())?].copy_from_slice(&replacements[&spelling]);
    }
    Some(renamed)
}

/// The form in which the validator compares labels.
fn without_hyphens(label: &str) -> String {
    label.replace('-', "").to_ascii_lowercase()
}

/// The labels of a name such as `[method]file.read-at` or `wasi:io/streams@0.2.0`.
fn labels_of(name: &str) -> impl Iterator<Item = &str> {
    let name = name.rsplit_once(']').map_or(name, |(_annotation, rest)| rest);
    let name = name.split_once('@').map_or(name, |(rest, _version)| rest);
    words_of(name)
}

fn contract_labels<'a>() -> impl Iterator<Item = &'a str> {
    CONTRACT.lines().flat_map(|line| words_of(line.split_once("//").map_or(line, |(code, _comment)| code)))
}

fn words_of(text: &str) -> impl Iterator<Item = &str> {
    text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '-').filter(|word| !word.is_empty())
}

/// Makes labels that are similar to no other one.
struct UnusedLabels {
    /// The labels of the component and the contract, [without hyphens](without_hyphens).
    used: HashSet<String>,
    /// For each length, the number of the next label to try.
    next_numbers: HashMap<usize, u64>,
}

impl UnusedLabels {
    /// The next label of this length: `x00`, `x01` and so on. `None` if there are no more.
    fn take(&mut self, length: usize) -> Option<String> {
        let next_number = self.next_numbers.entry(length).or_default();
        loop {
            let digits = format!("{next_number:x}");
            *next_number += 1;
            let label = format!("x{}{digits}", "0".repeat(length.checked_sub(digits.len() + 1)?));
            if !self.used.contains(&label) {
                return Some(label);
            }
        }
    }
}

/// Each place where the component, or a component in it, defines or uses a name.
fn names_in(component: &[u8]) -> wasmparser::Result<Vec<&str>> {
    let mut names = Vec::new();
    for payload in Parser::new(0).parse_all(component) {
        match payload? {
            Payload::ComponentTypeSection(types) => {
                for ty in types {
                    add_names_of_type(&ty?, &mut names);
                }
            }
            Payload::ComponentImportSection(imports) => {
                for import in imports {
                    names.push(import?.name.name);
                }
            }
            Payload::ComponentExportSection(exports) => {
                for export in exports {
                    names.push(export?.name.name);
                }
            }
            Payload::ComponentAliasSection(aliases) => {
                for alias in aliases {
                    names.extend(aliased_name(&alias?));
                }
            }
            Payload::ComponentInstanceSection(instances) => {
                for instance in instances {
                    match instance? {
                        ComponentInstance::Instantiate { args, .. } => names.extend(args.iter().map(|arg| arg.name)),
                        ComponentInstance::FromExports(exports) => names.extend(exports.iter().map(|it| it.name.name)),
                    }
                }
            }
            _ => (),
        }
    }
    Ok(names)
}

/// The parser has bounded the type's depth.
fn add_names_of_type<'a>(ty: &ComponentType<'a>, names: &mut Vec<&'a str>) {
    match ty {
        ComponentType::Func(function) => names.extend(function.params.iter().map(|(name, _)| *name)),
        ComponentType::Defined(ComponentDefinedType::Record(fields)) => {
            names.extend(fields.iter().map(|(name, _)| *name));
        }
        ComponentType::Defined(ComponentDefinedType::Variant(cases)) => names.extend(cases.iter().map(|it| it.name)),
        ComponentType::Defined(ComponentDefinedType::Flags(labels) | ComponentDefinedType::Enum(labels)) => {
            names.extend(labels.iter().copied());
        }
        ComponentType::Defined(_) | ComponentType::Resource { .. } => (),
        ComponentType::Instance(declarations) => {
            for declaration in declarations {
                match declaration {
                    InstanceTypeDeclaration::Type(inner) => add_names_of_type(inner, names),
                    InstanceTypeDeclaration::Alias(alias) => names.extend(aliased_name(alias)),
                    InstanceTypeDeclaration::Export { name, .. } => names.push(name.name),
                    InstanceTypeDeclaration::CoreType(_) => (),
                }
            }
        }
        ComponentType::Component(declarations) => {
            for declaration in declarations {
                match declaration {
                    ComponentTypeDeclaration::Type(inner) => add_names_of_type(inner, names),
                    ComponentTypeDeclaration::Alias(alias) => names.extend(aliased_name(alias)),
                    ComponentTypeDeclaration::Export { name, .. } => names.push(name.name),
                    ComponentTypeDeclaration::Import(import) => names.push(import.name.name),
                    ComponentTypeDeclaration::CoreType(_) => (),
                }
            }
        }
    }
}

fn aliased_name<'a>(alias: &ComponentAlias<'a>) -> Option<&'a str> {
    match alias {
        ComponentAlias::InstanceExport { name, .. } => Some(*name),
        ComponentAlias::CoreInstanceExport { .. } | ComponentAlias::Outer { .. } => None,
    }
}
