//! The example modules that the program carries, and `telegraft module example`, which writes one to a file.

use std::{
    fs,
    io::{self, ErrorKind, Write as _},
    path::{Path, PathBuf},
};

use clap::{Args, ValueEnum};
use serde_json::json;
use telegraft_cli_base::{
    failure::Failure,
    files::{self, Destination},
    output::{Output, quoted},
};

/// An example module.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Example {
    /// A chat with users, roles, live messages and reminders; the console has a page for it
    Chat,
    /// A key-value store
    Kv,
    /// Polls and votes, as in a module from `telegraft module new`
    Poll,
    /// A bank whose deposits change four tables at once
    Bank,
    /// The module that the manual of the Rust library builds
    Greetings,
    /// Emits events and sets alarms on request
    Beacon,
    /// Returns its request; for benchmarks
    Echo,
    /// Calls other machines and HTTP servers on request
    Teller,
    /// Locks with leases, and a queue of jobs
    Queue,
    /// Keys, watches and leases for clients of etcd
    Etcd,
}

impl Example {
    /// The component.
    pub fn bytes(self) -> &'static [u8] {
        match self {
            Self::Chat => telegraft_modules::CHAT,
            Self::Kv => telegraft_modules::KV,
            Self::Poll => telegraft_modules::POLL,
            Self::Bank => telegraft_modules::BANK,
            Self::Greetings => telegraft_modules::GREETINGS,
            Self::Beacon => telegraft_modules::BEACON,
            Self::Echo => telegraft_modules::ECHO,
            Self::Teller => telegraft_modules::TELLER,
            Self::Queue => telegraft_modules::QUEUE,
            Self::Etcd => telegraft_modules::ETCD,
        }
    }

    fn file_name(self) -> PathBuf {
        let name = self.to_possible_value();
        Path::new(name.as_ref().map_or("example", |name| name.get_name())).with_extension("wasm")
    }
}

/// `telegraft module example`
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  telegraft module example chat && telegraft module activate chat.wasm
  telegraft module example kv --out - | telegraft machine create cache --module -

A file with other content is not replaced.")]
pub struct ExampleArgs {
    /// The example
    #[arg(value_name = "NAME")]
    example: Example,
    /// File to write, or - for standard output [default: NAME.wasm]
    #[arg(long, short, value_name = "FILE")]
    out: Option<PathBuf>,
}

/// Writes an example's component.
pub fn write(args: &ExampleArgs, output: Output) -> Result<(), Failure> {
    let name = args.out.clone().unwrap_or_else(|| args.example.file_name());
    let bytes = args.example.bytes();
    let not_written = |error: io::Error| files::write_failure(&name, &error);
    let file = match Destination::open(&name).map_err(not_written)? {
        Destination::Stream(mut stream) => return stream.write_all(bytes).map_err(not_written),
        Destination::File(file) => file,
    };
    match files::create(&file, bytes, 0o666) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists && has_content(&file, bytes) => {}
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            return Err(Failure::refused(format!(
                "{} exists, and has other content\n  what to do: name another file with --out FILE",
                quoted(&name)
            )));
        }
        created => created.map_err(not_written)?,
    }
    if output.json {
        return output.json(&json!({ "file": name.to_string_lossy(), "bytes": bytes.len() }));
    }
    output.line(&format!("wrote {}", quoted(&name)));
    Ok(())
}

fn has_content(file: &Path, bytes: &[u8]) -> bool {
    fs::metadata(file).is_ok_and(|found| found.len() == bytes.len() as u64)
        && fs::read(file).is_ok_and(|found| found == bytes)
}
