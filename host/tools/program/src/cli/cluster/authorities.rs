//! The CAs of a cluster with managed certificates: how commands show them, and `telegraft cluster rotate-ca`.

use std::cell::Cell;

use clap::Args;
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::Connection,
    failure::Failure,
    output::{Output, format_time},
};
use telegraft_config::managed::CROSS_CERTIFICATES_MAX;
use telegraft_proto::v1::{
    AuthorityInfo, AuthorityKind, AuthorityList, GetAuthorities, RotateAuthority, authorities_client::AuthoritiesClient,
};
use tonic::{Code, Status, transport::Channel};

use super::config::name_hosts;
use crate::cli::moves::repeat_until_done;

/// Both CAs, in the order in which they are shown.
const KINDS: [AuthorityKind; 2] = [AuthorityKind::Client, AuthorityKind::Peer];

/// `telegraft cluster rotate-ca`
#[derive(Args, Debug)]
pub struct RotateArgs {
    /// Replace the CA of the certificates that hosts present to each other [default: both CAs]
    #[arg(long)]
    peers: bool,
    /// Replace the CA of the certificates that hosts present to clients [default: both CAs]
    #[arg(long)]
    clients: bool,
}

impl RotateArgs {
    fn kinds(&self) -> &'static [AuthorityKind] {
        if self.clients == self.peers {
            &KINDS
        } else if self.clients {
            &[AuthorityKind::Client]
        } else {
            &[AuthorityKind::Peer]
        }
    }
}

/// A client for the CAs, and for the credentials that come from them.
pub fn client(connection: &Connection) -> AuthoritiesClient<Channel> {
    AuthoritiesClient::new(connection.channel.clone())
}

/// Replaces the failure of a call that the host's release does not know.
pub fn explain_older_host(failure: Failure) -> Failure {
    if failure.has_code(Code::Unimplemented) {
        Failure::refused("this host's version has no managed certificates: upgrade all hosts first")
    } else {
        failure
    }
}

/// Fetches the CAs, as the connected host knows them. Fails in a cluster without managed certificates.
pub async fn fetch(connection: &Connection) -> Result<AuthorityList, Status> {
    Ok(client(connection).get(connection.request(GetAuthorities {})).await?.into_inner())
}

/// Replaces the chosen CAs, and waits until the hosts use the new ones.
pub async fn rotate(connection: &Connection, args: &RotateArgs, output: Output) -> Result<(), Failure> {
    let unread = |status: Status| explain_older_host(Failure::from_read_status("reading the CAs", &status));
    // After a failure of this call, it is certain that nothing has changed.
    fetch(connection).await.map_err(unread)?;
    let rotations: Vec<Rotation> = args.kinds().iter().copied().map(Rotation::new).collect();
    let last_list = Cell::new(AuthorityList::default());
    let step = async |_: bool| {
        let list = fetch(connection).await?;
        let has_begun = rotations.iter().any(|rotation| rotation.replaced_generation.get().is_some());
        if !has_begun && let Some(obstacle) = describe_obstacle(&list, args.kinds()) {
            return Ok(Some(obstacle));
        }
        let mut remaining_work = Vec::new();
        for rotation in &rotations {
            remaining_work.extend(rotation.advance(connection, &list).await?);
        }
        last_list.set(list);
        Ok((!remaining_work.is_empty()).then(|| remaining_work.join("; ")))
    };
    repeat_until_done(connection, "rotating the CA", "cluster hosts", step, output).await?;
    print_rotation(&last_list.take(), args.kinds(), output)
}

/// Why a command that rotates these CAs cannot begin; `None` if it can.
///
/// The peer CA is rotated only when its previous rotation is complete. The client CA of the same command waits with it,
/// so a command that is interrupted and repeated while a host is down adds no further CAs.
fn describe_obstacle(list: &AuthorityList, kinds: &[AuthorityKind]) -> Option<String> {
    let peer_authority = authority_of(list, AuthorityKind::Peer);
    if !kinds.contains(&AuthorityKind::Peer) || !peer_authority.trusts_earlier_cas {
        return None;
    }
    let awaited = describe_wait(&peer_authority)?;
    let advice = if kinds.contains(&AuthorityKind::Client) { "; `--clients` rotates the client CA now" } else { "" };
    Some(format!("peer CA: before the next rotation, waiting for {awaited}{advice}"))
}

/// The rotation of one CA by this command. Success always means a CA that is newer than the command, as a leak demands.
struct Rotation {
    kind: AuthorityKind,
    /// The generation that this command replaces. `None` until the rotation has begun.
    replaced_generation: Cell<Option<u64>>,
}

impl Rotation {
    fn new(kind: AuthorityKind) -> Self {
        Self { kind, replaced_generation: Cell::new(None) }
    }

    /// Makes the next step, and describes what is left; `None` if nothing is.
    async fn advance(&self, connection: &Connection, list: &AuthorityList) -> Result<Option<String>, Status> {
        let name = kind_name(self.kind);
        let mut authority = authority_of(list, self.kind);
        let generation = self.replaced_generation.get().unwrap_or(authority.generation);
        self.replaced_generation.set(Some(generation));
        if authority.generation > generation {
            // A host that is down needs no earlier client CA to return, so nothing is left to do for it.
            if self.kind == AuthorityKind::Client && !authority.pending_hosts.is_empty() {
                let hosts = connection.status(false).await?.hosts;
                authority.pending_hosts.retain(|id| !hosts.iter().any(|host| host.host_id == *id && !host.connected));
            }
            return Ok(describe_wait(&authority).map(|awaited| format!("{name} CA: waiting for {awaited}")));
        }
        // The request names the generation, so a repetition changes nothing.
        let request = RotateAuthority { kind: self.kind.into(), generation };
        client(connection).rotate(connection.request(request)).await?;
        Ok(Some(format!("{name} CA: waiting for the hosts to get the new one")))
    }
}

fn authority_of(list: &AuthorityList, kind: AuthorityKind) -> AuthorityInfo {
    let authority = if kind == AuthorityKind::Peer { &list.peer } else { &list.client };
    authority.clone().unwrap_or_default()
}

fn kind_name(kind: AuthorityKind) -> &'static str {
    if kind == AuthorityKind::Peer { "peer" } else { "client" }
}

/// Whether the last rotation may be incomplete. Nobody knows which client CA a host has while it is down.
fn may_be_in_rotation(authority: &AuthorityInfo, kind: AuthorityKind) -> bool {
    if kind == AuthorityKind::Peer {
        authority.trusts_earlier_cas
    } else {
        authority.generation > 1 && !authority.pending_hosts.is_empty()
    }
}

/// What a rotation of this CA waits for; `None` if it is complete.
fn describe_wait(authority: &AuthorityInfo) -> Option<String> {
    if !authority.pending_hosts.is_empty() {
        return Some(format!("{} (start or remove a host that is down)", name_hosts(&authority.pending_hosts)));
    }
    authority.trusts_earlier_cas.then(|| "the hosts to stop trusting the earlier CA".to_owned())
}

fn print_rotation(list: &AuthorityList, rotated: &[AuthorityKind], output: Output) -> Result<(), Failure> {
    if output.json {
        let names: Vec<&str> = rotated.iter().copied().map(kind_name).collect();
        return output.json(&json!({ "rotated": names, "authorities": to_json(list) }));
    }
    for kind in rotated.iter().copied() {
        let authority = authority_of(list, kind);
        let new_ca = format!("the new {} CA (generation {})", kind_name(kind), authority.generation);
        if authority.pending_hosts.is_empty() {
            output.line(&format!("all hosts use {new_ca}"));
        } else {
            let absent_hosts = name_hosts(&authority.pending_hosts);
            output.line(&format!("the hosts that are up use {new_ca}; {absent_hosts} will get it on returning"));
        }
    }
    if rotated.contains(&AuthorityKind::Client) {
        output.line(&format!(
            "Profiles, applications and join tokens with an earlier CA keep working for {CROSS_CERTIFICATES_MAX} \
             rotations, but trust that CA until they get the new one:\n  \
             telegraft cluster profile FILE          updates a profile; with a folder, also its ca.pem\n  \
             telegraft cluster recovery-file FILE    writes a recovery file with the new CA"
        ));
    } else {
        output.line("Clients need no change.");
    }
    Ok(())
}

/// Both CAs, for programs.
pub fn to_json(list: &AuthorityList) -> Value {
    let mut object = json!({});
    for kind in KINDS {
        let authority = authority_of(list, kind);
        object[kind_name(kind)] = json!({
            "generation": authority.generation, "pin": authority.pin, "expires": format_time(authority.expires_us),
            "pending_hosts": authority.pending_hosts, "trusts_earlier_cas": authority.trusts_earlier_cas,
        });
    }
    object
}

/// Prints a line for each CA.
pub fn print(list: &AuthorityList, output: Output) {
    for kind in KINDS {
        let authority = authority_of(list, kind);
        let rotation = match describe_wait(&authority) {
            Some(awaited) if may_be_in_rotation(&authority, kind) => format!("; waiting for {awaited}"),
            _ => String::new(),
        };
        output.line(&format!(
            "{} CA: generation {}, valid until {}{rotation}",
            kind_name(kind),
            authority.generation,
            format_time(authority.expires_us)
        ));
    }
}
