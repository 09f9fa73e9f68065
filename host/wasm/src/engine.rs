//! The configuration of Wasmtime. These settings make a guest compute the same on every replica; each has a comment
//! with its reason. Nothing else in this crate configures Wasmtime.
//!
//! Some results also depend on versions: fuel and stack depth on the version of Wasmtime, stack depth also on the
//! instructions that modules are compiled to, and results of SQL on SQLite's version. So the machine gives the engine a
//! name that includes all of these ([`WASMTIME`], [`PROCESSOR`] and [`SETTINGS`] are this crate's part), and an
//! activation records that name: a host whose engine has another name does not guess, its machine is halted.

use std::{num::NonZero, sync::Arc};

use telegraft_ports::{ErrorWithAdvice, limits::MEMORY_BYTES_MAX};
use wasmtime::{
    CacheStore, Config, Enabled, Engine, InstanceAllocationStrategy, Module, OptLevel, PoolingAllocationConfig,
    Strategy, WasmFeatures,
};

use crate::stack::FRAMES_MAX;

/// The versions that have been judged to compute the same results, the oldest first. Each row has those of Wasmtime,
/// `cranelift-codegen`, `regalloc2` and `wasmparser`: Cargo updates the last three on their own, and they decide stack
/// frames and which modules are valid. A test requires that the last row is that of Cargo.lock.
///
/// Add a row only for a patch whose diff touches no code generation, fuel or validation. For any other update, replace
/// all rows, which renames the engine. If Wasmtime's own version stays, raise [`SETTINGS`] for that.
const VERSIONS_WITH_SAME_RESULTS: &[[&str; 4]] = &[["52.0.1", "0.139.1", "0.15.4", "0.264.0"]];

/// The first version of Wasmtime that computes the results of this one. A part of the engine's name.
pub const WASMTIME: &str = VERSIONS_WITH_SAME_RESULTS[0][0];

/// The processor that modules are compiled for, even if this host's processor has more instructions. A part of the
/// engine's name. The size of a function's stack frame depends on the instructions that it is compiled to, and with it
/// the depth at which a recursion ends: if Wasmtime chose them by the processor that it finds, a call could succeed on
/// one host and trap on another. This level has the instructions for fast rounding of floats and fast SIMD (SSE4.1,
/// SSSE3), and processors without them are rare; the next one (AVX2) would exclude more, for a gain in SIMD code only.
#[cfg(target_arch = "x86_64")]
pub const PROCESSOR: &str = "x86-64-v2";

/// The processor that modules are compiled for, even if this host's processor has more instructions: the oldest of its
/// architecture. A part of the engine's name.
#[cfg(not(target_arch = "x86_64"))]
pub const PROCESSOR: &str = std::env::consts::ARCH;

/// Version of this crate's results. Raised with every change that could change a result; a part of the engine's name.
pub const SETTINGS: u32 = 5;

/// The Wasm proposals that modules may use, for the engine and the validator. All others are off, also those that a
/// later Wasmtime turns on by default. A proposal that a release has allowed must stay, because stored modules may use
/// it. If a new one has state, `compiler::extend` must know it.
///
/// Of `GC`, modules get only subtypes of functions: `GC_TYPES` is off, and Wasmtime is built without a collector, which
/// exceptions need too. Threads race, async component functions interleave in an order that the host chooses, and the
/// growth of a 64-bit memory is bounded by address space, which differs between hosts.
pub const PROPOSALS: WasmFeatures = WasmFeatures::FLOATS
    .union(WasmFeatures::MUTABLE_GLOBAL)
    .union(WasmFeatures::SATURATING_FLOAT_TO_INT)
    .union(WasmFeatures::SIGN_EXTENSION)
    .union(WasmFeatures::MULTI_VALUE)
    .union(WasmFeatures::BULK_MEMORY)
    .union(WasmFeatures::REFERENCE_TYPES)
    .union(WasmFeatures::SIMD)
    .union(WasmFeatures::RELAXED_SIMD)
    .union(WasmFeatures::TAIL_CALL)
    .union(WasmFeatures::EXTENDED_CONST)
    .union(WasmFeatures::MULTI_MEMORY)
    .union(WasmFeatures::FUNCTION_REFERENCES)
    .union(WasmFeatures::GC)
    .union(WasmFeatures::COMPONENT_MODEL);

/// Maximum number of guest instances in one engine at a time. Reads take at most [`QUERY_INSTANCES_MAX`] of them, at
/// most [`KEPT_INSTANCES_MAX`] are kept for reuse, and at most [`SPARE_INSTANCES_MAX`] wait, so that applying entries
/// and inspecting uploads always find one.
pub(crate) const INSTANCES_MAX: u32 = 192;

/// Maximum number of restored instances that wait for a call.
pub(crate) const SPARE_INSTANCES_MAX: u32 = 64;

/// Maximum number of guest instances that machines keep for reuse, for entries or for reads. Further machines get fresh
/// ones.
pub(crate) const KEPT_INSTANCES_MAX: u32 = 64;

/// Maximum number of reads that run in one engine at a time, each in one instance.
pub(crate) const QUERY_INSTANCES_MAX: u32 = 40;

/// Maximum number of core instances in one component. Modules in Rust have 3, in TypeScript 8, and in Python 38, most
/// of them CPython's libraries.
const CORE_INSTANCES_PER_COMPONENT_MAX: u32 = 64;

/// Maximum number of linear memories in one component.
const MEMORIES_PER_COMPONENT_MAX: u32 = 2;

/// Maximum number of tables in one component.
const TABLES_PER_COMPONENT_MAX: u32 = 4;

/// Maximum number of elements in one table.
pub(crate) const TABLE_ELEMENTS_MAX: usize = 65_536;

/// Size of a guest's stack, in bytes. It is fixed, because with a larger stack on one host a recursion would succeed on
/// that host only. An optimized Wasmtime counts it from the very frame that calls the guest, so it is equal in all
/// builds, which `make optimized-check` verifies. See also [`crate::allocator`].
///
/// A stored module must recurse as deep as it did on its first engine, which had half of this. Each Wasmtime may compile
/// a function to a larger frame: that of QuickJS's interpreter has grown by a sixth.
const WASM_STACK_BYTES: usize = 1 << 20;

/// Fuel for instantiation (start functions, initialization). The amount used differs between platforms, so a guest's
/// own limit is set only afterwards, and this bound is so far above what an inspected module needs that it never
/// decides a result.
pub(crate) const INSTANTIATION_FUEL: u64 = 10_000_000_000;

/// Maximum fuel for the instantiation of an inspected module. It is far below [`INSTANTIATION_FUEL`], so that a module
/// that passes inspection on one host cannot fail on another.
pub(crate) const INSPECTION_FUEL: u64 = 1_000_000_000;

/// Why the compiler could not be created.
#[derive(Debug, thiserror::Error)]
pub enum CompilerError {
    /// The engine does not start, usually because address space or memory is limited too tightly
    /// (`ulimit -v`).
    #[error("the Wasm engine does not start")]
    Engine(#[source] ErrorWithAdvice),
    /// This host's processor lacks instructions that modules are compiled to.
    #[error("this host cannot run compiled modules")]
    Processor(#[source] ErrorWithAdvice),
    /// The cache folder cannot be used.
    #[error("the cache folder {0} cannot be used")]
    Cache(String, #[source] ErrorWithAdvice),
}

impl CompilerError {
    /// The error for an engine that does not start.
    pub(crate) fn engine(error: wasmtime::Error) -> Self {
        Self::Engine(ErrorWithAdvice::new(error, "Check that address space is not limited (ulimit -v)"))
    }

    /// The engine does not load what it compiles.
    fn processor(error: wasmtime::Error) -> Self {
        let advice = format!(
            "On every host they are compiled for the processor {PROCESSOR}, so that all compute the same. Use a processor that \
             has its instructions; in a virtual machine, choose a processor model that has them, such as the host's own"
        );
        Self::Processor(ErrorWithAdvice::new(error, advice))
    }
}

/// Creates the engine that runs modules.
pub(crate) fn engine() -> Result<Engine, CompilerError> {
    let mut config = config().map_err(CompilerError::engine)?;
    config.allocation_strategy(InstanceAllocationStrategy::Pooling(pool()));
    start(&config)
}

/// Creates an engine that only compiles, for [`engine`] in another process. It reserves no memory for instances.
pub(crate) fn compiling_engine(functions: Option<Arc<dyn CacheStore>>) -> wasmtime::Result<Engine> {
    let mut config = config()?;
    if let Some(functions) = functions {
        config.enable_incremental_compilation(functions)?;
    }
    Engine::new(&config)
}

/// Creates an engine that can run the code that it compiles.
fn start(config: &Config) -> Result<Engine, CompilerError> {
    let engine = Engine::new(config).map_err(CompilerError::engine)?;
    // Wasmtime checks the processor when it loads the first code, so load an empty module.
    Module::new(&engine, b"\0asm\x01\0\0\0").map_err(CompilerError::processor)?;
    Ok(engine)
}

/// The settings that decide the compiled code.
fn config() -> wasmtime::Result<Config> {
    let mut config = Config::new();
    // All hosts use the same compiler, whose instrumentation counts the fuel.
    config.strategy(Strategy::Cranelift);
    // With a named target, Wasmtime adds no instructions that it finds on this host's processor.
    config.target(&target_lexicon::HOST.to_string())?;
    #[cfg(target_arch = "x86_64")]
    // SAFETY: a wrong flag could give code that this host cannot run. This one only names
    // instructions, and Wasmtime refuses to load code for instructions that the processor lacks.
    #[allow(unsafe_code, reason = "Wasmtime has no safe form of it")]
    unsafe {
        config.cranelift_flag_enable(PROCESSOR);
    }
    config.cranelift_opt_level(OptLevel::Speed);
    // Only fuel may end a guest's computation, because it counts instructions, not time. An instruction such as
    // `memory.fill` is charged by its bytes after it has run, so a call exceeds its fuel by at most one of these.
    config.consume_fuel(true);
    // Epochs are wall-clock time; they must not decide a result.
    config.epoch_interruption(false);
    // The payload bits of a NaN differ between processors. This setting makes every NaN canonical.
    config.cranelift_nan_canonicalization(true);
    // Relaxed SIMD may differ between processors unless it is restricted to one defined result.
    config.relaxed_simd_deterministic(true);
    config.wasm_features(WasmFeatures::all(), false).wasm_features(PROPOSALS, true);
    config.shared_memory(false);
    // Async component functions interleave in an order that the host chooses.
    config.concurrency_support(false);
    config.max_wasm_stack(WASM_STACK_BYTES);
    // Only for the log: the stack of a failed call, and the instruction of each frame. Neither changes the compiled
    // code.
    config.wasm_backtrace_max_frames(NonZero::new(FRAMES_MAX));
    config.generate_address_map(true);
    config.parallel_compilation(true);
    Ok(config)
}

/// The pool of instances. It changes only speed, not results: its slots are reused with their pages, so that a fresh
/// instance for an entry takes tens of microseconds.
fn pool() -> PoolingAllocationConfig {
    let mut pool = PoolingAllocationConfig::new();
    pool.total_component_instances(INSTANCES_MAX);
    pool.total_core_instances(INSTANCES_MAX * CORE_INSTANCES_PER_COMPONENT_MAX);
    pool.total_memories(INSTANCES_MAX * MEMORIES_PER_COMPONENT_MAX);
    pool.total_tables(INSTANCES_MAX * TABLES_PER_COMPONENT_MAX);
    pool.max_core_instances_per_component(CORE_INSTANCES_PER_COMPONENT_MAX);
    pool.max_memories_per_component(MEMORIES_PER_COMPONENT_MAX);
    pool.max_tables_per_component(TABLES_PER_COMPONENT_MAX);
    pool.max_memories_per_module(MEMORIES_PER_COMPONENT_MAX);
    pool.max_tables_per_module(TABLES_PER_COMPONENT_MAX);
    pool.table_elements(TABLE_ELEMENTS_MAX);
    pool.max_memory_size(usize::try_from(MEMORY_BYTES_MAX).unwrap_or(usize::MAX));
    pool.linear_memory_keep_resident(256 << 10);
    pool.table_keep_resident(4 << 10);
    // Asking the kernel which pages were written takes longer than resetting all pages of a small memory.
    pool.pagemap_scan(Enabled::No);
    pool.max_unused_warm_slots(INSTANCES_MAX);
    pool
}

#[cfg(test)]
mod tests {
    use telegraft_ports::chain;

    use super::*;

    #[test]
    fn the_compiled_versions_have_been_judged() {
        let lock = include_str!("../../../Cargo.lock");
        let versions_of = |name| {
            let head = format!("\nname = \"{name}\"\nversion = \"");
            lock.split(&head).skip(1).filter_map(|rest| rest.split('"').next()).collect::<Vec<_>>().join(" and ")
        };
        let compiled = ["wasmtime", "cranelift-codegen", "regalloc2", "wasmparser"].map(versions_of);
        let judged = VERSIONS_WITH_SAME_RESULTS.last().unwrap();
        assert_eq!(compiled, *judged, "follow \"Update Wasmtime or SQLite\" in docs/internals/hacking.md");
    }

    /// The engine's name would hide a new major version, whose code and fuel always differ.
    #[test]
    fn only_patches_keep_the_engine_s_name() {
        let without_patch = |version: &'static str| version.rsplit_once('.').map(|(head, _)| head);
        for versions in VERSIONS_WITH_SAME_RESULTS {
            assert_eq!(versions.map(without_patch), VERSIONS_WITH_SAME_RESULTS[0].map(without_patch));
        }
    }

    #[cfg(target_arch = "x86_64")]
    #[test]
    fn a_processor_without_the_instructions_is_refused() {
        let mut config = config().unwrap();
        // SAFETY: no compiled code is run here, so what the processor can do does not matter.
        #[allow(unsafe_code, reason = "Wasmtime has no safe form of it")]
        unsafe {
            config.detect_host_feature(|feature| Some(feature != "sse4.1"));
        }
        let Err(error @ CompilerError::Processor(_)) = start(&config).map(drop) else {
            panic!("it was accepted");
        };
        let why = chain(&error);
        assert!(why.contains("sse41") && why.ends_with("the host's own"), "{why}");
    }
    /// With more instructions than those of the named processor, functions would have other stack frames.
    #[cfg(target_arch = "x86_64")]
    #[test]
    fn code_is_the_same_whatever_more_this_host_s_processor_can_do() {
        let text = "(module (func (param f64 i64 i64) (result f64 i64)
            (f64.floor (f64.mul (local.get 0) (f64.ceil (local.get 0))))
            (i64.shl (i64.clz (local.get 1)) (i64.ctz (local.get 2)))))";
        let code = |config: &Config| start(config).unwrap().precompile_module(&wat::parse_str(text).unwrap()).unwrap();
        let mut without = config().unwrap();
        for flag in ["has_avx", "has_avx2", "has_fma", "has_bmi1", "has_bmi2", "has_lzcnt"] {
            // SAFETY: fewer instructions are used.
            #[allow(unsafe_code, reason = "Wasmtime has no safe form of it")]
            unsafe {
                without.cranelift_flag_set(flag, "false");
            }
        }
        assert!(code(&config().unwrap()) == code(&without));
    }
}
