//! `telegraft cluster invite`: creates the token with which new hosts join.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use serde_json::json;
use telegraft_cli_base::{
    connect::Connection,
    failure::Failure,
    operation::Operation,
    output::{Output, format_time, quoted},
    streams::stderr_line,
};
use telegraft_config::managed::{JoinToken, private_files};
use telegraft_ports::input;
use telegraft_proto::v1::{Invitation, NewInvitation};

use super::authorities::{client, explain_older_host};
use crate::cli::access::parse_lifetime;

/// `telegraft cluster invite`
#[derive(Args, Debug)]
pub struct InviteArgs {
    /// Time after which no further host can join with the token, such as 10m or 7d
    #[arg(long, value_name = "TIME", value_parser = parse_lifetime, default_value = "1h")]
    expires: Duration,
    /// Write the token to this file, which only you can read, instead of printing it
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

/// Creates an invitation, and prints or writes its join token.
pub async fn run(connection: &Connection, args: &InviteArgs, output: Output) -> Result<(), Failure> {
    let file = args.out.as_deref().filter(|file| !input::is_dash(file));
    if let Some(file) = file {
        check_replaceable(file)?;
    }
    let request = connection.request(NewInvitation { lifetime_s: args.expires.as_secs() });
    let operation = Operation::with_own_advice(
        "creating the invitation",
        "run the command again: nobody has seen this token, and it expires by itself",
    );
    let invitation = operation.run(client(connection).invite(request)).await.map_err(explain_older_host)?;
    if let Some(file) = file {
        let unused = format!("nobody has seen the token of {}, and it expires by itself", invitation.name);
        private_files::replace(file, &format!("{}\n", invitation.join_token))
            .map_err(|error| Failure::from(error).with_note(&unused))?;
    }
    print(&invitation, file, output)
}

/// Refuses to overwrite anything but an empty file or an earlier join token.
fn check_replaceable(file: &Path) -> Result<(), Failure> {
    let Ok(metadata) = fs::symlink_metadata(file) else { return Ok(()) };
    if metadata.is_file() && (metadata.len() == 0 || JoinToken::read(file).is_ok()) {
        return Ok(());
    }
    Err(Failure::usage(format!("{} exists, and is not a file with a join token: name another file", file.display())))
}

/// Prints the invitation. `file` has its token, if that is not to be printed.
fn print(invitation: &Invitation, file: Option<&Path>, output: Output) -> Result<(), Failure> {
    let name = &invitation.name;
    let expires = format_time(invitation.expires_us);
    let is_loopback_only = invitation.peer_addresses.iter().all(|address| is_loopback(address));
    if output.json {
        return output.json(&json!({
            "name": name, "expires": expires, "token": file.is_none().then_some(&invitation.join_token),
            "file": file.map(Path::to_string_lossy), "peer_addresses": invitation.peer_addresses,
            "loopback_only": is_loopback_only,
        }));
    }
    let flag = match file {
        Some(file) => format!("--join-token-file {}", quoted(file)),
        None => {
            // Only the token goes to standard output, so that a script can keep it.
            output.line(&invitation.join_token);
            "--join TOKEN".to_owned()
        }
    };
    stderr_line(format_args!(
        "Hosts can join with this token until {expires}. On each new host, run:\n  telegraft serve {flag}\n\
         A host that joins gets all data and keys, so keep the token secret. To end it earlier, run:\n  \
         telegraft token revoke {name}"
    ));
    if is_loopback_only {
        stderr_line(format_args!(
            "warning: only hosts on the members' own computer can join, because the token has only loopback addresses \
             ({}). For others, restart the members with a `peer_listen` and a `peer_address` that these can reach, \
             and invite again",
            invitation.peer_addresses.join(", ")
        ));
    }
    Ok(())
}

/// Whether an address of the form `name:port` can be reached only from its own computer.
fn is_loopback(address: &str) -> bool {
    address.starts_with("localhost:") || address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_addresses_are_recognized() {
        assert!(["127.0.0.2:7401", "[::1]:7401", "localhost:7401"].into_iter().all(is_loopback));
        assert!(!["10.0.0.1:7401", "localhost.example:7401"].into_iter().any(is_loopback));
    }
}
