//! `telegraft cluster profile`: writes a profile with the cluster's present hosts and CA.

use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::json;
use telegraft_cli_base::{
    connect::Connection,
    failure::Failure,
    operation::Operation,
    output::{Output, quoted},
    profile::{self, PROFILE_VARIABLE, Profile, ProfileFile},
    secure, token,
};
use telegraft_config::managed::private_files;
use telegraft_ports::input;
use telegraft_proto::v1::{GetIdentity, GetProfileParts, NewToken, access_entry::Kind};

use super::authorities::{client, explain_older_host};
use crate::cli::access;

/// The proof of a caller that has the token of the active recovery file.
const RECOVERY_PROOF: &str = "recovery-file";
/// The name of the file with the client CA, in a folder with a profile.
const CA_FILE_NAME: &str = "ca.pem";

/// `telegraft cluster profile`
#[derive(Args, Debug)]
pub struct ProfileArgs {
    /// The file to write, or the folder for a profile.toml and a ca.pem. It replaces only a profile with the same token
    file: PathBuf,
}

/// Writes a profile for the caller.
pub async fn run(connection: &Connection, args: &ProfileArgs, output: Output) -> Result<(), Failure> {
    let file = profile::file_of(&args.file);
    let parts = client(connection).profile(connection.request(GetProfileParts {})).await;
    let parts = parts
        .map_err(|status| explain_older_host(Failure::from_read_status("getting the hosts and the CA", &status)))?;
    let parts = parts.into_inner();
    let ca_file = args.file.is_dir().then(|| args.file.join(CA_FILE_NAME));
    if let Some(ca_file) = &ca_file {
        check_ca_replaceable(ca_file, &parts.ca, &file)?;
    }
    let mut profile = Profile {
        hosts: parts.hosts,
        ca: Some(parts.ca.clone()),
        cert_file: secure::current().and_then(|sources| sources.cert_file.clone()),
        key_file: secure::current().and_then(|sources| sources.key_file.clone()),
        ..Profile::default()
    };
    let mut created_token = None;
    if has_recovery_token(connection).await? {
        if file.exists() {
            return Err(Failure::usage(format!("{} exists: name a new file for the new token", file.display())));
        }
        created_token = Some(write_with_new_token(connection, profile.clone(), &file).await?);
    } else {
        profile.token_file = token_file_to_keep(&file)?;
        if profile.token_file.is_none() {
            profile.token = token::current();
        }
        profile.write(&file)?;
    }
    if let Some(ca_file) = &ca_file {
        private_files::replace(ca_file, &parts.ca)
            .map_err(|error| Failure::from(error).with_note("the profile was written"))?;
    }
    print(&file, ca_file.as_deref(), &profile.hosts, created_token.as_deref(), output)
}

/// Refuses to overwrite another CA in a folder without a profile, because that may be of anything else.
fn check_ca_replaceable(ca_file: &Path, ca: &str, profile_file: &Path) -> Result<(), Failure> {
    if !ca_file.exists() || profile_file.exists() || input::text(ca_file).is_ok_and(|text| text.trim() == ca.trim()) {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "{} exists, and is not the cluster's present CA: name another folder, or the profile's file",
        ca_file.display()
    )))
}

/// Whether the caller uses a recovery file's token, which is not for everyday use and ends with the next such file.
async fn has_recovery_token(connection: &Connection) -> Result<bool, Failure> {
    let caller = connection.access().who_am_i(connection.request(GetIdentity {})).await;
    let caller = caller.map_err(|status| Failure::from_read_status("asking who you are", &status))?.into_inner();
    Ok(caller.proof == RECOVERY_PROOF)
}

/// Creates an admin token, writes the profile with it, and returns the token's name.
async fn write_with_new_token(connection: &Connection, profile: Profile, file: &Path) -> Result<String, Failure> {
    let name = format!("admin-{:08x}", rand::random::<u32>());
    let request = connection.request(NewToken { name: name.clone(), grants: vec!["admin".to_owned()], valid_s: 0 });
    let advice = format!("run the command again, and revoke the token {name} if `telegraft token list` shows it");
    let operation = Operation::with_own_advice("creating an admin token", &advice);
    let created = operation.run(connection.access().create_token(request)).await?;
    let profile = Profile { token: Some(created.token), ..profile };
    let Err(error) = profile.write(file) else { return Ok(name) };
    let failure = Failure::from(error);
    Err(match access::remove(connection, Kind::Token, &name).await {
        Ok(()) => failure,
        Err(_) => failure.with_note(&format!("the token {name} is unused: run `telegraft token revoke {name}`")),
    })
}

/// The `token_file` of the profile that is to be replaced, if there is one.
///
/// # Errors
///
/// Fails if the file is anything but a profile with the caller's token, because it may have the only copy of another.
fn token_file_to_keep(file: &Path) -> Result<Option<PathBuf>, Failure> {
    let Ok(metadata) = file.metadata() else { return Ok(None) };
    // Writing refuses what is not a regular file.
    if !metadata.is_file() || metadata.len() == 0 {
        return Ok(None);
    }
    match ProfileFile::read(file) {
        Ok(old) if token_of(&old.profile) == token::current() => Ok(old.profile.token_file),
        _ => Err(Failure::usage(format!(
            "{} exists, and is not a profile with your token: name another file",
            file.display()
        ))),
    }
}

fn token_of(profile: &Profile) -> Option<String> {
    let text = match &profile.token_file {
        Some(token_file) => input::text(token_file).ok(),
        None => profile.token.clone(),
    };
    text.map(|text| text.trim().to_owned())
}

fn print(
    file: &Path,
    ca_file: Option<&Path>,
    hosts: &[String],
    created_token: Option<&str>,
    output: Output,
) -> Result<(), Failure> {
    if output.json {
        return output.json(&json!({
            "file": file.to_string_lossy(), "ca_file": ca_file.map(Path::to_string_lossy), "hosts": hosts,
            "created_token": created_token,
        }));
    }
    let credentials = created_token.map_or("your credentials".to_owned(), |name| format!("the new token {name}"));
    let absolute_path = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
    let ca_note = ca_file.map(|ca_file| format!(" Applications need {}.", quoted(ca_file))).unwrap_or_default();
    output.line(&format!(
        "wrote {} with {}, the client CA and {credentials}.{ca_note} To use the profile, run:\n  export {PROFILE_VARIABLE}={}",
        quoted(file),
        hosts.join(", "),
        quoted(&absolute_path)
    ));
    Ok(())
}

/// After a cluster was created with a recovery file: says how to get a profile, and further hosts.
pub fn print_next_steps(address: &str, output: Output) {
    let Some(file) = profile::current().filter(|file| file.is_recovery_file) else { return };
    if !output.json {
        output.line(&format!(
            "Next, write a profile for everyday use, and invite the other hosts:\n  \
             telegraft cluster profile profile.toml --profile {} --host {address}\n  \
             telegraft cluster invite --profile profile.toml",
            quoted(&file.path)
        ));
    }
}
