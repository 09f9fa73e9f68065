//! Builds the guest modules that the program carries, as components.

use std::process::ExitCode;

fn main() -> ExitCode {
    telegraft_components::run("../..", |guests| {
        guests.build(&["bank", "beacon", "chat", "echo", "etcd", "greetings", "kv", "poll", "queue", "teller"])
    })
}
