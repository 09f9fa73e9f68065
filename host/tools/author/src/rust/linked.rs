//! The parts of a core module as the linker has written it, with its names and its debug information.

use std::{collections::BTreeMap, ops::Range};

use wasmparser::{
    DataKind, ElementItems, Export, ExternalKind, FuncType, FunctionBody, KnownCustom, Name, Operator, Parser, Payload,
    Result, TypeRef,
};

/// Where a function comes from.
pub(super) enum Code<'a> {
    Import { module: &'a str, name: &'a str },
    Body(FunctionBody<'a>),
}

/// An imported or a defined function.
pub(super) struct Function<'a> {
    pub type_index: u32,
    pub code: Code<'a>,
}

/// A core module.
#[derive(Default)]
pub(super) struct LinkedModule<'a> {
    pub types: Vec<FuncType>,
    /// By their indexes.
    pub functions: Vec<Function<'a>>,
    /// The mangled name of each function that has one.
    pub names: BTreeMap<u32, &'a str>,
    pub exports: Vec<Export<'a>>,
    /// The functions in tables, and the start function.
    pub called_indirectly: Vec<u32>,
    /// The address in memory of each data segment, and its place in the module.
    pub data: Vec<(u32, Range<usize>)>,
    /// The custom sections by their names.
    pub custom: BTreeMap<&'a str, &'a [u8]>,
    /// The offset of the code section's content, from which debug information counts addresses.
    pub code_start: u64,
}

impl<'a> LinkedModule<'a> {
    /// Reads a valid module.
    pub(super) fn read(bytes: &'a [u8]) -> Result<Self> {
        let mut linked = Self::default();
        let mut type_indexes = Vec::new().into_iter();
        for payload in Parser::new(0).parse_all(bytes) {
            match payload? {
                Payload::TypeSection(types) => {
                    linked.types = types.into_iter_err_on_gc_types().collect::<Result<_>>()?
                }
                Payload::ImportSection(imports) => {
                    for import in imports.into_imports() {
                        let import = import?;
                        if let TypeRef::Func(type_index) = import.ty {
                            let code = Code::Import { module: import.module, name: import.name };
                            linked.functions.push(Function { type_index, code });
                        }
                    }
                }
                Payload::FunctionSection(types) => {
                    type_indexes = types.into_iter().collect::<Result<Vec<u32>>>()?.into_iter();
                }
                Payload::ExportSection(exports) => linked.exports = exports.into_iter().collect::<Result<_>>()?,
                Payload::StartSection { func, .. } => linked.called_indirectly.push(func),
                Payload::ElementSection(elements) => {
                    for element in elements {
                        if let ElementItems::Functions(functions) = element?.items {
                            linked.called_indirectly.extend(functions.into_iter().collect::<Result<Vec<u32>>>()?);
                        }
                    }
                }
                Payload::CodeSectionStart { unchecked_range, .. } => linked.code_start = unchecked_range.start,
                Payload::CodeSectionEntry(body) => {
                    let function = |type_index| Function { type_index, code: Code::Body(body) };
                    linked.functions.extend(type_indexes.next().map(function));
                }
                Payload::DataSection(segments) => {
                    for segment in segments {
                        let segment = segment?;
                        if let DataKind::Active { offset_expr, .. } = segment.kind
                            && let Operator::I32Const { value } = offset_expr.get_operators_reader().read()?
                        {
                            let end = segment.range.end as usize;
                            linked.data.push((value.cast_unsigned(), end - segment.data.len()..end));
                        }
                    }
                }
                Payload::CustomSection(section) => {
                    linked.custom.insert(section.name(), section.data());
                    if let KnownCustom::Name(names) = section.as_known() {
                        for name in names {
                            let Name::Function(functions) = name? else { continue };
                            linked.names.extend(functions.into_iter().flatten().map(|it| (it.index, it.name)));
                        }
                    }
                }
                _ => (),
            }
        }
        Ok(linked)
    }

    /// The function with this index.
    pub(super) fn function(&self, index: u32) -> Option<&Function<'a>> {
        self.functions.get(index as usize)
    }

    /// The type of a function.
    pub(super) fn type_of(&self, index: u32) -> Option<&FuncType> {
        self.types.get(self.function(index)?.type_index as usize)
    }

    /// The function that is exported under this name.
    pub(super) fn exported(&self, name: &str) -> Option<u32> {
        self.exports.iter().find(|it| it.kind == ExternalKind::Func && it.name == name).map(|it| it.index)
    }
}

/// The functions that a body refers to, each with the offset of the instruction in the module.
pub(super) fn callees(body: &FunctionBody<'_>) -> Result<Vec<(u32, u64)>> {
    use Operator::{Call, RefFunc, ReturnCall};
    let mut callees = Vec::new();
    for operator in body.get_operators_reader()?.into_iter_with_offsets() {
        if let (Call { function_index } | ReturnCall { function_index } | RefFunc { function_index }, at) = operator? {
            callees.push((function_index, at));
        }
    }
    Ok(callees)
}
