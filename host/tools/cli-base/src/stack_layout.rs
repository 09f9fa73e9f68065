//! Recognizes a module whose stack can overflow into its data.
//!
//! Compilers that use LLVM keep a stack in the module's memory, which grows downward and has no check of its end. If it
//! begins at the bottom of memory, an overflow leaves the memory, and traps. But older versions of `wasm-ld` put it
//! above the static data unless they get `--stack-first`. An overflow then changes that data, and the write commits.
//!
//! Only files are checked. A module that a cluster or a backup has stored keeps running.

use wasmparser::{ConstExpr, DataKind, FunctionBody, Operator, Parser, Payload, TypeRef};

/// Whether a core module of this component has its stack above all of its data. False if the component cannot be
/// parsed, which hosts explain better.
pub(crate) fn has_stack_above_data(component: &[u8]) -> bool {
    Parser::new(0).parse_all(component).map_while(Result::ok).any(|payload| {
        let Payload::ModuleSection { unchecked_range: range, .. } = payload else { return false };
        let module = component.get(range.start as usize..range.end as usize).unwrap_or_default();
        MemoryLayout::of(module).is_some_and(|layout| layout.has_stack_above_data())
    })
}

/// What a core module's bytes say about its memory.
#[derive(Default)]
struct MemoryLayout<'a> {
    /// The first value of each global; `None` unless that is a constant address.
    globals: Vec<Option<u64>>,
    /// The address after the highest byte that the module initializes; `None` if it initializes none.
    data_end: Option<u64>,
    functions: Vec<FunctionBody<'a>>,
}

impl<'a> MemoryLayout<'a> {
    /// Returns `None` if the module cannot be parsed, or if its data has no fixed address, as in a shared library.
    fn of(module: &'a [u8]) -> Option<Self> {
        let mut layout = Self::default();
        for payload in Parser::new(0).parse_all(module) {
            match payload.ok()? {
                Payload::ImportSection(imports) => {
                    for import in imports.into_imports() {
                        if matches!(import.ok()?.ty, TypeRef::Global(_)) {
                            layout.globals.push(None);
                        }
                    }
                }
                Payload::GlobalSection(globals) => {
                    for global in globals {
                        layout.globals.push(constant_address(&global.ok()?.init_expr));
                    }
                }
                Payload::DataSection(segments) => {
                    for segment in segments {
                        let segment = segment.ok()?;
                        let DataKind::Active { memory_index: 0, offset_expr } = &segment.kind else { return None };
                        let end = constant_address(offset_expr)? + segment.data.len() as u64;
                        layout.data_end = layout.data_end.max(Some(end));
                    }
                }
                Payload::CodeSectionEntry(function) => layout.functions.push(function),
                _ => (),
            }
        }
        Some(layout)
    }

    /// Data on both sides of the stack's top says nothing: a snapshot of a started interpreter has its used stack as data.
    fn has_stack_above_data(&self) -> bool {
        let Some(data_end) = self.data_end else { return false };
        let stack_pointer = self.functions.iter().find_map(stack_pointer_of);
        let stack_top = stack_pointer.and_then(|index| *self.globals.get(index as usize)?);
        stack_top.is_some_and(|stack_top| stack_top >= data_end)
    }
}

fn constant_address(expression: &ConstExpr<'_>) -> Option<u64> {
    let mut operators = expression.get_operators_reader();
    match (operators.read().ok()?, operators.read().ok()?) {
        (Operator::I32Const { value }, Operator::End) => Some(value.cast_unsigned().into()),
        _ => None,
    }
}

/// The global that a function lowers to make its frame, if it begins as LLVM's functions do. A global's name would not
/// do, because builds strip names. Even an unoptimized build has such functions, in its C library.
fn stack_pointer_of(function: &FunctionBody<'_>) -> Option<u32> {
    let operators = function.get_operators_reader().ok()?.into_iter();
    let prologue: Vec<Operator<'_>> = operators.take(5).collect::<Result<_, _>>().ok()?;
    match prologue[..] {
        [
            Operator::GlobalGet { global_index: read },
            Operator::I32Const { value: 1.. },
            Operator::I32Sub,
            Operator::LocalTee { .. },
            Operator::GlobalSet { global_index: written },
        ] if read == written => Some(read),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FRAME: &str =
        "(func (local i32) (global.set $pointer (local.tee 0 (i32.sub (global.get $pointer) (i32.const 16)))))";
    const ALLOCATION: &str =
        "(func (local i32) (global.set $pointer (local.tee 0 (i32.add (global.get $pointer) (i32.const 16)))))";

    /// A component whose second core module has a global with the value `pointer`, and data at these addresses.
    fn component(function: &str, pointer: u32, addresses: &[&str]) -> Vec<u8> {
        let segments: Vec<String> = addresses.iter().map(|address| format!(r#"(data ({address}) "text")"#)).collect();
        let text = format!(
            r#"(component (core module) (core module
              (import "env" "base" (global $base i32))
              (memory 4)
              (global $pointer (mut i32) (i32.const {pointer}))
              (func) {function} {}))"#,
            segments.join(" ")
        );
        wat::parse_str(text).unwrap()
    }

    #[test]
    fn a_stack_above_all_data_is_found() {
        assert!(has_stack_above_data(&component(FRAME, 70_000, &["i32.const 1024", "i32.const 3000"])));
    }

    #[test]
    fn other_layouts_pass() {
        for (what, component) in [
            ("the stack is first", component(FRAME, 65_536, &["i32.const 65536"])),
            ("a snapshot has the used stack", component(FRAME, 65_536, &["i32.const 65000", "i32.const 65536"])),
            ("Go sets its pointer at the start", component(FRAME, 0, &["i32.const 4096"])),
            ("the pointer is that of a heap", component(ALLOCATION, 70_000, &["i32.const 1024"])),
            ("the linker places the data", component(FRAME, 70_000, &["global.get $base"])),
            ("there is no data", component(FRAME, 70_000, &[])),
            ("it is no Wasm", b"text".to_vec()),
        ] {
            assert!(!has_stack_above_data(&component), "{what}");
        }
    }
}
