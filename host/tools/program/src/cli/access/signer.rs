//! `telegraft signer` and `telegraft module sign`: the keys that may sign modules, and their files. These are PEM
//! files, as `openssl genpkey -algorithm ed25519` and `openssl pkey -pubout` write them (RFC 8410).

use std::{
    fs,
    io::Write as _,
    path::{Path, PathBuf},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use clap::{Args, Subcommand};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use rustls::pki_types::{PrivatePkcs8KeyDer, SubjectPublicKeyInfoDer, pem::PemObject as _};
use serde_json::json;
use telegraft_cli_base::{
    connect::Target,
    failure::Failure,
    files::{self, write_failure},
    modules,
    output::{Output, quoted},
};
use telegraft_proto::v1::{AccessEntry, access_entry::Kind};
use telegraft_server::signature::{KEY_BYTES, sign};

use super::{list, print_change, print_list, remove, set};

/// The DER before the 32 bytes of a private key, and of a public key (RFC 8410, sections 7 and 4).
const PRIVATE_HEAD: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
const PUBLIC_HEAD: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";
/// The beginning of every Wasm file.
const WASM_MAGIC: &[u8] = b"\0asm";

/// `telegraft signer`
#[derive(Subcommand, Debug)]
pub enum SignerCommand {
    /// Write a new private key to FILE, and its public key to FILE.pub; needs no cluster
    Keygen {
        /// File for the private key; must not exist
        file: PathBuf,
    },
    /// Let a key sign modules. From the first signer on, the cluster refuses uploads without a signature
    #[command(after_help = "\
Example:
  telegraft signer keygen release.key
  telegraft signer add release release.key.pub
  telegraft module sign chat.wasm --signing-key release.key
  telegraft module activate chat.wasm")]
    Add {
        /// The name that the audit log shows
        name: String,
        /// File with the Ed25519 public key (PEM)
        public_key: PathBuf,
    },
    /// List the keys that may sign modules
    List,
    /// Remove a signer; modules that are uploaded stay
    Remove {
        /// The signer's name
        name: String,
    },
}

/// `telegraft module sign`
#[derive(Args, Debug)]
pub struct SignArgs {
    /// The module's file; it is replaced by the signed module. One from a pipe (`-`) goes to standard output
    file: PathBuf,
    /// File with the Ed25519 private key (PEM)
    #[arg(long, value_name = "FILE")]
    signing_key: PathBuf,
}

/// Runs a `signer` command.
pub async fn run(target: &Target, command: &SignerCommand, output: Output) -> Result<(), Failure> {
    match command {
        SignerCommand::Keygen { file } => keygen(file, output),
        SignerCommand::List => print_list(&target.connect().await?, Kind::Signer, output).await,
        SignerCommand::Add { name, public_key } => {
            let der = SubjectPublicKeyInfoDer::from_pem_slice(files::read_text(public_key)?.as_bytes()).ok();
            let key = der.and_then(|der| der.strip_prefix(PUBLIC_HEAD).map(<[u8]>::to_vec));
            let key = key.ok_or_else(|| not_a_key(public_key, "public"))?;
            let entry = AccessEntry {
                kind: Kind::Signer.into(),
                name: name.clone(),
                public_key: key.into(),
                ..Default::default()
            };
            set(&target.connect().await?, entry).await?;
            print_change(output, name, &format!("{name} may sign modules; the cluster takes only signed ones"))
        }
        SignerCommand::Remove { name } => {
            let connection = target.connect().await?;
            remove(&connection, Kind::Signer, name).await?;
            let was_last = list(&connection, Kind::Signer).await.is_ok_and(|remaining| remaining.is_empty());
            let consequence =
                if was_last { "; it was the last one, so the cluster takes unsigned modules again" } else { "" };
            print_change(output, name, &format!("the signer {name} is removed{consequence}"))
        }
    }
}

/// Runs `module sign`.
pub fn sign_module(SignArgs { file, signing_key }: &SignArgs, output: Output) -> Result<(), Failure> {
    let der = PrivatePkcs8KeyDer::from_pem_slice(files::read_text(signing_key)?.as_bytes()).ok();
    let key = der.and_then(|der| Ed25519KeyPair::from_pkcs8_maybe_unchecked(der.secret_pkcs8_der()).ok());
    let key = key.ok_or_else(|| not_a_key(signing_key, "private"))?;
    // Hosts check the signature of the component, so a core module must become one first.
    let module = modules::read(file)?;
    if !module.starts_with(WASM_MAGIC) {
        return Err(Failure::usage(format!("{} is not a WebAssembly component", file.display())));
    }
    let signed = sign(&module, &key);
    let failed = |error| write_failure(file, &error);
    if files::is_stream(file) {
        // What it was read from cannot be replaced.
        let written = files::binary_stdout().and_then(|mut stdout| stdout.write_all(&signed));
        return written.map_err(|error| write_failure(Path::new("-"), &error));
    }
    replace(file, &signed).map_err(failed)?;
    if output.json {
        return output.json(&json!({ "file": file }));
    }
    output.line(&format!("signed {}", file.display()));
    Ok(())
}

/// Replaces a file in one step, so that a failure leaves the old one.
fn replace(file: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let file = file.canonicalize()?;
    let mut new = tempfile::NamedTempFile::new_in(file.parent().unwrap_or(&file))?;
    new.write_all(bytes)?;
    new.as_file().set_permissions(fs::metadata(&file)?.permissions())?;
    new.as_file().sync_all()?;
    new.persist(&file).map(drop).map_err(|failed| failed.error)
}

/// Creates an Ed25519 key pair for signing modules. The private key goes to `file`, which only its owner may read, and
/// the public key to the same path with `.pub` added. Fails if either file exists.
fn keygen(file: &Path, output: Output) -> Result<(), Failure> {
    if files::is_stream(file) {
        return Err(Failure::usage("two files are written, so `-` and pipes cannot be used: name a file"));
    }
    let public_file = file.with_added_extension("pub");
    if let Some(existing) = [file, &public_file].into_iter().find(|path| path.symlink_metadata().is_ok()) {
        return Err(Failure::usage(format!("{} exists already: name another file", existing.display())));
    }
    let seed: [u8; KEY_BYTES] = rand::random();
    let key = Ed25519KeyPair::from_seed_unchecked(&seed)
        .map_err(|error| Failure::refused(format!("no key was made: {error}")))?;
    write_pem(file, "PRIVATE", &[PRIVATE_HEAD, &seed].concat(), 0o600)?;
    write_pem(&public_file, "PUBLIC", &[PUBLIC_HEAD, key.public_key().as_ref()].concat(), 0o644)
        .inspect_err(|_| drop(fs::remove_file(file)))?;
    if output.json {
        return output.json(&json!({ "private_key": file, "public_key": public_file }));
    }
    output.line(&format!("wrote the private key {}: keep it secret", file.display()));
    output.line(&format!("to let it sign modules: telegraft signer add NAME {}", quoted(&public_file)));
    Ok(())
}

/// Writes a key, which is short enough for one line of PEM.
fn write_pem(file: &Path, kind: &str, der: &[u8], mode: u32) -> Result<(), Failure> {
    let text = format!("-----BEGIN {kind} KEY-----\n{}\n-----END {kind} KEY-----\n", STANDARD.encode(der));
    files::create(file, text.as_bytes(), mode).map_err(|error| write_failure(file, &error))
}

fn not_a_key(file: &Path, kind: &str) -> Failure {
    Failure::usage(format!(
        "{} has no Ed25519 {kind} key in PEM: `telegraft signer keygen` makes a pair",
        file.display()
    ))
}
