//! The process that compiles one module for a host, and then ends. It has limits of its own, so a module that exhausts
//! the compiler ends only this process, not the host.
//!
//! Standard input has the task: six numbers of 8 bytes, little-endian (see [`CompileTask`]), then the module. The
//! variable [`FUNCTIONS_VARIABLE`] may name the folder of compiled functions. The exit code is the result. With code 0,
//! standard output has a file for the cache; with the code of an [`CompileFailure`], its text.

use std::{
    io::{self, Read, Write},
    num::NonZero,
    process::ExitCode,
    sync::Arc,
    thread,
};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use telegraft_ports::chain;
use wasmtime::OutOfMemory;

use super::{cache, compile::compile, functions::FunctionCache, shared};
use crate::{engine, inspect::BadModule};

/// Maximum number of threads that compile. Each compiles another function, so more threads need more memory.
const THREADS_MAX: usize = 8;

/// Maximum size of a compiled module: bytes for each byte of the module, and a minimum. No real program comes near it,
/// and a host can read this much into its memory.
const ARTIFACT_BYTES_PER_BYTE: u64 = 16;
const ARTIFACT_BYTES_MIN: u64 = 64 << 20;

/// The variable with the folder of [`FunctionCache`].
pub(super) const FUNCTIONS_VARIABLE: &str = "COMPILED_FUNCTIONS";

/// The task of the process, with its limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CompileTask {
    /// Process id of the parent. This process ends with it.
    pub parent_pid: u64,
    /// The [`cache::fingerprint`] of the engine that will run the module.
    pub engine_fingerprint: u64,
    pub memory_bytes: u64,
    /// Maximum CPU time of all threads together, in seconds.
    pub cpu_seconds: u64,
    /// Whether to compile at idle priority.
    pub idle: bool,
    /// Whether to make the module restorable, if it can be.
    pub restorable: bool,
}

impl CompileTask {
    /// Writes the task as the six numbers with which the child's standard input begins.
    pub(super) fn write(&self, to: &mut impl Write) -> io::Result<()> {
        let numbers = [
            self.parent_pid,
            self.engine_fingerprint,
            self.memory_bytes,
            self.cpu_seconds,
            u64::from(self.idle),
            u64::from(self.restorable),
        ];
        to.write_all(&numbers.map(u64::to_le_bytes).concat())
    }

    /// Reads, in the child, what [`CompileTask::write`] wrote. The module's bytes remain in `from`.
    fn read(from: &mut impl Read) -> io::Result<CompileTask> {
        let mut number = || {
            let mut bytes = [0; 8];
            from.read_exact(&mut bytes).map(|()| u64::from_le_bytes(bytes))
        };
        Ok(CompileTask {
            parent_pid: number()?,
            engine_fingerprint: number()?,
            memory_bytes: number()?,
            cpu_seconds: number()?,
            idle: number()? != 0,
            restorable: number()? != 0,
        })
    }
}

/// Why there is no compiled module, as the exit code. The command line's other exit codes are smaller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CompileFailure {
    /// The module is refused as [`BadModule::TooComplex`], with this text.
    TooComplex = 64,
    /// The module is refused as [`BadModule::Invalid`], with this text.
    Invalid,
    /// The module is refused as [`BadModule::ForeignImport`], with this name.
    ForeignImport,
    /// The memory limit was reached. In most cases Rust ends the process with SIGABRT instead.
    OutOfMemory,
    /// The compiled module has too many bytes.
    TooLarge,
    /// This program has another engine than the parent.
    OtherEngine,
    /// Standard output could not be written.
    NotWritten,
    /// Another failure, which the text describes.
    Failed,
}

impl CompileFailure {
    const ALL: [CompileFailure; 8] = [
        CompileFailure::TooComplex,
        CompileFailure::Invalid,
        CompileFailure::ForeignImport,
        CompileFailure::OutOfMemory,
        CompileFailure::TooLarge,
        CompileFailure::OtherEngine,
        CompileFailure::NotWritten,
        CompileFailure::Failed,
    ];

    /// The variant with this exit code; `None` if it is not the code of an `CompileFailure`.
    pub(super) fn from_exit_code(code: i32) -> Option<CompileFailure> {
        CompileFailure::ALL.into_iter().find(|end| *end as i32 == code)
    }

    fn exit_code(self) -> ExitCode {
        ExitCode::from(self as u8)
    }
}

/// Compiles the module on standard input for the parent process, a [`CompilerProcess`](super::CompilerProcess), within
/// the limits given there. Must be called before the process has a second thread.
pub fn compile_for_parent() -> ExitCode {
    let answer = compile_task(&mut io::stdin().lock());
    write_answer(answer, io::stdout().lock()).map_or_else(CompileFailure::exit_code, |()| ExitCode::SUCCESS)
}

/// Writes the compiled module to `output`, or else the text of the failure. Returns the failure that the exit code must
/// report.
///
/// Incomplete output is a failure of this host, whatever the answer was: a truncated text must not count as a refusal
/// that all hosts share.
fn write_answer(
    answer: Result<Vec<u8>, (CompileFailure, String)>,
    mut output: impl Write,
) -> Result<(), CompileFailure> {
    let (written, end) = match answer {
        Ok(artifact) => (cache::write(&mut output, &artifact), Ok(())),
        Err((end, text)) => (output.write_all(text.as_bytes()), Err(end)),
    };
    written.and_then(|()| output.flush()).map_err(|_| CompileFailure::NotWritten)?;
    end
}

/// Reads the task and the module from `input`, and compiles the module. Returns the artifact, or a failure with its
/// text.
fn compile_task(input: &mut impl Read) -> Result<Vec<u8>, (CompileFailure, String)> {
    let task = CompileTask::read(input).map_err(io_failure)?;
    apply_limits(&task).map_err(io_failure)?;
    let functions = std::env::var_os(FUNCTIONS_VARIABLE).map(|folder| Arc::new(FunctionCache(folder.into())));
    let engine = engine::compiling_engine(functions.clone().map(|functions| functions as _)).map_err(|error| {
        let end = if error.is::<OutOfMemory>() { CompileFailure::OutOfMemory } else { CompileFailure::Failed };
        (end, format!("the engine does not start: {error:#}"))
    })?;
    if cache::fingerprint(&engine) != task.engine_fingerprint {
        return Err((CompileFailure::OtherEngine, String::new()));
    }
    let mut module = Vec::new();
    input.read_to_end(&mut module).map_err(io_failure)?;
    let mut is_out_of_memory = false;
    // Processes may share a result only if everything that can change it is equal.
    let conditions =
        format!("{:x}-{}-{}-{}", task.engine_fingerprint, task.memory_bytes, task.cpu_seconds, task.restorable);
    let compiled = shared::compile_once(shared::shared_modules_folder().as_deref(), &module, &conditions, || {
        compile(&module, task.restorable, |bytes| {
            let compiled =
                engine.precompile_component(bytes).inspect_err(|error| is_out_of_memory = error.is::<OutOfMemory>());
            functions.iter().for_each(|functions| functions.trim());
            compiled
        })
    });
    let artifact = compiled.map_err(|bad| match bad {
        _ if is_out_of_memory => (CompileFailure::OutOfMemory, String::new()),
        BadModule::TooComplex(why) => (CompileFailure::TooComplex, why),
        BadModule::Invalid(why) => (CompileFailure::Invalid, chain(&why)),
        BadModule::ForeignImport { name, .. } => (CompileFailure::ForeignImport, name),
        BadModule::NotChecked(what, Some(why)) => (CompileFailure::Failed, format!("{what}: {}", chain(&why))),
        other => (CompileFailure::Failed, chain(&other)),
    })?;
    if artifact.len() as u64 > artifact_bytes_max(module.len()) {
        return Err((CompileFailure::TooLarge, String::new()));
    }
    Ok(artifact)
}

/// Maximum size of the compiled form of a module with this size, in bytes.
pub(super) fn artifact_bytes_max(module_bytes: usize) -> u64 {
    (module_bytes as u64).saturating_mul(ARTIFACT_BYTES_PER_BYTE).max(ARTIFACT_BYTES_MIN)
}

fn io_failure(error: io::Error) -> (CompileFailure, String) {
    let end =
        if error.kind() == io::ErrorKind::OutOfMemory { CompileFailure::OutOfMemory } else { CompileFailure::Failed };
    (end, error.to_string())
}

/// Applies the task's limits to this process.
fn apply_limits(task: &CompileTask) -> io::Result<()> {
    telegraft_ports::parent::exit_with_parent(task.parent_pid.try_into().map_err(io::Error::other)?)?;
    if task.idle {
        become_idle();
    }
    // Start the threads after the scheduling policy is set, which they inherit, and before the memory limit applies.
    let threads = thread::available_parallelism().map_or(1, NonZero::get).min(THREADS_MAX);
    rayon::ThreadPoolBuilder::new().num_threads(threads).build_global().map_err(io::Error::other)?;
    limit_memory(task.memory_bytes)?;
    set_soft_limit(Resource::RLIMIT_CPU, task.cpu_seconds)
}

/// Writes a line to standard error, which goes to the host's log. Ignores errors, where `eprintln!` would panic.
#[cfg(target_os = "linux")]
fn warn(text: std::fmt::Arguments<'_>) {
    let _ = writeln!(io::stderr(), "warning: {text}");
}

/// Lowers a resource's soft limit to `most`, or to the hard limit if that is lower.
fn set_soft_limit(resource: Resource, most: u64) -> io::Result<()> {
    let (_, hard) = getrlimit(resource)?;
    Ok(setrlimit(resource, most.min(hard), hard)?)
}

/// Limits writable private memory, and makes the kernel kill this process before any other when memory runs out. A
/// limit of address space is not useful: the allocator reserves much more of it than it uses. Also disables core dumps,
/// which could fill the disk.
#[cfg(target_os = "linux")]
fn limit_memory(bytes: u64) -> io::Result<()> {
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", "1000") {
        warn(format_args!("cannot set oom_score_adj of the compiler process: {error}"));
    }
    nix::sys::prctl::set_dumpable(false)?;
    set_soft_limit(Resource::RLIMIT_DATA, bytes)
}

/// macOS refuses a limit below the address space that a process already has, which is huge there.
#[cfg(not(target_os = "linux"))]
fn limit_memory(_bytes: u64) -> io::Result<()> {
    set_soft_limit(Resource::RLIMIT_CORE, 0)
}

/// Sets the idle scheduling policy for the calling thread and the threads that it starts. They run only while no other
/// thread needs the core, and are preempted at once. (A low priority is not enough: a thread that wakes up would still
/// wait for the end of the running thread's time slice.)
#[cfg(target_os = "linux")]
fn become_idle() {
    let parameters = libc::sched_param { sched_priority: 0 };
    // SAFETY: the call reads one structure, which is complete and lives on this stack; 0 is the
    // calling thread. It needs no privilege.
    #[allow(unsafe_code, reason = "the libraries in use have no safe form of the scheduler's interface")]
    let failed = unsafe { libc::sched_setscheduler(0, libc::SCHED_IDLE, &raw const parameters) } != 0;
    if failed {
        warn(format_args!("a module is compiled at normal priority: {}", io::Error::last_os_error()));
    }
}

#[cfg(not(target_os = "linux"))]
fn become_idle() {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_is_read_as_it_was_written() {
        let task = CompileTask {
            parent_pid: 1,
            engine_fingerprint: u64::MAX,
            memory_bytes: 3,
            cpu_seconds: 4,
            idle: true,
            restorable: false,
        };
        let mut bytes = Vec::new();
        task.write(&mut bytes).unwrap();
        let mut input = &*bytes;
        assert_eq!(CompileTask::read(&mut input).unwrap(), task);
        assert!(input.is_empty(), "the module follows");
        assert!(CompileTask::read(&mut &bytes[1..]).is_err());
    }

    #[test]
    fn each_end_has_an_exit_code_of_its_own() {
        for end in CompileFailure::ALL {
            assert_eq!(CompileFailure::from_exit_code(end as i32), Some(end));
        }
        // These are success, the command line's own exit codes, and that of a panic.
        assert!([0, 1, 2, 3, 101].into_iter().all(|code| CompileFailure::from_exit_code(code).is_none()));
    }

    #[test]
    fn an_answer_that_cannot_be_written_whole_is_this_host_s_failure() {
        let refused = || Err((CompileFailure::TooComplex, "why".to_owned()));
        let mut output = Vec::new();
        assert_eq!(write_answer(refused(), &mut output), Err(CompileFailure::TooComplex));
        assert_eq!(output, b"why");
        let mut full = [0_u8; 2];
        assert_eq!(write_answer(refused(), &mut full[..]), Err(CompileFailure::NotWritten));
        assert_eq!(write_answer(Ok(vec![0; 9]), &mut full[..]), Err(CompileFailure::NotWritten));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn an_idle_thread_s_threads_are_idle_too() {
        // The calling thread's scheduling policy: field 41 of its stat file (proc(5)).
        fn policy() -> String {
            let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
            stat.rsplit(')').next().unwrap().split_whitespace().nth(38).unwrap().to_owned()
        }
        let idle = libc::SCHED_IDLE.to_string();
        let inherited = thread::spawn(|| {
            become_idle();
            thread::spawn(policy).join().unwrap()
        });
        assert_eq!(inherited.join().unwrap(), idle);
        assert_ne!(policy(), idle, "the caller keeps its policy");
    }
}
