//! Decides whether a module's instances can be [restored](crate::restore), and adds the parts for it before it is
//! compiled.
//!
//! Fuel, traps and the depth at which a recursion ends are results, so the module's own functions must compile to the
//! same instructions as without the parts. Therefore everything is appended, and no index changes. A core module with
//! state gets a copy of each mutable global, and one function that saves to these copies or restores from them. No
//! global and no memory becomes exported, and no module is instantiated once more: by these facts Wasmtime decides which
//! of them may be the same, and it would optimize their uses in another way.

use std::{borrow::Cow, collections::HashSet};

use telegraft_ports::Digest;
use wasm_encoder::{
    Alias, BlockType, CanonicalFunctionSection, CanonicalOption, CodeSection, Component, ComponentAliasSection,
    ComponentExportKind, ComponentExportSection, ComponentSectionId, ComponentTypeSection, ConstExpr, Encode as _,
    ExportKind, ExportSection, Function, FunctionSection, GlobalSection, GlobalType, Module, PrimitiveValType,
    RawSection, Section, SectionId, TypeSection, ValType,
};
use wasmparser::{
    BinaryReader, CanonicalFunction, ComponentCanonicalSectionReader, ExternalKind, FunctionBody, Instance,
    InstanceSectionReader, Operator, Parser, Payload, ValidPayload, Validator, WasmFeatures, types::Types,
};

use crate::{engine::PROPOSALS, restore::part_prefix};

/// Version of what is added. Raised with every change of it, so that modules in the cache are compiled again.
pub(super) const VERSION: u32 = 1;

/// The name under which a core module exports the added function.
const EXPORT: &str = "telegraft:restore";

/// Maximum number of mutable globals in all core modules together. It bounds the added code.
const GLOBALS_MAX: usize = 4_096;

/// Maximum number of different core types. The added one moves those of later core modules up by one, and near 4,096
/// that would change how ARM64 code loads them.
const TYPES_MAX: usize = 1_000;

/// The sections of a core module, in the order in which they must appear.
const SECTION_ORDER: [SectionId; 13] = [
    SectionId::Type,
    SectionId::Import,
    SectionId::Function,
    SectionId::Table,
    SectionId::Memory,
    SectionId::Tag,
    SectionId::Global,
    SectionId::Export,
    SectionId::Start,
    SectionId::Element,
    SectionId::DataCount,
    SectionId::Code,
    SectionId::Data,
];

const CORE_MODULE: u8 = ComponentSectionId::CoreModule as u8;
const CORE_INSTANCE: u8 = ComponentSectionId::CoreInstance as u8;
const COMPONENT: u8 = ComponentSectionId::Component as u8;
const CANONICAL: u8 = ComponentSectionId::CanonicalFunction as u8;

/// The id and the content of each section.
type Sections<'a> = Vec<(u8, Cow<'a, [u8]>)>;

/// What a core module defines, and a call can change.
struct CoreModuleState<'a> {
    /// The index and the type of each mutable global.
    globals: Vec<(u32, ValType)>,
    /// The name under which each memory is exported.
    memories: Vec<&'a str>,
}

/// Returns the component with the added functions, or *parts*, that save and restore its state. Returns `None` if the
/// component could keep state that no part restores. The component must be valid, so that it cannot refer to anything
/// that is added. The parts are named after `digest`, which is that of the module as it was uploaded.
pub(super) fn extend(bytes: &[u8], digest: &Digest) -> Option<Vec<u8>> {
    let types = validated_types(bytes, PROPOSALS)?;
    let mut component = Component::new();
    let sections = split_sections(bytes)?;
    // The state of each core module, and the module of each core instance that has one.
    let mut states = Vec::new();
    let mut instances = Vec::new();
    let mut mutable_globals = 0;
    let mut core_types = HashSet::new();
    for (id, content) in &sections {
        let mut extended = None;
        match *id {
            CORE_MODULE => {
                let types = validated_types(content, PROPOSALS)?;
                let state = core_module_state(content, &types)?;
                mutable_globals += state.globals.len();
                let module_types = types.as_ref();
                core_types.extend(
                    (0..module_types.core_type_count_in_module())
                        .map(|at| module_types[module_types.core_type_at_in_module(at)].clone()),
                );
                if mutable_globals > GLOBALS_MAX || core_types.len() > TYPES_MAX {
                    return None;
                }
                if !(state.globals.is_empty() && state.memories.is_empty()) {
                    extended = Some(extend_module(content, &types, &state)?);
                }
                states.push(state);
            }
            CORE_INSTANCE => {
                for instance in InstanceSectionReader::new(BinaryReader::new(content, 0)).ok()? {
                    instances.push(match instance.ok()? {
                        Instance::Instantiate { module_index, .. } => Some(module_index as usize),
                        Instance::FromExports(_) => None,
                    });
                }
            }
            COMPONENT if !only_forwards(content)? => return None,
            CANONICAL if !makes_no_handles(content)? => return None,
            _ => (),
        }
        component.section(&RawSection { id: *id, data: extended.as_deref().unwrap_or(content) });
    }
    // `instances` has module indexes, which are used as positions in `states` below. The two agree only if no import,
    // alias or export of a core module has taken an index.
    if types.as_ref().module_count() as usize != states.len() {
        return None;
    }
    // Each memory gets a part, through which the host reaches it. An instance with globals but no memory needs one part
    // too.
    let mut parts = Vec::new();
    for (instance, module) in (0..).zip(instances) {
        let Some(CoreModuleState { globals: mutable_globals, memories }) = module.and_then(|module| states.get(module))
        else {
            continue;
        };
        parts.extend(memories.iter().map(|memory| (instance, Some(*memory))));
        if memories.is_empty() && !mutable_globals.is_empty() {
            parts.push((instance, None));
        }
    }
    add_parts(&mut component, &types, &parts, &part_prefix(digest));
    Some(component.finish())
}

/// The index spaces of a component or a core module.
pub(super) fn validated_types(bytes: &[u8], features: WasmFeatures) -> Option<Types> {
    let mut validator = Validator::new_with_features(features);
    let mut last = None;
    for payload in Parser::new(0).parse_all(bytes) {
        if let ValidPayload::End(types) = validator.payload(&payload.ok()?).ok()? {
            last = Some(types);
        }
    }
    last
}

/// Splits a component or a core module, after its preamble of 8 bytes.
fn split_sections(bytes: &[u8]) -> Option<Sections<'_>> {
    let mut reader = BinaryReader::new(bytes.get(8..)?, 0);
    let mut sections = Vec::new();
    while !reader.eof() {
        let id = reader.read_u8().ok()?;
        let size = reader.read_var_u32().ok()?;
        sections.push((id, reader.read_bytes(size as usize).ok()?.into()));
    }
    Some(sections)
}

/// Whether an inner component has no state, and only passes on types and functions, like those that build tools make
/// for an exported interface. Returns `None` if it cannot be parsed.
fn only_forwards(component: &[u8]) -> Option<bool> {
    Some(
        !split_sections(component)?
            .iter()
            .any(|(id, _)| [CORE_MODULE, CORE_INSTANCE, COMPONENT, CANONICAL].contains(id)),
    )
}

/// Whether none of these canonical functions creates a handle of a resource, which would be state that no part
/// restores. Those that the host creates are [tracked](crate::handles). Returns `None` if the section cannot be parsed.
fn makes_no_handles(section: &[u8]) -> Option<bool> {
    use CanonicalFunction::{Lift, Lower, ResourceDrop, ResourceRep};
    let mut functions = ComponentCanonicalSectionReader::new(BinaryReader::new(section, 0)).ok()?.into_iter();
    Some(functions.all(|it| matches!(it, Ok(Lift { .. } | Lower { .. } | ResourceDrop { .. } | ResourceRep { .. }))))
}

/// The state of a core module; `None` if it has more than numbers in globals, and exported memories.
fn core_module_state<'a>(module: &'a [u8], types: &Types) -> Option<CoreModuleState<'a>> {
    let types = types.as_ref();
    // Imports have the first indexes.
    let mut globals = 0..0;
    let mut memories = 0..0;
    let mut exported = Vec::new();
    for payload in Parser::new(0).parse_all(module) {
        match payload.ok()? {
            Payload::GlobalSection(section) => globals = types.global_count() - section.count()..types.global_count(),
            Payload::MemorySection(section) => memories = types.memory_count() - section.count()..types.memory_count(),
            Payload::ExportSection(section) => exported = section.into_iter().collect::<Result<_, _>>().ok()?,
            Payload::CodeSectionEntry(body) if changes_tables_or_uses_segments(&body)? => return None,
            _ => (),
        }
    }
    let global = |index| match types.global_at(index).content_type {
        wasmparser::ValType::I32 => Some((index, ValType::I32)),
        wasmparser::ValType::I64 => Some((index, ValType::I64)),
        wasmparser::ValType::F32 => Some((index, ValType::F32)),
        wasmparser::ValType::F64 => Some((index, ValType::F64)),
        wasmparser::ValType::V128 => Some((index, ValType::V128)),
        wasmparser::ValType::Ref(_) => None,
    };
    let name =
        |index| exported.iter().find(|it| it.kind == ExternalKind::Memory && it.index == index).map(|it| it.name);
    Some(CoreModuleState {
        globals: globals.filter(|index| types.global_at(*index).mutable).map(global).collect::<Option<_>>()?,
        memories: memories.map(name).collect::<Option<_>>()?,
    })
}

/// Whether a function has an instruction that rules out restoring; `None` if it cannot be parsed.
///
/// The list has every instruction of [`PROPOSALS`] that changes something other than a memory or a global. It also has
/// `memory.init`, which changes only a memory. But it reads Wasmtime's data of the instance at an offset that the added
/// globals would move, so its machine code would change.
fn changes_tables_or_uses_segments(body: &FunctionBody<'_>) -> Option<bool> {
    use Operator::{DataDrop, ElemDrop, MemoryInit, TableCopy, TableFill, TableGrow, TableInit, TableSet};
    let mut operators = body.get_operators_reader().ok()?;
    while !operators.eof() {
        match operators.read().ok()? {
            TableSet { .. } | TableGrow { .. } | TableFill { .. } | TableCopy { .. } | TableInit { .. } => {
                return Some(true);
            }
            ElemDrop { .. } | DataDrop { .. } | MemoryInit { .. } => return Some(true),
            _ => (),
        }
    }
    Some(false)
}

/// Adds a copy of each mutable global to a core module, and exports a function `(param $save i32)`. The function saves
/// the globals to their copies if its parameter is not zero, and otherwise restores them.
fn extend_module(module: &[u8], types: &Types, state: &CoreModuleState<'_>) -> Option<Vec<u8>> {
    let types = types.as_ref();
    let pairs = || state.globals.iter().map(|(global, _)| *global).zip(types.global_count()..);
    let mut function = Function::new([]);
    let mut body = function.instructions();
    body.local_get(0).if_(BlockType::Empty);
    for (global, copy) in pairs() {
        body.global_get(global).global_set(copy);
    }
    body.else_();
    for (global, copy) in pairs() {
        body.global_get(copy).global_set(global);
    }
    body.end().end();
    let mut signature = TypeSection::new();
    let mut copies = GlobalSection::new();
    signature.ty().function([ValType::I32], []);
    for &(_, val_type) in &state.globals {
        let zero = match val_type {
            ValType::I32 => ConstExpr::i32_const(0),
            ValType::I64 => ConstExpr::i64_const(0),
            ValType::F32 => ConstExpr::f32_const(0.0.into()),
            ValType::F64 => ConstExpr::f64_const(0.0.into()),
            ValType::V128 => ConstExpr::v128_const(0),
            ValType::Ref(_) => return None,
        };
        copies.global(GlobalType { val_type, mutable: true, shared: false }, &zero);
    }
    let mut sections = split_sections(module)?;
    append_to_section(&mut sections, &signature)?;
    append_to_section(&mut sections, FunctionSection::new().function(types.core_type_count_in_module()))?;
    append_to_section(&mut sections, &copies)?;
    append_to_section(&mut sections, ExportSection::new().export(EXPORT, ExportKind::Func, types.function_count()))?;
    append_to_section(&mut sections, CodeSection::new().function(&function))?;
    let mut extended = Module::new();
    for (id, data) in &sections {
        extended.section(&RawSection { id: *id, data });
    }
    Some(extended.finish())
}

/// Appends the items of `more` to the core module's section of that kind, which is created if there is none.
fn append_to_section(sections: &mut Sections<'_>, more: &impl Section) -> Option<()> {
    /// The number at the beginning, and the rest.
    fn split(bytes: &[u8]) -> Option<(u32, &[u8])> {
        let mut reader = BinaryReader::new(bytes, 0);
        Some((reader.read_var_u32().ok()?, bytes.get(reader.current_position()..)?))
    }
    let rank = |id: u8| SECTION_ORDER.iter().position(|known| *known as u8 == id);
    let at = sections.iter().position(|(id, _)| rank(*id) >= rank(more.id())).unwrap_or(sections.len());
    if sections.get(at).is_none_or(|(id, _)| *id != more.id()) {
        sections.insert(at, (more.id(), Cow::Borrowed(&[0])));
    }
    let mut encoded = Vec::new();
    let mut joined = Vec::new();
    more.encode(&mut encoded);
    let (_size, added) = split(&encoded)?;
    let (old_count, old) = split(&sections[at].1)?;
    let (new_count, new) = split(added)?;
    (old_count + new_count).encode(&mut joined);
    joined.extend_from_slice(old);
    joined.extend_from_slice(new);
    sections[at].1 = joined.into();
    Some(())
}

/// Exports a function for each part, which is given as a core instance and the name of its memory.
fn add_parts(component: &mut Component, types: &Types, parts: &[(u32, Option<&str>)], prefix: &str) {
    let types = types.as_ref();
    let mut signature = ComponentTypeSection::new();
    signature.function().params([("save", PrimitiveValType::Bool)]).result(None);
    let mut aliases = ComponentAliasSection::new();
    let mut lifts = CanonicalFunctionSection::new();
    let mut exports = ComponentExportSection::new();
    let mut memories = types.memory_count()..;
    for (number, &(instance, memory)) in (0..).zip(parts) {
        aliases.alias(Alias::CoreInstanceExport { instance, kind: ExportKind::Func, name: EXPORT });
        let option = memory.and_then(|name| {
            aliases.alias(Alias::CoreInstanceExport { instance, kind: ExportKind::Memory, name });
            memories.next().map(CanonicalOption::Memory)
        });
        lifts.lift(types.function_count() + number, types.component_type_count(), option);
        let name = format!("{prefix}{number}");
        let index = types.component_function_count() + number;
        exports.export(name.as_str(), ComponentExportKind::Func, index, None);
    }
    component.section(&signature).section(&aliases).section(&lifts).section(&exports);
}
