//! `telegraft module client`: typed stubs for the clients of a module. `telegraft-author` generates them; this file
//! finds the descriptors, and has the arguments and the output.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::{Args, ValueEnum};
use serde_json::json;
use telegraft_author::client;
use telegraft_cli_base::{connect::Target, failure::Failure, modules::read, output::Output};
use telegraft_ports::chain;
use telegraft_proto::v1::DescribeModule;

use super::{author, compiler::temporary_compiler};

/// `telegraft module client`
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  telegraft module client --language rust --out src                for the active module
  telegraft module client --language python my-poll.wasm           for a component; needs no cluster

The stubs use the client libraries, which docs/clients/libraries.md describes. Python needs the package grpcio-tools, and TypeScript \
@bufbuild/protoc-gen-es.")]
pub struct ClientArgs {
    /// Programming language of the client
    #[arg(long, short, value_name = "LANGUAGE")]
    language: Language,
    /// Folder for the stubs; files of the same names are replaced
    #[arg(long, short, value_name = "DIR", default_value = ".")]
    out: PathBuf,
    /// A component [default: the machine's active module]
    file: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Language {
    Rust,
    Python,
    Typescript,
}

/// Writes the stubs, and lists their files.
///
/// # Errors
///
/// Fails if there is no module or it has no service, or if the language's generator is missing.
pub async fn run(target: &Target, args: &ClientArgs, output: Output) -> Result<(), Failure> {
    let descriptors = match &args.file {
        Some(file) => descriptors_of_file(file, output)?,
        None => descriptors_of_active_module(target).await?,
    };
    let (language, library) = match args.language {
        Language::Rust => (client::Language::Rust, "the crate telegraft-client (clients/rust"),
        Language::Python => (client::Language::Python, "the package telegraft-client (clients/python"),
        Language::Typescript => (client::Language::Typescript, "the package @telegraft/client (clients/typescript"),
    };
    let files = client::generate(&descriptors, language, Path::new(""), &args.out)
        .map_err(|error| author::build_failure(error, false))?;
    let files: Vec<String> = files.iter().map(|file| file.display().to_string()).collect();
    if output.json {
        return output.json(&json!({ "files": files }));
    }
    for file in files {
        output.line(&format!("wrote {file}"));
    }
    output.line(&format!("\nuse the stubs with {library} in Telegraft's repository)"));
    Ok(())
}

/// The descriptors of a component.
pub fn descriptors_of_file(file: &Path, output: Output) -> Result<Bytes, Failure> {
    let bytes = read(file)?;
    let (_cache, compiler) = temporary_compiler()?;
    let bar = author::spinner("compiling", output);
    let inspection = compiler.inspect(&bytes);
    bar.finish_and_clear();
    Ok(inspection.map_err(|error| Failure::refused(format!("{}: {}", file.display(), chain(&error))))?.service.into())
}

async fn descriptors_of_active_module(target: &Target) -> Result<Bytes, Failure> {
    let connection = target.connect().await?;
    let request = connection.request(DescribeModule { machine: connection.machine.clone() });
    let described = connection.modules().describe(request).await;
    Ok(described
        .map_err(|status| Failure::from_read_status("describing the active module", &status))?
        .into_inner()
        .service)
}
