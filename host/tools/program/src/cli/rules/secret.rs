//! `telegraft secret`: the values that hosts add to the headers of modules' calls (docs/operating/destinations.md).

use std::{
    io::{self, IsTerminal as _},
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::Target,
    failure::Failure,
    files,
    operation::Operation,
    output::{Output, counted},
};
use telegraft_config::settings::parse_duration;
use telegraft_ports::input;
use telegraft_proto::v1::{ListSecrets, NewSecret, ReencryptSecrets, RemoveSecret, Secret, SecretScheme};
use telegraft_site::credentials::OWNER_PREFIX;

use super::connect;
use crate::cli::access::time_text;

/// Maximum size of a value that is sent, in bytes. The host would not read a much larger request, nor say why.
const VALUE_BYTES_MAX: usize = 8 << 10;
/// Default time limit for encrypting all secrets again, which takes one entry for each.
const REENCRYPT_TIMEOUT: Duration = Duration::from_mins(10);

/// `telegraft secret`
#[derive(Subcommand, Debug)]
pub enum SecretCommand {
    /// Set or replace a secret of a machine, or of all with a prefix; nothing shows it again
    #[command(after_help = "\
Examples:
  telegraft secret set pay-key --machine 'venue/*' --destination https://pay.example.com --file key.txt
  printenv NEW_KEY | telegraft secret set pay-key --machine 'venue/*'       replaces its value
  telegraft secret set crm --destination https://api.example.com --file secret.txt \\
    --token-url https://login.example.com/token --client-id shop --token-param scope=orders

The value is never an argument, which other users could see. The machines also need `telegraft destination allow`.")]
    Set {
        /// The name by which modules ask for it
        name: String,
        /// A server that may get it, as for `destination allow`; may be given several times [default: those that it
        /// has]
        #[arg(long = "destination", value_name = "PATTERN")]
        destinations: Vec<String>,
        /// It checks the signatures of routes, and so needs no destination
        #[arg(long)]
        for_routes: bool,
        /// For how long routes also accept signatures with the former value
        #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "0s")]
        overlap: Duration,
        /// File with the value, or - for standard input
        #[arg(long, value_name = "FILE", default_value = "-")]
        file: PathBuf,
        #[command(flatten)]
        scheme: SchemeArgs,
    },
    /// List all secrets, without their values; with --machine, those that apply to it
    List,
    /// Remove a secret
    Remove {
        /// The secret's name
        name: String,
    },
    /// Encrypt all secrets with the first key of the host's `secrets.key_file`, so that the others can be removed
    Reencrypt,
}

/// What a request gets for a secret, if not its value. A secret that is replaced keeps this.
#[derive(Args, Debug)]
pub struct SchemeArgs {
    /// The value is USER:PASSWORD, and requests get it in base64, for Basic authentication
    #[arg(long, conflicts_with = "token_url")]
    basic: bool,
    /// The value is an OAuth client's secret, and requests get an access token from this URL
    #[arg(long, value_name = "URL", requires = "client_id")]
    token_url: Option<String>,
    /// The id of that client
    #[arg(long, value_name = "ID", requires = "token_url")]
    client_id: Option<String>,
    /// A parameter of the request for a token, such as scope or audience; may be given several times
    #[arg(long, value_name = "NAME=VALUE", requires = "token_url")]
    token_param: Vec<String>,
}

impl SchemeArgs {
    fn scheme(&self) -> Option<SecretScheme> {
        (self.basic || self.token_url.is_some()).then(|| SecretScheme {
            basic: self.basic,
            token_url: self.token_url.clone().unwrap_or_default(),
            client_id: self.client_id.clone().unwrap_or_default(),
            parameters: self.token_param.clone(),
        })
    }
}

/// Runs a `secret` command.
pub async fn run(target: &Target, command: &SecretCommand, output: Output) -> Result<(), Failure> {
    let (machines, connection) = connect(target).await?;
    let mut secrets = connection.secrets();
    let (object, message) = match command {
        SecretCommand::Set { name, destinations, for_routes, overlap, file, scheme } => {
            let new = NewSecret {
                machines,
                name: name.clone(),
                value: read_secret_value(file)?,
                destinations: destinations.clone(),
                scheme: scheme.scheme(),
                for_routes: *for_routes,
                overlap_s: overlap.as_secs(),
            };
            let set = Operation::repeatable("setting the secret").run(secrets.set(connection.request(new))).await?;
            // A host of an earlier release ignores the overlap.
            if overlap.as_secs() > 0 && set.old_expires_us == 0 {
                return Err(Failure::usage(
                    "the secret is set, but this host's release knows no overlap: the former value has ended",
                ));
            }
            let users = if set.machines.starts_with(OWNER_PREFIX) {
                "the hosts".to_owned()
            } else if set.destinations.is_empty() {
                "routes".to_owned()
            } else {
                set.destinations.join(", ")
            };
            (
                to_json(&set),
                format!(
                    "the secret {} of {} is set, for {users}{}",
                    set.name,
                    set.machines,
                    overlap_text(set.old_expires_us)
                ),
            )
        }
        SecretCommand::Remove { name } => {
            let request = connection.request(RemoveSecret { machines: machines.clone(), name: name.clone() });
            Operation::new("removing the secret", "secret list").run(secrets.remove(request)).await?;
            (json!({ "machines": machines, "name": name }), format!("the secret {name} of {machines} is removed"))
        }
        SecretCommand::List => {
            let listed = secrets.list(connection.request(ListSecrets { machines: target.machine.clone() })).await;
            let listed = listed.map_err(|status| Failure::from_read_status("getting the secrets", &status))?;
            return print_list(&listed.into_inner().secrets, output);
        }
        SecretCommand::Reencrypt => {
            let request = connection.request_within(ReencryptSecrets {}, REENCRYPT_TIMEOUT);
            let changed =
                Operation::repeatable("encrypting the secrets").run(secrets.reencrypt(request)).await?.secrets;
            let message =
                format!("all secrets have the first key now; {} had another", counted(changed.len() as u64, "secret"));
            (list_json(&changed), message)
        }
    };
    if output.json {
        return output.json(&object);
    }
    output.line(&message);
    Ok(())
}

fn overlap_text(old_expires_us: u64) -> String {
    match old_expires_us {
        0 => String::new(),
        end => format!(" (the former value: until {})", time_text(end)),
    }
}

/// Reads a value, without the end of its line.
fn read_secret_value(file: &Path) -> Result<String, Failure> {
    if input::is_dash(file) && io::stdin().is_terminal() {
        return Err(Failure::usage("a terminal would show the value: give it by a pipe, or with --file"));
    }
    let value = files::read_text(file)?.trim().to_owned();
    if value.is_empty() || value.len() > VALUE_BYTES_MAX {
        let message =
            format!("{} has no secret: it is empty, or longer than {VALUE_BYTES_MAX} bytes", input::name(file));
        return Err(Failure::usage(message));
    }
    Ok(value)
}

/// Prints what is known about secrets, as a table or as JSON. Their values are not part of it.
fn print_list(secrets: &[Secret], output: Output) -> Result<(), Failure> {
    if output.json {
        return output.json(&list_json(secrets));
    }
    if secrets.is_empty() {
        output.line("there are no secrets");
        return Ok(());
    }
    let mut table = output.table(&["machines", "secret", "destinations", "set", "key", "sent as"]);
    for Secret { machines, name, destinations, key_id, set_us, scheme, old_expires_us } in secrets {
        let sent = match scheme {
            None => "its value".to_owned(),
            Some(scheme) if scheme.basic => "Basic".to_owned(),
            Some(scheme) => format!("token of {} from {}", scheme.client_id, scheme.token_url),
        };
        let set = time_text(*set_us) + &overlap_text(*old_expires_us);
        table.add_row([machines, name, &destinations.join(", "), &set, key_id, &sent]);
    }
    output.print_table(&table);
    Ok(())
}

fn list_json(secrets: &[Secret]) -> Value {
    json!({ "secrets": secrets.iter().map(to_json).collect::<Vec<_>>() })
}

/// A secret's description for `--json`. With `basic` false and `oauth` null, the secret is sent as its plain value.
fn to_json(Secret { machines, name, destinations, key_id, set_us, scheme, old_expires_us }: &Secret) -> Value {
    let oauth = scheme.as_ref().filter(|scheme| !scheme.basic).map(|SecretScheme { token_url, client_id, parameters, .. }| {
        json!({ "token_url": token_url, "client_id": client_id, "parameters": parameters })
    });
    json!({
        "machines": machines, "name": name, "destinations": destinations, "key_id": key_id, "set": time_text(*set_us),
        "basic": scheme.as_ref().is_some_and(|scheme| scheme.basic), "oauth": oauth,
        "old_expires": (*old_expires_us > 0).then(|| time_text(*old_expires_us)),
    })
}
