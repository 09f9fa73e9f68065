//! `telegraft token`, `grant`, `role` and `whoami`: who may do what (docs/operating/access.md).

pub mod audit;
pub mod certs;
mod renewal;
pub mod signer;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::{Args, Subcommand, ValueEnum};
use comfy_table::Cell;
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::Failure,
    operation::Operation,
    output::Output,
    streams::stderr_line,
};
use telegraft_config::settings::parse_duration;
use telegraft_proto::v1::{
    AccessEntry, CreatedToken, GetIdentity, ListAccessEntries, LoginsToEnd, NewToken, RemoveAccessEntry, TokenRotation,
    access_entry::Kind,
};
use tonic::Code;

use crate::cli::call::to_hex;

/// The last second of the year 9999, the latest time that RFC 3339 can express, in microseconds since the Unix epoch.
const TIME_US_MAX: u64 = 253_402_300_799_000_000;

/// `telegraft token`
#[derive(Subcommand, Debug)]
pub enum TokenCommand {
    /// Create a token, and print it; the cluster keeps only its hash
    #[command(after_help = "\
Examples:
  telegraft token create shop --role write --machine orders --expires 90d
  telegraft token create acme --role 'write@acme/*' --role read@catalog
  export TELEGRAFT_TOKEN=$(telegraft token create ada --role admin)

Without --machine, a role is for the whole cluster, not only for main.")]
    Create {
        /// The name that modules and the audit log see
        name: String,
        #[command(flatten)]
        roles: Roles,
        /// Time after which the token is refused, such as 12h or 90d [default: never]
        #[arg(long, value_name = "TIME", value_parser = parse_lifetime)]
        expires: Option<Duration>,
    },
    /// Give a token a new secret, and print it; the former one works too for a while
    #[command(after_help = "\
Examples:
  telegraft token rotate shop                     the same lifetime again; the former secret works for 24 hours
  telegraft token rotate shop --expires 90d --overlap 1h
  telegraft token rotate shop --overlap 0s        after a leak: the former secret ends now

The token keeps its name and its grants, so modules and sessions see the same principal. It may have expired.")]
    Rotate(Rotation),
    /// List the tokens, with their grants
    List,
    /// Revoke a token, or the logins of a user
    Revoke {
        /// The token's name
        name: String,
        /// End all logins of a user of this project. NAME is the user's email address or id, or * for all users
        #[arg(long, value_name = "PROJECT")]
        logins_of: Option<String>,
    },
}

/// `telegraft token rotate`
#[derive(Args, Debug)]
pub struct Rotation {
    /// The token's name
    name: String,
    /// Time after which the new secret is refused, such as 90d, or never [default: the lifetime of the present one]
    #[arg(long, value_name = "TIME", value_parser = parse_lifetime_or_never)]
    expires: Option<Duration>,
    /// For how long the former secret works too, unless it expires before
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "24h")]
    overlap: Duration,
    /// While two secrets work already: the one that goes on working. The other one ends now
    #[arg(long, value_name = "WHICH")]
    keep: Option<KeptSecret>,
}

/// One of a token's two secrets.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum KeptSecret {
    Older,
    Newer,
}

/// `telegraft grant`
#[derive(Subcommand, Debug)]
pub enum GrantCommand {
    /// Set the roles of the client certificates with a common name, or of machines that call others; replaces earlier
    /// ones
    #[command(after_help = "\
Examples:
  telegraft grant set billing --role write --machine invoices
  telegraft grant set --from-machine 'venue/*' --role write --machine loyalty")]
    Set {
        #[command(flatten)]
        holder: Holder,
        #[command(flatten)]
        roles: Roles,
    },
    /// List the common names and the machines that have roles
    List,
    /// Take all roles from the client certificates with a common name, or from machines
    Remove {
        #[command(flatten)]
        holder: Holder,
    },
}

/// Who has the roles of a grant.
#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub struct Holder {
    /// The common name (CN) of the certificates' subject
    name: Option<String>,
    /// The calling machine instead, or PREFIX* for all with a prefix
    #[arg(long, value_name = "NAME")]
    from_machine: Option<String>,
}

impl Holder {
    /// The entry that has the holder's roles.
    fn entry(&self) -> GrantEntry<'_> {
        match (&self.from_machine, self.name.as_deref().unwrap_or_default()) {
            (Some(machines), _) => {
                GrantEntry { kind: Kind::Machine, name: machines, who: format!("calls from {machines}") }
            }
            (None, name) => GrantEntry { kind: Kind::Certificate, name, who: format!("client certificates of {name}") },
        }
    }
}

/// Identifies the entry of a grant in the cluster.
struct GrantEntry<'a> {
    kind: Kind,
    name: &'a str,
    /// Describes the holder for people.
    who: String,
}

/// `telegraft role`
#[derive(Subcommand, Debug)]
pub enum RoleCommand {
    /// Define a custom role, or change one
    #[command(after_help = "\
Examples:
  telegraft role set analyst --permissions read,sql
  telegraft role set moderator                          no permissions: only for a module's `require_role`")]
    Set {
        /// The role's name
        name: String,
        /// Of read, write, create, drop, sql, repair, inspect, modules, machines, backup, restore, hosts, audit, access
        #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
        permissions: Vec<String>,
    },
    /// List the roles, with their permissions
    List,
    /// Remove a custom role that no token or certificate has
    Remove {
        /// The role's name
        name: String,
    },
}

/// The roles of a token or a certificate.
#[derive(Args, Debug)]
pub struct Roles {
    /// read, write, author, operator, backup, admin, or a custom role; may be given several times. It is for the whole
    /// cluster, unless --machine is given or it ends with @MACHINE or @PREFIX*
    #[arg(long = "role", value_name = "ROLE", required = true)]
    roles: Vec<String>,
}

impl Roles {
    /// The roles as grants. A role without `@` is limited to `machine`, unless that is empty.
    fn grants(&self, machine: &str) -> Vec<String> {
        let grant = |role: &String| {
            if machine.is_empty() || role.contains('@') { role.clone() } else { format!("{role}@{machine}") }
        };
        self.roles.iter().map(grant).collect()
    }
}

/// Parses the lifetime of a token.
pub fn parse_lifetime(text: &str) -> Result<Duration, String> {
    let time = humantime::parse_duration(text).ok().filter(|time| time.as_secs() > 0);
    time.ok_or_else(|| "write a time of at least one second, such as 30m, 12h or 90d".to_owned())
}

/// Parses a lifetime, or the word `never`, which becomes zero.
fn parse_lifetime_or_never(text: &str) -> Result<Duration, String> {
    if text == "never" { Ok(Duration::ZERO) } else { parse_lifetime(text).map_err(|why| format!("{why}, or never")) }
}

/// Runs a `token` command.
pub async fn token(target: &Target, command: &TokenCommand, output: Output) -> Result<(), Failure> {
    let connection = target.connect().await?;
    let (name, roles, expires) = match command {
        TokenCommand::List => return print_list(&connection, Kind::Token, output).await,
        TokenCommand::Revoke { name, logins_of: Some(project) } => {
            let request = connection.request(LoginsToEnd { project: project.clone(), principal: name.clone() });
            Operation::new("ending the logins", "audit").run(connection.access().end_logins(request)).await?;
            let caveat = if name == "*" { "" } else { ". Hosts keep no list of users, so check the spelling" };
            return print_change(output, name, &format!("any logins of {name} in {project} have ended{caveat}"));
        }
        TokenCommand::Revoke { name, logins_of: None } => {
            remove(&connection, Kind::Token, name).await.map_err(|failure| {
                if failure.has_code(Code::NotFound) {
                    failure.with_note("to sign out a user of a project, add --logins-of PROJECT")
                } else {
                    failure
                }
            })?;
            return print_change(output, name, &format!("the token {name} is revoked"));
        }
        TokenCommand::Rotate(rotation) => return print_token(rotate(&connection, rotation).await?, "rotated", output),
        TokenCommand::Create { name, roles, expires } => (name.clone(), roles, expires),
    };
    let new =
        NewToken { name, grants: roles.grants(&target.machine), valid_s: expires.map_or(0, |time| time.as_secs()) };
    let operation = Operation::new("creating the token", "token list")
        .and_advise("If it has, revoke the token and create it again: it cannot be shown any more");
    let created = operation.run(connection.access().create_token(connection.request(new))).await?;
    print_token(created, "created", output)
}

/// Has the cluster give a token a new secret. The reply is the only place where that secret is ever shown.
async fn rotate(connection: &Connection, rotation: &Rotation) -> Result<CreatedToken, Failure> {
    let request = TokenRotation {
        name: rotation.name.clone(),
        valid_s: rotation.expires.map(|time| time.as_secs()),
        overlap_s: rotation.overlap.as_secs(),
        keeps_older: rotation.keep.map(|kept| kept == KeptSecret::Older),
    };
    let operation = Operation::new("rotating the token", "token list")
        .and_advise("If it has, rotate it again with `--keep older`: the new secret cannot be shown any more");
    operation.run(connection.access().rotate_token(connection.request(request))).await
}

/// Prints a token with its new secret. `verb` is "created" or "rotated".
fn print_token(created: CreatedToken, verb: &str, output: Output) -> Result<(), Failure> {
    let entry = created.entry.unwrap_or_default();
    if output.json {
        let mut object = entry_json(&entry);
        object["token"] = created.token.into();
        return output.json(&object);
    }
    // Only the token goes to standard output, so that a script can keep it.
    let name = &entry.name;
    let grants = entry.grants.join(", ");
    let expires = expiry_text(entry.expires_us);
    let overlap = overlap_text(&entry);
    stderr_line(format_args!(
        "{verb} the token {name} ({grants}; expires: {expires}{overlap}). It cannot be shown again:"
    ));
    output.line(&created.token);
    Ok(())
}

/// Runs a `grant` command.
pub async fn grant(target: &Target, command: &GrantCommand, output: Output) -> Result<(), Failure> {
    let connection = target.connect().await?;
    match command {
        GrantCommand::List => print_grants(&connection, output).await,
        GrantCommand::Set { holder, roles } => {
            let GrantEntry { kind, name, who } = holder.entry();
            let grants = roles.grants(&target.machine);
            let message = format!("{who} have: {}", grants.join(", "));
            set(&connection, AccessEntry { kind: kind.into(), name: name.to_owned(), grants, ..Default::default() })
                .await?;
            if kind == Kind::Certificate && name.starts_with("sign-in/") {
                stderr_line(
                    "warning: this grant is for client certificates, and gives nothing to a user who signs in. Such users \
                     have the `grants` of [sign_in] in telegraft.toml",
                );
            }
            print_change(output, name, &message)
        }
        GrantCommand::Remove { holder } => {
            let GrantEntry { kind, name, who } = holder.entry();
            remove(&connection, kind, name).await?;
            print_change(output, name, &format!("the grants of {who} are removed"))
        }
    }
}

/// Prints the grants of certificates and of machines.
async fn print_grants(connection: &Connection, output: Output) -> Result<(), Failure> {
    let certificates = list(connection, Kind::Certificate).await?;
    let request = connection.request(ListAccessEntries { kind: Kind::Machine.into() });
    let machines = match connection.access().list(request).await {
        Ok(listed) => listed.into_inner().entries,
        // A host of an earlier release does not know this kind.
        Err(status) if status.code() == Code::InvalidArgument => Vec::new(),
        Err(status) => return Err(Failure::from_read_status("getting the list", &status)),
    };
    if output.json {
        let [certificates, machines] =
            [certificates, machines].map(|entries| entries.iter().map(entry_json).collect::<Vec<_>>());
        return output.json(&json!({ "grants": certificates, "machines": machines }));
    }
    if !certificates.is_empty() || machines.is_empty() {
        print_entries(&certificates, Kind::Certificate, output)?;
    }
    if machines.is_empty() { Ok(()) } else { print_entries(&machines, Kind::Machine, output) }
}

/// Runs a `role` command.
pub async fn role(target: &Target, command: &RoleCommand, output: Output) -> Result<(), Failure> {
    let connection = target.connect().await?;
    let kind = Kind::Role;
    match command {
        RoleCommand::List => print_list(&connection, kind, output).await,
        RoleCommand::Set { name, permissions } => {
            let message = format!("the role {name} has the permissions: {}", join_or_none(permissions));
            let kind = kind.into();
            let permissions = permissions.clone();
            set(&connection, AccessEntry { kind, name: name.clone(), permissions, ..Default::default() }).await?;
            print_change(output, name, &message)
        }
        RoleCommand::Remove { name } => {
            remove(&connection, kind, name).await?;
            print_change(output, name, &format!("the role {name} is removed"))
        }
    }
}

/// Runs `whoami`.
pub async fn whoami(target: &Target, output: Output) -> Result<(), Failure> {
    let connection = target.connect().await?;
    let me = connection.access().who_am_i(connection.request(GetIdentity {})).await;
    let me = me.map_err(|status| Failure::from_read_status("the host does not say who you are", &status))?.into_inner();
    if output.json {
        let expires = (me.expires_us != 0).then(|| time_text(me.expires_us));
        return output.json(
            &json!({ "principal": me.principal, "proof": me.proof, "grants": me.grants, "expires": expires, "open": me.open }),
        );
    }
    if me.proof.is_empty() {
        output.line("anonymous");
    } else {
        // The host does not report the expiry of a certificate.
        let expires =
            if me.expires_us == 0 { String::new() } else { format!("; expires: {}", time_text(me.expires_us)) };
        output.line(&format!("{} ({}{expires})", me.principal, me.proof));
    }
    output.line(&format!("grants: {}", join_or_none(&me.grants)));
    if me.open {
        output.line("this host is open: it permits everything to everyone (access.required is not set)");
    }
    Ok(())
}

/// Adds an entry, or replaces it.
pub async fn set(connection: &Connection, entry: AccessEntry) -> Result<(), Failure> {
    let operation = change_operation(entry.kind(), "setting");
    operation.run(connection.access().set(connection.request(entry))).await.map(drop)
}

/// The operation that changes an entry of this kind. `doing` is "setting" or "removing".
fn change_operation(kind: Kind, doing: &str) -> Operation {
    let command = match kind {
        Kind::Token => "token",
        Kind::Role => "role",
        Kind::Signer => "signer",
        Kind::Machine | Kind::Certificate | Kind::Unspecified => "grant",
    };
    Operation::new(&format!("{doing} the {command}"), &format!("{command} list"))
}

/// Removes an entry.
pub async fn remove(connection: &Connection, kind: Kind, name: &str) -> Result<(), Failure> {
    let request = connection.request(RemoveAccessEntry { kind: kind.into(), name: name.to_owned() });
    change_operation(kind, "removing").run(connection.access().remove(request)).await.map(drop)
}

/// Fetches the entries of one kind.
pub async fn list(connection: &Connection, kind: Kind) -> Result<Vec<AccessEntry>, Failure> {
    let listed = connection.access().list(connection.request(ListAccessEntries { kind: kind.into() })).await;
    Ok(listed.map_err(|status| Failure::from_read_status("getting the list", &status))?.into_inner().entries)
}

/// Reports that the entry `name` was changed. `message` is for people.
pub fn print_change(output: Output, name: &str, message: &str) -> Result<(), Failure> {
    if output.json {
        return output.json(&json!({ "name": name }));
    }
    output.line(message);
    Ok(())
}

/// Prints the entries of one kind.
pub async fn print_list(connection: &Connection, kind: Kind, output: Output) -> Result<(), Failure> {
    print_entries(&list(connection, kind).await?, kind, output)
}

/// Prints access entries, which must all be of this `kind`, as a table or as JSON.
fn print_entries(entries: &[AccessEntry], kind: Kind, output: Output) -> Result<(), Failure> {
    let (plural, headings): (_, &[&str]) = match kind {
        Kind::Token => ("tokens", &["token", "grants", "expires"]),
        Kind::Role => ("roles", &["role", "permissions", "kind"]),
        Kind::Signer => ("signers", &["signer", "public key"]),
        Kind::Machine => ("grants", &["calling machines", "grants"]),
        Kind::Certificate | Kind::Unspecified => ("grants", &["common name", "grants"]),
    };
    if output.json {
        return output.json(&json!({ plural: entries.iter().map(entry_json).collect::<Vec<_>>() }));
    }
    if entries.is_empty() {
        output.line(&format!("there are no {plural}"));
        return Ok(());
    }
    let mut table = output.table(headings);
    for entry in entries {
        let mut row = vec![Cell::new(&entry.name)];
        match kind {
            Kind::Token => {
                let has_expired = entry.expires_us != 0 && system_time(entry.expires_us) <= SystemTime::now();
                let expires = expiry_text(entry.expires_us) + &overlap_text(entry);
                let expires = if has_expired { output.bad(format!("{expires} (expired)")) } else { Cell::new(expires) };
                row.extend([Cell::new(join_or_none(&entry.grants)), expires]);
            }
            Kind::Role => {
                row.extend(
                    [join_or_none(&entry.permissions).as_str(), if entry.built_in { "built in" } else { "custom" }]
                        .map(Cell::new),
                );
            }
            Kind::Signer => row.push(Cell::new(to_hex(&entry.public_key))),
            Kind::Machine | Kind::Certificate | Kind::Unspecified => row.push(Cell::new(join_or_none(&entry.grants))),
        }
        table.add_row(row);
    }
    output.print_table(&table);
    Ok(())
}

/// An access entry for `--json`, with the keys that its kind has. A time of 0 means "none", and becomes null.
fn entry_json(entry: &AccessEntry) -> Value {
    let AccessEntry { name, grants, permissions, built_in, .. } = entry;
    match entry.kind() {
        Kind::Token => {
            let expires = (entry.expires_us != 0).then(|| time_text(entry.expires_us));
            let old_expires = (entry.old_expires_us != 0).then(|| time_text(entry.old_expires_us));
            json!({ "name": name, "grants": grants, "expires": expires, "old_secret_expires": old_expires })
        }
        Kind::Role => json!({ "name": name, "permissions": permissions, "built_in": built_in }),
        Kind::Signer => json!({ "name": name, "public_key": to_hex(&entry.public_key) }),
        Kind::Machine | Kind::Certificate | Kind::Unspecified => json!({ "name": name, "grants": grants }),
    }
}

fn join_or_none(names: &[String]) -> String {
    if names.is_empty() { "none".to_owned() } else { names.join(", ") }
}

fn expiry_text(expires_us: u64) -> String {
    if expires_us == 0 { "never".to_owned() } else { time_text(expires_us) }
}

/// What follows a token's expiry while its former secret works.
fn overlap_text(token: &AccessEntry) -> String {
    match token.old_expires_us {
        0 => String::new(),
        until_us => format!("; its former secret works until {}", time_text(until_us)),
    }
}

fn system_time(time_us: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_micros(time_us.min(TIME_US_MAX))
}

/// A time in UTC, by RFC 3339.
pub fn time_text(time_us: u64) -> String {
    humantime::format_rfc3339_seconds(system_time(time_us)).to_string()
}
