//! Makes the top-level functions of Go's `math/rand` draw from the call's random bytes.
//!
//! They use the generator of Go's runtime, which is seeded once, before any call. Each call starts from that same memory,
//! so it would get the same numbers, and no Go code can seed that generator again. So the calls of `runtime.rand` in
//! `math/rand` and `math/rand/v2` are redirected to a new function, which asks WASI.
//!
//! The runtime keeps its own generator, because it also draws from it within `cabi_realloc`, which must call no import.

use anyhow::{Context as _, Result, ensure};
// A varint of protobuf is an unsigned LEB128 of Wasm.
use prost::encoding::encode_varint;
use wasi_preview1_component_adapter_provider::WASI_SNAPSHOT_PREVIEW1_ADAPTER_NAME as PREVIEW_1;
use wasmparser::{FunctionBody, KnownCustom, Name, Operator, Parser, Payload, TypeRef};

/// Go's table for stack traces has one of these names if the program uses a top-level function of the two packages.
const SOURCE_NAMES: [&str; 2] = ["math/rand.(*runtimeSource)", "math/rand/v2.(*runtimeSource)"];
/// How the names of the packages' functions begin in the name section.
const PACKAGE_PREFIXES: [&str; 2] = ["math_rand.", "math_rand_v2."];

/// The length of a module's magic number and version, in bytes.
const HEADER_BYTES: usize = 8;
const FUNCTION_SECTION: u8 = 3;
const CODE_SECTION: u8 = 10;

const END: u8 = 0x0b;
const CALL: u8 = 0x10;
const DROP: u8 = 0x1a;
const GLOBAL_GET: u8 = 0x23;
const GLOBAL_SET: u8 = 0x24;
const I32_CONST: u8 = 0x41;
const I32_ADD: u8 = 0x6a;
/// The global with the pointer of Go's stack.
const STACK_POINTER: u8 = 0;

/// The parts of a core module that the redirection needs.
#[derive(Default)]
struct CoreModule<'a> {
    /// The id and the content of each section.
    sections: Vec<(u8, &'a [u8])>,
    /// The imported functions, which have the first indexes.
    imported_functions: Vec<wasmparser::Import<'a>>,
    /// The type of each function that the module defines.
    function_types: Vec<u32>,
    bodies: Vec<FunctionBody<'a>>,
    function_names: Vec<wasmparser::Naming<'a>>,
    is_from_go: bool,
}

/// Returns the module with redirected calls, or unchanged if it does not use Go's `math/rand`.
///
/// # Errors
///
/// Fails if the calls cannot be found.
pub(crate) fn redirect_math_rand(bytes: Vec<u8>) -> Result<Vec<u8>> {
    let contains = |name: &&str| bytes.windows(name.len()).any(|window| window == name.as_bytes());
    if !SOURCE_NAMES.iter().any(contains) {
        return Ok(bytes);
    }
    let module = CoreModule::parse(&bytes).context("it is damaged or incomplete")?;
    if !module.is_from_go {
        return Ok(bytes);
    }
    module.with_redirected_calls(&bytes[..HEADER_BYTES]).context(
        "its math/rand would give the same numbers in every call; keep the names of its functions, so that this program \
         can correct that: link it without -s, and do not run wasm-opt on it",
    )
}

impl<'a> CoreModule<'a> {
    fn parse(bytes: &'a [u8]) -> Result<Self> {
        let mut module = Self::default();
        for payload in Parser::new(0).parse_all(bytes) {
            let payload = payload?;
            if let Some((id, range)) = payload.as_section() {
                let content = bytes.get(range.start as usize..range.end as usize).context("a section is cut off")?;
                module.sections.push((id, content));
            }
            match payload {
                Payload::ImportSection(section) => {
                    module.imported_functions = section.into_imports().collect::<Result<_, _>>()?;
                    module.imported_functions.retain(|import| matches!(import.ty, TypeRef::Func(_)));
                }
                Payload::FunctionSection(section) => {
                    module.function_types = section.into_iter().collect::<Result<_, _>>()?;
                }
                Payload::CodeSectionEntry(body) => module.bodies.push(body),
                Payload::CustomSection(section) if section.name() == "go:buildid" => module.is_from_go = true,
                Payload::CustomSection(section) => {
                    let KnownCustom::Name(subsections) = section.as_known() else { continue };
                    for subsection in subsections {
                        if let Name::Function(names) = subsection? {
                            module.function_names = names.into_iter().collect::<Result<_, _>>()?;
                        }
                    }
                }
                _ => (),
            }
        }
        Ok(module)
    }

    /// The position of a function among those that the module defines.
    fn position_of(&self, index: u32) -> Result<usize> {
        let position = (index as usize).checked_sub(self.imported_functions.len());
        position.filter(|position| *position < self.bodies.len()).context("a name belongs to no function")
    }

    /// Encodes the module after its `header`. The new function comes last, so that no index changes.
    fn with_redirected_calls(&self, header: &[u8]) -> Result<Vec<u8>> {
        let runtime_rand = self.function_names.iter().find(|function| function.name == "runtime.rand");
        let runtime_rand = runtime_rand.context("no function has the name runtime.rand")?.index;
        let is_random_get = |import: &wasmparser::Import<'_>| import.module == PREVIEW_1 && import.name == "random_get";
        let random_get = self.imported_functions.iter().position(is_random_get).context("it lacks random_get")?;
        let new_function = self.imported_functions.len() + self.bodies.len();

        let mut bodies: Vec<Vec<u8>> = self.bodies.iter().map(|body| body.as_bytes().to_vec()).collect();
        let mut has_redirected = false;
        for function in &self.function_names {
            if PACKAGE_PREFIXES.iter().any(|prefix| function.name.starts_with(prefix)) {
                let position = self.position_of(function.index)?;
                let redirected = redirect_calls(&self.bodies[position], runtime_rand, new_function)?;
                has_redirected |= redirected != bodies[position];
                bodies[position] = redirected;
            }
        }
        ensure!(has_redirected, "math/rand does not call runtime.rand");
        bodies.push(drawing_body(random_get));
        let mut function_types = self.function_types.clone();
        function_types.push(function_types[self.position_of(runtime_rand)?]);

        let mut function_section = Vec::new();
        encode_varint(function_types.len() as u64, &mut function_section);
        for function_type in function_types {
            encode_varint(function_type.into(), &mut function_section);
        }
        let mut code_section = Vec::new();
        encode_varint(bodies.len() as u64, &mut code_section);
        for body in &bodies {
            append_with_length(body, &mut code_section);
        }
        let mut encoded = header.to_vec();
        for &(id, content) in &self.sections {
            encoded.push(id);
            match id {
                FUNCTION_SECTION => append_with_length(&function_section, &mut encoded),
                CODE_SECTION => append_with_length(&code_section, &mut encoded),
                _ => append_with_length(content, &mut encoded),
            }
        }
        Ok(encoded)
    }
}

fn append_with_length(content: &[u8], encoded: &mut Vec<u8>) {
    encode_varint(content.len() as u64, encoded);
    encoded.extend_from_slice(content);
}

/// The bytes of a body whose calls of `old_callee` go to `new_callee`.
fn redirect_calls(body: &FunctionBody<'_>, old_callee: u32, new_callee: usize) -> Result<Vec<u8>> {
    let original = body.as_bytes();
    let body_start = body.range().start;
    let mut operators = body.get_operators_reader()?;
    let mut redirected = original[..(operators.original_position() - body_start) as usize].to_vec();
    while !operators.eof() {
        let start = (operators.original_position() - body_start) as usize;
        let operator = operators.read()?;
        let end = (operators.original_position() - body_start) as usize;
        if matches!(operator, Operator::Call { function_index } if function_index == old_callee) {
            redirected.push(CALL);
            encode_varint(new_callee as u64, &mut redirected);
        } else {
            redirected.extend_from_slice(&original[start..end]);
        }
    }
    Ok(redirected)
}

/// The body of a `func() uint64` in Go's calling convention. The caller has pushed its return address onto Go's stack,
/// and expects the result in the 8 bytes above that. The Wasm result 0 means that the goroutine continues.
fn drawing_body(random_get: usize) -> Vec<u8> {
    let no_locals = 0;
    let pop_return_address = [GLOBAL_GET, STACK_POINTER, I32_CONST, 8, I32_ADD, GLOBAL_SET, STACK_POINTER];
    let mut body = vec![no_locals];
    body.extend(pop_return_address);
    body.extend([GLOBAL_GET, STACK_POINTER, I32_CONST, 8, CALL]);
    encode_varint(random_get as u64, &mut body);
    body.extend([DROP, I32_CONST, 0, END]);
    body
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A module as Go links it. Its `math/rand` calls `callee`, and `added` is a further function.
    fn go_module(callee: &str, added: &str) -> String {
        format!(
            r#"(module
              (import "wasi_snapshot_preview1" "random_get" (func (param i32 i32) (result i32)))
              (memory 1)
              (global (mut i32) (i32.const 0))
              (func $runtime.rand (param i32) (result i32) i32.const 0)
              (func $runtime.makemap (param i32) (result i32) i32.const 0 call 1)
              (func $math_rand_v2.runtimeSource.Uint64 (param i32) (result i32) (local i64) i32.const 0 call {callee})
              {added}
              (data (i32.const 0) "math/rand/v2.(*runtimeSource).Uint64")
              (@custom "go:buildid" "1"))"#
        )
    }

    fn redirected(text: &str) -> Result<Vec<u8>> {
        redirect_math_rand(wat::parse_str(text).unwrap())
    }

    #[test]
    fn only_math_rand_draws_from_wasi() {
        let drawing = "(func (param i32) (result i32)
            (global.set 0 (i32.add (global.get 0) (i32.const 8)))
            (drop (call 0 (global.get 0) (i32.const 8)))
            i32.const 0)";
        assert_eq!(redirected(&go_module("1", "")).unwrap(), wat::parse_str(go_module("4", drawing)).unwrap());
    }

    #[test]
    fn a_module_without_the_math_rand_of_go_stays_unchanged() {
        for (from, to) in [("math/rand/v2", "other"), ("go:buildid", "other")] {
            let text = go_module("1", "").replace(from, to);
            assert_eq!(redirected(&text).unwrap(), wat::parse_str(&text).unwrap());
        }
    }

    #[test]
    fn a_module_whose_calls_cannot_be_found_is_refused() {
        for text in [go_module("1", "").replace("$runtime.rand", ""), go_module("2", "")] {
            assert!(redirected(&text).unwrap_err().to_string().contains("link it without -s"));
        }
    }
}
