//! Estimates from a module's bytes how expensive it is to compile.
//!
//! The compiler has no limit of its own, and some of its passes take more than linear time and memory: it keeps track
//! of each value over each branch, and makes values of its own for those that blocks, branches and calls carry. A
//! module of a few kilobytes can take hours and gigabytes to compile. So modules are refused that are far more complex
//! than any program that people write, or any compiled interpreter. The bounds are constants, so every host refuses the
//! same modules: such a refusal is a result.
//!
//! These counts cover the known cases. Other cases (the types of components and the adapters between them, which only
//! Wasmtime's validator bounds, and unknown ones) end at the limits of the process that compiles
//! ([`CompilerProcess`](super::CompilerProcess)). Those limits do not replace the counts: exceeding them is not a
//! result but a failure of one host, which halts its machine at the activation.

use wasmparser::{
    FuncValidator, FuncValidatorAllocations, FunctionBody, Operator, OperatorsReader, Parser, Payload, Result,
    ValidPayload, Validator, ValidatorResources, WasmFeatures,
};

/// Maximum number of functions in all core modules together, including those that a component creates. A Python module
/// (CPython) has 13,500, a JavaScript one (SpiderMonkey) up to 20,000, a Rust module a few hundred.
const FUNCTIONS_MAX: u64 = 50_000;

/// Maximum bytes of one function's code. CPython's largest function has 427,000.
const FUNCTION_BYTES_MAX: u64 = 1 << 20;

/// Maximum depth of nested blocks, loops and ifs. CPython has up to 781.
const NESTING_MAX: u64 = 3_000;

/// Maximum of values (parameters, locals and operands) times branches in one function. SpiderMonkey has up to 532,000.
const LIVE_MAX: u64 = 4_000_000;

/// Maximum of values times branches in all functions together. SpiderMonkey has 10,500,000.
const ALL_LIVE_MAX: u64 = 25_000_000;

/// Maximum number of values that the blocks, branches and calls of one function pass. SpiderMonkey has up to 13,500.
const CARRIED_MAX: u64 = 100_000;

/// Maximum number of values that are passed in all functions together. SpiderMonkey has 710,000.
const ALL_CARRIED_MAX: u64 = 4_000_000;

/// The counts of a module.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Complexity {
    pub functions: u64,
    /// Bytes of the largest function.
    pub function_bytes: u64,
    /// The deepest nesting of blocks in any function.
    pub nesting: u64,
    /// The most values times branches in one function. The compiler tracks each value across each branch.
    pub live: u64,
    /// The most values that the blocks, branches and calls of one function pass.
    pub carried: u64,
    /// The sum of `live` over all functions.
    pub all_live: u64,
    /// The sum of `carried` over all functions.
    pub all_carried: u64,
}

/// Why a module is too complex to compile; `None` if it is not.
///
/// # Errors
///
/// If the module is invalid. Its later parts are then not counted, so it must not be compiled.
pub(crate) fn complexity_refusal(bytes: &[u8]) -> Result<Option<String>> {
    complexity(bytes).map(|complexity| complexity.exceeded_bound())
}

/// Counts until the end, or until a count exceeds its bound.
pub(crate) fn complexity(bytes: &[u8]) -> Result<Complexity> {
    let mut sum = Complexity::default();
    // With all features, the validator accepts every module that the engine accepts.
    let mut validator = Validator::new_with_features(WasmFeatures::all());
    let mut parser = Parser::new(0);
    parser.set_features(WasmFeatures::all());
    let mut allocations = FuncValidatorAllocations::default();
    for payload in parser.parse_all(bytes) {
        let payload = payload?;
        if let Payload::ComponentCanonicalSection(section) = &payload {
            sum.functions += u64::from(section.count());
        }
        if let ValidPayload::Func(function, body) = validator.payload(&payload)? {
            let mut function = function.into_validator(allocations);
            sum.add_function(&mut function, &body)?;
            allocations = function.into_allocations();
        }
        if sum.exceeded_bound().is_some() {
            break;
        }
    }
    Ok(sum)
}

impl Complexity {
    /// Describes the first count that exceeds its bound; `None` if all are within their bounds.
    fn exceeded_bound(&self) -> Option<String> {
        let bounds = [
            ("functions", self.functions, FUNCTIONS_MAX),
            ("bytes of one function", self.function_bytes, FUNCTION_BYTES_MAX),
            ("depth of nested blocks", self.nesting, NESTING_MAX),
            ("values times branches of one function", self.live, LIVE_MAX),
            ("values times branches, of all functions", self.all_live, ALL_LIVE_MAX),
            ("values that blocks, branches and calls of one function carry", self.carried, CARRIED_MAX),
            ("values that blocks, branches and calls carry, of all functions", self.all_carried, ALL_CARRIED_MAX),
        ];
        let exceeded = bounds.into_iter().find(|(_, count, max)| count > max);
        exceeded.map(|(what, count, max)| format!("{what}: {count}, maximum {max}"))
    }

    /// Validates one function and adds its counts. Stops early when a count exceeds its bound, because the module is
    /// then refused.
    fn add_function(
        &mut self,
        function: &mut FuncValidator<ValidatorResources>,
        body: &FunctionBody<'_>,
    ) -> Result<()> {
        self.functions += 1;
        self.function_bytes = self.function_bytes.max(body.as_bytes().len() as u64);
        if self.function_bytes > FUNCTION_BYTES_MAX {
            return Ok(());
        }
        let mut reader = body.get_binary_reader();
        function.read_locals(&mut reader)?;
        let locals = u64::from(function.len_locals());
        let mut live = locals;
        let mut carried = locals;
        let mut operators = OperatorsReader::new(reader);
        while !operators.eof() && live <= LIVE_MAX && carried <= CARRIED_MAX && self.nesting <= NESTING_MAX {
            let (operator, offset) = operators.read_with_offset()?;
            // A `br_table` branches once to each target and to its default. One of its operands only selects the
            // target, and is not passed on.
            let (target_count, selector_count) = match &operator {
                Operator::BrTable { targets } => (u64::from(targets.len()) + 1, 1),
                _ => (1, 0),
            };
            let (is_branch, passes_values) = match operator {
                Operator::BrTable { .. }
                | Operator::Block { .. }
                | Operator::Loop { .. }
                | Operator::If { .. }
                | Operator::TryTable { .. }
                | Operator::Else
                | Operator::Br { .. }
                | Operator::BrIf { .. }
                | Operator::BrOnNull { .. }
                | Operator::BrOnNonNull { .. } => (true, true),
                Operator::End
                | Operator::Return
                | Operator::Call { .. }
                | Operator::CallIndirect { .. }
                | Operator::CallRef { .. }
                | Operator::ReturnCall { .. }
                | Operator::ReturnCallIndirect { .. }
                | Operator::ReturnCallRef { .. } => (false, true),
                _ => (false, false),
            };
            if is_branch {
                live += target_count * (locals + u64::from(function.operand_stack_height()));
            }
            if passes_values {
                let (input_count, output_count) = operator.operator_arity(&*function).unwrap_or_default();
                carried +=
                    target_count * u64::from(input_count.saturating_add(output_count).saturating_sub(selector_count));
            }
            function.op(offset, &operator)?;
            self.nesting = self.nesting.max(u64::from(function.control_stack_height()));
        }
        self.live = self.live.max(live);
        self.carried = self.carried.max(carried);
        self.all_live = self.all_live.saturating_add(live);
        self.all_carried = self.all_carried.saturating_add(carried);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn module(functions: impl IntoIterator<Item = String>) -> Vec<u8> {
        let functions: String = functions.into_iter().collect();
        let many = "i64 ".repeat(1_000);
        let types = format!("(type $many (func (param {many}) (result {many})))");
        wat::parse_str(format!("(module {types} {functions})")).expect("a module")
    }

    fn excess(module: &[u8]) -> String {
        complexity_refusal(module).expect("a valid module").expect("it is too complex")
    }

    #[test]
    fn each_bound_holds_and_what_is_within_passes() {
        let nested = |depth: usize| format!("(func {} {})", "(block ".repeat(depth), ")".repeat(depth));
        let wide = |locals: usize, branches: usize| {
            format!("(func (local {}) {})", "i64 ".repeat(locals), "(block)".repeat(branches))
        };
        assert_eq!(complexity_refusal(&module([nested(500), wide(1_000, 1_000)])).unwrap(), None);
        assert!(excess(&module([nested(4_000)])).contains("nested blocks"));
        assert!(excess(&module([wide(5_000, 6_000)])).contains("values times branches of one function"));
        // Many functions, each within the bound.
        assert!(excess(&module((0..30).map(|_| wide(1_000, 1_000)))).contains("values times branches, of all"));
        assert!(excess(&module((0..50_001).map(|_| "(func)".to_owned()))).contains("functions: 50001"));
        let long = format!("(func {})", "(drop (i64.const -1))".repeat(400_000));
        assert!(excess(&module([long])).contains("bytes of one function"));
    }

    /// One byte can pass a thousand values by naming their type.
    #[test]
    fn values_count_wherever_they_are_carried() {
        let values = "(i64.const 1) ".repeat(1_000);
        let with = |code: &str| format!("(func {values} {code} {})", "drop ".repeat(1_000));
        let itself =
            format!("(func $f (type $many) {})", (0..1_000).map(|i| format!("(local.get {i}) ")).collect::<String>());
        assert_eq!(
            complexity_refusal(&module([itself.clone(), with(&"(block (type $many)) ".repeat(10))])).unwrap(),
            None
        );
        for code in ["(block (type $many)) ", "(loop (type $many)) ", "(call $f) "] {
            let module = module([itself.clone(), with(&code.repeat(500))]);
            assert!(excess(&module).contains("calls of one function carry"), "{code}");
        }
        let table = format!("(block (type $many) (br_table {} (i32.const 0)))", "0 ".repeat(1_000));
        assert!(excess(&module([with(&table)])).contains("calls of one function carry"));
        // Waiting operands are as expensive as locals.
        let waiting =
            format!("(func {} {} {})", "(i64.const 1) ".repeat(5_000), "(block) ".repeat(3_000), "drop ".repeat(5_000));
        assert!(excess(&module([waiting])).contains("values times branches of one function"));
        let parameters = (0..30_000).map(|_| "(func (type $many) unreachable)".to_owned());
        assert!(excess(&module(parameters)).contains("of all functions"));
    }

    /// An invalid function would hide later ones, which the compiler would already be compiling.
    #[test]
    fn nothing_is_judged_behind_what_is_not_valid() {
        assert!(complexity_refusal(b"no Wasm").is_err());
        assert!(complexity_refusal(&module(["(func i64.add)".to_owned(), "(func)".to_owned()])).is_err());
    }

    #[test]
    fn modules_of_this_repository_are_far_from_the_bounds() {
        for (name, bytes) in telegraft_modules::ALL {
            let c = complexity(bytes).unwrap();
            assert!(c.functions > 10 && c.functions < FUNCTIONS_MAX / 50, "{name}: {c:?}");
            assert!(c.live < LIVE_MAX / 50 && c.all_live < ALL_LIVE_MAX / 50, "{name}: {c:?}");
            assert!(c.carried < CARRIED_MAX / 50 && c.all_carried < ALL_CARRIED_MAX / 50, "{name}: {c:?}");
        }
    }
}
