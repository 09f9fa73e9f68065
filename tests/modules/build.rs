//! Builds the guest modules as components.

use std::{path::Path, process::ExitCode};

use telegraft_components::Guests;

/// The package of each guest, and the name of its component.
const GUESTS: [(&str, &str); 10] = [
    ("guest-bank", "bank"),
    ("guest-beacon", "beacon"),
    ("guest-chat", "chat"),
    ("guest-echo", "echo"),
    ("guest-greetings", "greetings"),
    ("guest-kv", "kv"),
    ("guest-mirror", "mirror"),
    ("guest-orders", "orders"),
    ("guest-poll", "poll"),
    ("guest-teller", "teller"),
];

/// The sources of the guests, relative to the root of the workspace.
const SOURCES: &[&str] = &[
    "Cargo.lock",
    "Cargo.toml",
    "guest/Cargo.toml",
    "guest/README.md",
    "guest/build/Cargo.toml",
    "guest/build/src",
    "guest/src",
    "guest-chat/Cargo.toml",
    "guest-chat/build.rs",
    "guest-chat/src",
    "proto",
    "rust-toolchain.toml",
    "tests/modules/bank/Cargo.toml",
    "tests/modules/bank/build.rs",
    "tests/modules/bank/proto",
    "tests/modules/bank/src",
    "tests/modules/beacon/Cargo.toml",
    "tests/modules/beacon/build.rs",
    "tests/modules/beacon/src",
    "tests/modules/echo/Cargo.toml",
    "tests/modules/echo/build.rs",
    "tests/modules/echo/proto",
    "tests/modules/echo/src",
    "tests/modules/greetings/Cargo.toml",
    "tests/modules/greetings/build.rs",
    "tests/modules/greetings/proto",
    "tests/modules/greetings/src",
    "tests/modules/kv/Cargo.toml",
    "tests/modules/kv/build.rs",
    "tests/modules/kv/src",
    "tests/modules/mirror/Cargo.toml",
    "tests/modules/mirror/build.rs",
    "tests/modules/mirror/proto",
    "tests/modules/mirror/src",
    "tests/modules/orders/Cargo.toml",
    "tests/modules/orders/build.rs",
    "tests/modules/orders/proto",
    "tests/modules/orders/src",
    "tests/modules/poll/Cargo.toml",
    "tests/modules/poll/build.rs",
    "tests/modules/poll/proto",
    "tests/modules/poll/src",
    "tests/modules/teller/Cargo.toml",
    "tests/modules/teller/build.rs",
    "tests/modules/teller/src",
    "wit",
];

fn main() -> ExitCode {
    telegraft_components::run(|| {
        let guests = Guests::new(Path::new("../.."), SOURCES)?;
        let packages: Vec<&str> = GUESTS.iter().flat_map(|(package, _)| ["-p", *package]).collect();
        let built = guests.compile("guest", &packages)?;
        for (package, name) in GUESTS {
            let module = built.join(format!("{}.wasm", package.replace('-', "_")));
            guests.make_component(&module, &format!("{name}.wasm"))?;
        }
        Ok(())
    })
}
