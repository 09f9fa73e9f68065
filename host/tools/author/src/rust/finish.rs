//! Rewrites the linker's core module for hosts: calls the [stand-ins](super::stand_ins), removes the functions that
//! nothing calls any more, replaces the DWARF with [line tables](super::source_map), and completes the
//! [texts](super::data).

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    error::Error,
};

use wasm_encoder::{
    CodeSection, EntityType, ExportSection, Function, FunctionSection, ImportSection, Module, NameMap, NameSection,
    reencode::{self, Reencode},
};
use wasmparser::{Export, ExternalKind, FunctionBody, Operator, Parser, TypeRef};

use super::{
    data,
    linked::{Code, LinkedModule, callees},
    source_map::SourceMap,
    stand_ins::{self, NO_JAVASCRIPT, javascript_name},
};

type Failure = Box<dyn Error + Send + Sync>;

/// Number of instructions at the beginning of a loop among which its place is searched. The instruction `loop` itself,
/// at which fuel ends, has no place of its own.
const LOOP_HEAD_MAX: usize = 64;

/// The module that hosts get.
///
/// # Errors
///
/// If the module calls a function that no host has. The message names the caller.
pub(super) fn finish(bytes: &[u8]) -> Result<Vec<u8>, Failure> {
    let linked = LinkedModule::read(bytes)?;
    let places = SourceMap::from_module(&linked)?;
    let stand_ins = stand_ins::find(&linked);
    let used = reachable_functions(&linked, &stand_ins, &places)?;
    // An import of JavaScript becomes a defined function. The remaining imports must have the lowest indexes, so all
    // functions are numbered again.
    let stays_import = |index: &u32| {
        let code = linked.function(*index).map(|function| &function.code);
        matches!(code, Some(Code::Import { module, name }) if javascript_name(module, name).is_none())
    };
    let (imported, defined): (Vec<u32>, Vec<u32>) = used.into_iter().partition(stays_import);
    let mut indexes: BTreeMap<u32, u32> = imported.iter().chain(&defined).copied().zip(0..).collect();
    for (replaced, stand_in) in stand_ins {
        indexes.extend(indexes.get(&stand_in).map(|index| (replaced, *index)));
    }
    let mut writer =
        ModuleRewriter { linked: &linked, indexes, imported, defined: Vec::new(), code: CodeSection::new() };
    let mut names = NameMap::new();
    for index in defined {
        let name = writer.define(index, &places)?;
        if !name.is_empty() {
            names.append(writer.function_index(index)?, &name);
        }
    }
    let mut module = Module::new();
    writer.parse_core_module(&mut module, Parser::new(0), &data::with_completed_texts(bytes, &linked)?)?;
    let mut section = NameSection::new();
    section.functions(&names);
    module.section(&section);
    Ok(module.finish())
}

/// Whether a host or `wit-component` may call an export. The linker also exports the stand-ins, and thousands of
/// functions for the tool of `wasm-bindgen`.
fn is_needed(export: &Export<'_>) -> bool {
    export.kind != ExternalKind::Func || !export.name.starts_with("__")
}

/// The indexes of the functions that are reachable from the exports and the tables, with stand-ins in place of the
/// functions that they replace. Fails if one is an import that hosts do not provide.
fn reachable_functions(
    linked: &LinkedModule<'_>,
    stand_ins: &BTreeMap<u32, u32>,
    places: &SourceMap<'_>,
) -> Result<BTreeSet<u32>, Failure> {
    let exported = linked.exports.iter().filter(|it| it.kind == ExternalKind::Func && is_needed(it)).map(|it| it.index);
    let mut pending: Vec<_> = exported.chain(linked.called_indirectly.iter().copied()).map(|it| (it, None)).collect();
    let mut reachable = BTreeSet::new();
    while let Some((index, call_offset)) = pending.pop() {
        let index = stand_ins.get(&index).copied().unwrap_or(index);
        if !reachable.insert(index) {
            continue;
        }
        match &linked.function(index).ok_or("it calls a function that it does not have")?.code {
            Code::Body(body) => pending.extend(callees(body)?.into_iter().map(|(callee, at)| (callee, Some(at)))),
            Code::Import { module, name } if javascript_name(module, name).is_some() => {
                pending.extend(linked.exported(NO_JAVASCRIPT).map(|index| (index, None)));
            }
            // An interface of a component, which is checked later.
            Code::Import { module, .. } if module.contains(':') => (),
            Code::Import { module, name } => {
                let caller = call_offset.map(|at| places.owner(at)).transpose()?;
                return Err(
                    missing_import_message(&caller.unwrap_or_else(|| "a dependency".to_owned()), module, name).into()
                );
            }
        }
    }
    Ok(reachable)
}

/// Tells the author what to do about a function `name` that the built module imports from `module`, and that hosts do
/// not provide. `caller` names the code that calls the function.
fn missing_import_message(caller: &str, module: &str, name: &str) -> String {
    if name.starts_with("__getrandom") {
        return "it uses the crate getrandom, for which the module's copy of the library is too old. Run `telegraft module update`"
            .to_owned();
    }
    format!(
        "{caller} calls `{name}` of `{module}`, which hosts do not provide: a module has no operating system and no C library. \
         Turn off the feature that needs it (default-features = false), or use a crate in pure Rust"
    )
}

/// Writes the module with new indexes of its functions.
struct ModuleRewriter<'a> {
    linked: &'a LinkedModule<'a>,
    /// The new index for each old one that is used.
    indexes: BTreeMap<u32, u32>,
    /// The old indexes of the imports that stay.
    imported: Vec<u32>,
    /// The type of each function in `code`.
    defined: Vec<u32>,
    code: CodeSection,
}

impl ModuleRewriter<'_> {
    /// Adds a function to the code, and returns its name.
    fn define(&mut self, index: u32, places: &SourceMap<'_>) -> Result<String, Failure> {
        let old = self.linked.function(index).ok_or("a function is missing")?;
        let (function, name) = match &old.code {
            Code::Body(body) => self.copy_function(body, places)?,
            Code::Import { module, name } => {
                let mut function = Function::new([]);
                if let Some(stand_in) = self.linked.exported(NO_JAVASCRIPT) {
                    function.instructions().call(self.function_index(stand_in)?);
                }
                function.instructions().unreachable().end();
                (function, format!("JavaScript's {}", javascript_name(module, name).unwrap_or(name)))
            }
        };
        self.defined.push(old.type_index);
        self.code.function(&function);
        Ok(name)
    }

    /// Copies a function, and returns it with its name and line table.
    fn copy_function(
        &mut self,
        body: &FunctionBody<'_>,
        places: &SourceMap<'_>,
    ) -> Result<(Function, String), Failure> {
        let mut function = self.new_function_with_parsed_locals(body)?;
        let mut table = places.start_line_table(body.range().start)?;
        // A loop gets the source location of the first instruction in it that has one. `loops` has the offsets of the
        // loops that still wait for theirs, and `head` counts the instructions since the newest of them.
        let mut loops = Vec::new();
        let mut head = 0;
        for operator in body.get_operators_reader()?.into_iter_with_offsets() {
            let (operator, at) = operator?;
            let offset = function.byte_len();
            match operator {
                Operator::Loop { .. } => {
                    loops.push(offset);
                    head = 0;
                }
                Operator::Call { .. }
                | Operator::CallIndirect { .. }
                | Operator::MemoryGrow { .. }
                | Operator::Unreachable => table.add(offset, &places.author_frames(at, /* exact */ false)?),
                _ => (),
            }
            if !loops.is_empty() && head > 0 {
                let exact = true;
                let frames = places.author_frames(at, exact)?;
                if !frames.is_empty() || head == LOOP_HEAD_MAX {
                    loops.drain(..).for_each(|offset| table.add(offset, &frames));
                }
            }
            head += 1;
            function.instruction(&self.instruction(operator)?);
        }
        Ok((function, table.finish()))
    }
}

impl Reencode for ModuleRewriter<'_> {
    type Error = Infallible;

    fn function_index(&mut self, index: u32) -> Result<u32, reencode::Error> {
        // The validation of the component refuses an index that is missing.
        Ok(self.indexes.get(&index).copied().unwrap_or(u32::MAX))
    }

    fn parse_import_section(
        &mut self,
        section: &mut ImportSection,
        imports: wasmparser::ImportSectionReader<'_>,
    ) -> Result<(), reencode::Error> {
        let mut indexes = 0..;
        for import in imports.into_imports() {
            let import = import?;
            let is_function = matches!(import.ty, TypeRef::Func(_));
            if !is_function || indexes.next().is_some_and(|index| self.imported.contains(&index)) {
                let entity: EntityType = self.entity_type(import.ty)?;
                section.import(import.module, import.name, entity);
            }
        }
        Ok(())
    }

    fn parse_function_section(
        &mut self,
        section: &mut FunctionSection,
        _: wasmparser::FunctionSectionReader<'_>,
    ) -> Result<(), reencode::Error> {
        for type_index in &self.defined {
            section.function(*type_index);
        }
        Ok(())
    }

    fn parse_export(&mut self, section: &mut ExportSection, export: Export<'_>) -> Result<(), reencode::Error> {
        if is_needed(&export) { reencode::utils::parse_export(self, section, export) } else { Ok(()) }
    }

    fn parse_code_section(
        &mut self,
        section: &mut CodeSection,
        _: wasmparser::CodeSectionReader<'_>,
    ) -> Result<(), reencode::Error> {
        *section = std::mem::take(&mut self.code);
        Ok(())
    }

    /// Keeps only the world, which `wit-component` reads.
    fn parse_custom_section(
        &mut self,
        module: &mut Module,
        section: wasmparser::CustomSectionReader<'_>,
    ) -> Result<(), reencode::Error> {
        if section.name().starts_with("component-type") {
            module.section(&self.custom_section(section)?);
        }
        Ok(())
    }
}
