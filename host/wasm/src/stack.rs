//! Turns the Wasm stack of a failed call into text, by the names of the module's functions. Nothing here affects a
//! result.
//!
//! `telegraft module build` appends a line table to the name of each function that has code of the author. There it
//! needs no place of its own in a compiled module, and it stays right whatever a host adds to the module. Such a name
//! has these lines:
//!
//! | line | content |
//! |---|---|
//! | 0 | the function, for an instruction that is not in the table; may be empty |
//! | 1 | `OFFSET:LINE`, separated by blanks. The instruction at this offset in the function's body has its frame in this line |
//! | 2 and later | `LINE FRAME`: a frame, such as `vote (src/lib.rs:42)`, after the earlier line with the frame into which it was inlined, or 0 |
//!
//! Numbers are decimal. Names come from the module, so any part of them may be wrong.

use std::io;

use telegraft_ports::truncate_text;
use wasmtime::WasmBacktrace;

/// Maximum number of frames that are shown, and of Wasm frames that are looked at.
pub(crate) const FRAMES_MAX: usize = 64;

/// Maximum bytes of a function's name. Wasmtime copies it for each frame, so a module with a longer one is compiled
/// without names.
pub(crate) const NAME_BYTES_MAX: usize = 128 << 10;

/// Maximum bytes of a frame's text.
const FRAME_BYTES_MAX: usize = 256;

/// The stack of a call.
pub(crate) struct Stack {
    /// A line for each frame, the innermost first.
    pub text: String,
    /// Whether a function has a line table.
    pub has_sources: bool,
}

impl Stack {
    /// The frames that have names; `None` if there are none.
    pub(crate) fn from_backtrace(backtrace: &WasmBacktrace) -> Option<Stack> {
        Self::from_functions(
            backtrace.frames().iter().filter_map(|frame| Some((frame.func_name()?, frame.func_offset()))),
        )
    }

    /// Builds the text of a stack from each function's name and the offset of its instruction, if that is known. Equal
    /// frames in a row share one line, and only the first [`FRAMES_MAX`] lines are kept. Returns `None` if no frame has
    /// a name.
    fn from_functions<'a>(functions: impl Iterator<Item = (&'a str, Option<usize>)>) -> Option<Stack> {
        let mut frames = Vec::new();
        let mut has_sources = false;
        for (name, offset) in functions {
            has_sources |= name.contains('\n');
            let in_table = offset.and_then(|offset| frames_in_line_table(name, offset));
            frames.extend(in_table.unwrap_or_else(|| name.lines().take(1).collect()));
        }
        frames.retain(|frame| !frame.is_empty());
        let line = |same: &[&str]| {
            let frame = truncate_text(same.first().copied().unwrap_or_default(), FRAME_BYTES_MAX);
            if same.len() > 1 { format!("    at {frame}, {} times", same.len()) } else { format!("    at {frame}") }
        };
        let lines: Vec<String> = frames.chunk_by(|a, b| a == b).take(FRAMES_MAX).map(line).collect();
        (!lines.is_empty()).then(|| Stack { text: lines.join("\n"), has_sources })
    }
}

/// Removes the Wasm stack from an error of the engine, so that the error can be reported as a fault of the host. The
/// engine prints the module's function names unchanged, and they may be megabytes long and contain control characters.
/// An `io::Error` keeps its type, because that type tells the host that the fault is not a defect.
pub(crate) fn without_stack(error: wasmtime::Error) -> wasmtime::Error {
    if !error.is::<WasmBacktrace>() {
        return error;
    }
    match error.downcast::<io::Error>() {
        Ok(of_system) => of_system.into(),
        Err(error) => wasmtime::Error::msg(error.root_cause().to_string()),
    }
}

/// The frames of an instruction, the innermost first; `None` if the table in `name` does not have them.
fn frames_in_line_table(name: &str, offset: usize) -> Option<Vec<&str>> {
    let lines = name.lines().collect::<Vec<_>>();
    let key = format!("{offset}:");
    let mut number: usize = lines.get(1)?.split(' ').find_map(|entry| entry.strip_prefix(&key))?.parse().ok()?;
    let mut frames = Vec::new();
    while number >= 2 && frames.len() < FRAMES_MAX {
        let (outer, frame) = lines.get(number)?.split_once(' ')?;
        frames.push(frame);
        // An outer frame must be in an earlier line, so that a wrong table cannot make a cycle.
        number = outer.parse().ok().filter(|outer| *outer < number)?;
    }
    Some(frames)
}

#[cfg(test)]
mod tests {
    use wasmtime::{Engine, Func, Instance, Module, Store};

    use super::*;

    fn text(functions: &[(&str, usize)]) -> Option<String> {
        Stack::from_functions(functions.iter().map(|(name, offset)| (*name, Some(*offset)))).map(|stack| stack.text)
    }

    #[test]
    fn inlined_functions_have_frames_and_a_recursion_has_one() {
        let name = "a (x.rs:1)\n15:2 5:3\n0 a (x.rs:2)\n2 b (y.rs:7)";
        let expected = "    at plain\n    at b (y.rs:7)\n    at a (x.rs:2), 3 times\n    at a (x.rs:1)";
        assert_eq!(text(&[("plain", 5), (name, 5), (name, 15), (name, 15), (name, 6)]).unwrap(), expected);
        assert_eq!(text(&[("\n5:2\n0 a", 6)]), None);
    }

    #[test]
    fn an_error_for_a_fault_has_its_cause_and_no_names_of_the_module() {
        let bytes =
            wat::parse_str(r#"(module (import "" "" (func $host)) (func $forged (call $host)) (start $forged))"#);
        let mut store = Store::new(&Engine::default(), ());
        let module = Module::new(store.engine(), bytes.unwrap()).unwrap();
        for is_of_system in [false, true] {
            let host = Func::wrap(&mut store, move || -> wasmtime::Result<()> {
                Err(if is_of_system { io::Error::other("why").into() } else { wasmtime::Error::msg("why") })
            });
            let error = Instance::new(&mut store, &module, &[host.into()]).unwrap_err();
            assert!(format!("{error:#}").contains("forged"), "{error:#}");
            let error = without_stack(error);
            assert_eq!((&*format!("{error:#}"), error.is::<io::Error>()), ("why", is_of_system));
        }
    }

    #[test]
    fn a_wrong_table_leaves_the_name() {
        for table in ["5:2\n2 itself", "5:2\n3 a\n2 b", "5:9", "5:x", "5:2\nframe", "5:99999999999999999999999", ""] {
            assert_eq!(text(&[(&format!("f\n{table}"), 5)]).unwrap(), "    at f");
        }
    }
}
