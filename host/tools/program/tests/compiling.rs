//! Compiles modules in a separate process of `telegraft`: the result is the same as in this process, and limits apply.

use std::{fs, path::Path, process::Command, time::Duration};

use telegraft_modules::{CHAT, KV};
use telegraft_ports::{Digest, chain};
use telegraft_wasm::{BadModule, Compiler, CompilerOptions, CompilerProcess};

fn compiler(folder: &Path, memory_bytes_max: u64) -> Compiler {
    let process = CompilerProcess {
        program: env!("CARGO_BIN_EXE_telegraft").into(),
        arguments: vec![CompilerProcess::ARGUMENT.into()],
        memory_bytes_max,
        time_max: Duration::from_secs(300),
    };
    Compiler::new(CompilerOptions { process: Some(process), ..CompilerOptions::new(folder) }).unwrap()
}

#[test]
fn a_module_is_the_same_wherever_it_is_compiled() {
    let here = tempfile::tempdir().unwrap();
    let there = tempfile::tempdir().unwrap();
    let own = Compiler::new(CompilerOptions::new(here.path())).unwrap();
    let other = compiler(there.path(), 4 << 30);
    assert_eq!(other.inspect(CHAT).unwrap(), own.inspect(CHAT).unwrap());
    let half = &CHAT[..CHAT.len() / 2];
    assert_eq!(chain(&other.inspect(half).unwrap_err()), chain(&own.inspect(half).unwrap_err()));
    // The same engine gives it the same name, and nothing else is left behind.
    let names = |folder: &Path| fs::read_dir(folder).unwrap().map(|file| file.unwrap().file_name()).collect::<Vec<_>>();
    assert_eq!(names(there.path()), names(here.path()));
}

#[test]
fn a_module_that_takes_too_much_memory_is_refused_and_nothing_is_remembered_of_it() {
    let folder = tempfile::tempdir().unwrap();
    let starved = compiler(folder.path(), 1 << 20);
    for _ in 0..2 {
        let refusal = starved.inspect(CHAT).unwrap_err();
        assert!(matches!(&refusal, BadModule::TooExpensive(why) if why.contains("1 MiB of memory")), "{refusal}");
    }
    let prepared = starved.prepare(&Digest::of(KV), || Ok(KV.to_vec())).unwrap();
    assert!(prepared.is_err_and(|bad| bad.is_host_failure()), "it is no property of the bytes");
    // It finds what another compiler leaves in the folder.
    compiler(folder.path(), 4 << 30).inspect(CHAT).unwrap();
    starved.inspect(CHAT).unwrap();
}

#[test]
fn a_module_is_compiled_also_where_the_parent_process_ignores_sigchld() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("kv.wasm");
    fs::write(&file, KV).unwrap();
    let mut command = Command::new("env");
    command.args(["--ignore-signal=CHLD", env!("CARGO_BIN_EXE_telegraft"), "module", "inspect"]).arg(&file);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
}
