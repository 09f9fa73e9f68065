//! Runs the compiler in a process of its own ([`child`](super::child)): starts the process, waits for it, kills it if
//! it does not end, and explains its end.

use std::{
    ffi::OsString,
    io::{self, Seek, Write},
    os::unix::{
        fs::MetadataExt as _,
        process::{CommandExt, ExitStatusExt},
    },
    path::PathBuf,
    process::{Child, Command, ExitStatus},
    thread,
    time::{Duration, Instant},
};

use nix::sys::signal::Signal;
use telegraft_ports::anchor;
use tempfile::NamedTempFile;

use super::{
    cache::Cache,
    child::{CompileFailure, CompileTask, FUNCTIONS_VARIABLE, artifact_bytes_max},
    functions::MODULE_BYTES_MIN,
};
use crate::inspect::{BadModule, source, truncate_detail};

/// How long a module is compiled at idle priority before it is compiled again at normal priority: a fixed time, plus a
/// time per byte. At idle priority it would never end on a host whose cores are never idle. One MiB takes half a second
/// of a core.
const IDLE_TIMEOUT: Duration = Duration::from_millis(300);
const IDLE_TIMEOUT_PER_BYTE: Duration = Duration::from_micros(3);

/// Wall-clock time after which a process is killed, as a multiple of its CPU time. It is long enough for a busy
/// host, so that only a stuck process reaches it.
const WALL_CLOCK_FACTOR: u32 = 4;

/// Interval at which the process is checked for its end.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The priority at which a module is compiled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Priority {
    /// Idle priority first, and normal priority after a while.
    Idle,
    /// Normal priority, because a thread that others depend on is waiting.
    Normal,
}

/// A program that compiles modules, each in a process of its own, and the limits of such a process. The program must
/// call [`compile_for_parent`](super::compile_for_parent).
#[derive(Clone, Debug)]
pub struct CompilerProcess {
    /// Path of the program.
    pub program: PathBuf,
    /// Arguments of the program.
    pub arguments: Vec<OsString>,
    /// Maximum memory for one module, in bytes.
    pub memory_bytes_max: u64,
    /// Maximum CPU time for one module, of all threads together. In whole seconds, at least one.
    pub time_max: Duration,
}

impl CompilerProcess {
    /// The argument that [`CompilerProcess::of_this_program`] passes.
    pub const ARGUMENT: &str = "compile-module";

    /// Compiles with this program itself, started with [`CompilerProcess::ARGUMENT`].
    ///
    /// # Errors
    ///
    /// If the path of this program cannot be determined.
    pub fn of_this_program(memory_bytes_max: u64, time_max: Duration) -> io::Result<Self> {
        // On Linux this path starts the same program even if its file has been replaced meanwhile.
        let linux = cfg!(target_os = "linux");
        let program = if linux { PathBuf::from("/proc/self/exe") } else { std::env::current_exe()? };
        Ok(Self { program, arguments: vec![Self::ARGUMENT.into()], memory_bytes_max, time_max })
    }

    /// Compiles a module into a draft of the cache. With `restorable`, makes it restorable if it can be.
    pub(super) fn compile(
        &self,
        wasm: &[u8],
        restorable: bool,
        cache: &Cache,
        priority: Priority,
    ) -> Result<NamedTempFile, BadModule> {
        let timeout = self.time_max.saturating_mul(WALL_CLOCK_FACTOR);
        if priority == Priority::Idle {
            let per_byte = IDLE_TIMEOUT_PER_BYTE.saturating_mul(u32::try_from(wasm.len()).unwrap_or(u32::MAX));
            let idle_timeout = timeout.min(IDLE_TIMEOUT + per_byte);
            if let Some((status, output)) =
                self.run(wasm, restorable, cache, /* idle */ true, idle_timeout).map_err(spawn_error)?
            {
                return self.explain(wasm, status, output);
            }
            tracing::info!("this host's cores are not idle: the module is compiled again, at normal priority");
        }
        let idle = false;
        match self.run(wasm, restorable, cache, idle, timeout).map_err(spawn_error)? {
            Some((status, output)) => self.explain(wasm, status, output),
            None => Err(self.time_limit_error()),
        }
    }

    /// Runs the process, and returns its exit status and its standard output. Returns `None` if it was killed after
    /// `timeout`.
    fn run(
        &self,
        wasm: &[u8],
        restorable: bool,
        cache: &Cache,
        idle: bool,
        timeout: Duration,
    ) -> io::Result<Option<(ExitStatus, NamedTempFile)>> {
        let task = CompileTask {
            parent_pid: u64::from(std::process::id()),
            engine_fingerprint: cache.engine_fingerprint(),
            memory_bytes: self.memory_bytes_max,
            cpu_seconds: self.time_max.as_secs().max(1),
            idle,
            restorable,
        };
        // Use files instead of pipes, so that this thread never blocks while it writes or reads.
        let mut input = cache.scratch_file()?;
        let output = cache.create_draft()?;
        task.write(&mut input)?;
        input.write_all(wasm)?;
        input.rewind()?;
        let functions_folder = if wasm.len() >= MODULE_BYTES_MIN { cache.functions_folder() } else { None };
        let mut child = Command::new(&self.program)
            .args(&self.arguments)
            .env_remove(FUNCTIONS_VARIABLE)
            .envs(functions_folder.map(|folder| (FUNCTIONS_VARIABLE, path_for_child(folder, is_dumpable()))))
            .stdin(input)
            .stdout(output.as_file().try_clone()?)
            // Ctrl-C must only reach this process, which ends its children itself.
            .process_group(0)
            .spawn()?;
        Ok(wait_or_kill(&mut child, timeout)?.map(|status| (status, output)))
    }

    /// Returns the process' output if it has compiled the module, and otherwise the error that its exit status stands
    /// for.
    fn explain(&self, wasm: &[u8], status: ExitStatus, output: NamedTempFile) -> Result<NamedTempFile, BadModule> {
        let of_this_host = |why: &str| BadModule::NotChecked(why.to_owned(), None);
        let with_text = |bad: fn(String) -> BadModule| match std::fs::read(output.path()) {
            Ok(text) => bad(truncate_detail(&String::from_utf8_lossy(&text))),
            Err(error) => BadModule::NotChecked("the compiler's answer cannot be read".to_owned(), Some(source(error))),
        };
        Err(match status.code().and_then(CompileFailure::from_exit_code) {
            None if status.success() => return Ok(output),
            Some(CompileFailure::TooComplex) => with_text(BadModule::TooComplex),
            Some(CompileFailure::Invalid) => with_text(|why| BadModule::Invalid(source(why))),
            Some(CompileFailure::ForeignImport) => with_text(|name| BadModule::foreign_import(&name)),
            Some(CompileFailure::OutOfMemory) => self.memory_limit_error(),
            Some(CompileFailure::TooLarge) => {
                BadModule::TooExpensive(format!("{} MiB of machine code", artifact_bytes_max(wasm.len()) >> 20))
            }
            Some(CompileFailure::OtherEngine) => {
                of_this_host("telegraft was replaced by a version with another engine; start the host again")
            }
            Some(CompileFailure::NotWritten) => {
                of_this_host("the compiler's answer cannot be written; is the disk full?")
            }
            Some(CompileFailure::Failed) => with_text(|why| BadModule::NotChecked(why, None)),
            None => match status.signal().map(Signal::try_from) {
                // Rust aborts when an allocation fails or the stack overflows.
                Some(Ok(Signal::SIGABRT)) => self.memory_limit_error(),
                Some(Ok(Signal::SIGXCPU)) => self.time_limit_error(),
                Some(Ok(Signal::SIGKILL)) => {
                    of_this_host("the system has killed the process that compiles it; is this host out of memory?")
                }
                _ => of_this_host(&format!("the process that compiles it has ended early ({status})")),
            },
        })
    }

    fn memory_limit_error(&self) -> BadModule {
        let most = self.memory_bytes_max >> 20;
        BadModule::TooExpensive(format!(
            "{most} MiB of memory (to allow more, raise machine.compile_memory_max on every host)"
        ))
    }

    fn time_limit_error(&self) -> BadModule {
        let most = self.time_max.as_secs();
        BadModule::TooExpensive(format!(
            "{most} s of CPU time (to allow more, raise machine.compile_time_max on every host)"
        ))
    }
}

/// The path by which a child reaches a folder. Linux lets a child use this process's [anchors](anchor) only if this
/// process is dumpable, which it is not if `setcap` has given the program a capability (proc_pid_fd(5)).
fn path_for_child(folder: PathBuf, is_dumpable: bool) -> PathBuf {
    if is_dumpable { folder } else { anchor::name_of(&folder) }
}

/// Whether this process is dumpable. If it is not, Linux makes root the owner of its `/proc/self/fd`.
fn is_dumpable() -> bool {
    let owner_of = |path: &str| std::fs::metadata(path).map(|metadata| metadata.uid()).ok();
    owner_of("/proc/self/fd") == owner_of("/proc/self")
}

fn spawn_error(error: io::Error) -> BadModule {
    BadModule::NotChecked("a process that compiles it cannot be run".to_owned(), Some(source(error)))
}

/// Waits for the end of a process. If it is still running after this time, kills it and returns `None`.
fn wait_or_kill(child: &mut Child, timeout: Duration) -> io::Result<Option<ExitStatus>> {
    let started_at = Instant::now();
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        if started_at.elapsed() >= timeout {
            child.kill()?;
            child.wait()?;
            return Ok(None);
        }
        thread::sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use std::error::Error as _;

    use telegraft_ports::chain;
    use wasmtime::Engine;

    use super::*;

    fn compiled(program: &str, arguments: &[&str], time_max: Duration) -> Result<NamedTempFile, BadModule> {
        let folder = tempfile::tempdir().unwrap();
        let cache = Cache::open(folder.path(), &Engine::default()).unwrap();
        let arguments = arguments.iter().map(OsString::from).collect();
        let process = CompilerProcess { program: program.into(), arguments, memory_bytes_max: 7 << 20, time_max };
        let compiled = process.compile(b"a module", true, &cache, Priority::Normal);
        let said = |compiled: &Result<_, BadModule>| compiled.as_ref().err().map(|bad| chain(bad));
        assert_eq!(said(&process.compile(b"a module", true, &cache, Priority::Idle)), said(&compiled));
        compiled
    }

    #[test]
    fn each_end_of_the_process_is_a_refusal_that_says_whose_fault_it_is() {
        let ends = |script: &str| compiled("sh", &["-c", script], Duration::from_secs(60)).unwrap_err();
        let with = |end: CompileFailure| format!("printf why; exit {}", end as i32);
        assert!(matches!(ends(&with(CompileFailure::TooComplex)), BadModule::TooComplex(why) if why == "why"));
        assert!(matches!(ends(&with(CompileFailure::Invalid)), BadModule::Invalid(why) if why.to_string() == "why"));
        assert!(matches!(ends(&with(CompileFailure::Failed)), BadModule::NotChecked(why, None) if why == "why"));
        for script in [with(CompileFailure::OutOfMemory).as_str(), "ulimit -c 0; kill -ABRT $$"] {
            assert!(ends(script).to_string().contains("more than 7 MiB of memory"), "{script}");
        }
        assert!(ends("ulimit -c 0; kill -XCPU $$").to_string().contains("more than 60 s of CPU time"));
        // Killed by the system, because memory is exhausted; by an operator; and after a panic.
        for (script, words) in
            [("kill -KILL $$", "out of memory?"), ("kill -TERM $$", "ended early"), ("exit 101", "ended early")]
        {
            let why = ends(script);
            assert!(matches!(&why, BadModule::NotChecked(why, _) if why.contains(words)), "{script}: {why}");
        }
    }

    #[test]
    fn a_process_that_does_not_end_is_killed() {
        let started_at = Instant::now();
        let refusal = compiled("sleep", &["600"], Duration::from_millis(20)).unwrap_err();
        assert!(matches!(refusal, BadModule::TooExpensive(_)), "{refusal}");
        assert!(started_at.elapsed() < Duration::from_secs(300));
    }

    #[test]
    fn the_child_of_a_process_that_is_not_dumpable_gets_an_ordinary_path() {
        let folder = tempfile::tempdir().unwrap();
        let handle = std::fs::File::open(folder.path()).unwrap();
        let anchored = anchor::AnchoredFolder::keep(handle, folder.path()).unwrap().path().join("functions");
        assert_eq!(path_for_child(anchored.clone(), true), anchored);
        assert_eq!(path_for_child(anchored, false), folder.path().join("functions"));
    }

    #[test]
    fn a_program_that_cannot_be_started_is_this_host_s_fault() {
        let refusal = compiled("no such program", &[], Duration::from_secs(1)).unwrap_err();
        assert!(matches!(refusal, BadModule::NotChecked(..)), "{refusal}");
        assert!(refusal.source().is_some(), "it says why the system refused: {refusal:?}");
    }
}
