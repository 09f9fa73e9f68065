//! Answers a host that enrolls. Its token is checked here, and only here: no setting of access control, such as anonymous
//! grants, has a part in that.

use std::net::SocketAddr;

use prost::Message as _;
use telegraft_config::managed::{AuthorityRole, HostCredentials};
use telegraft_directory::{AccessRecords, Grant, Permission, command_by, is_invitation};
use telegraft_ports::chain;
use telegraft_proto::internal::{
    Actor, EnrollHost, EnrollReply, EnrollRequest, EnrolledName, change_certificates::Change,
};
use telegraft_server_access::credentials::{TOKEN_PROOF, hash_token, now_us};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::machines::DirectoryHandle;

use crate::store::{AuthorityStore, body};

/// Maximum length of an address, a name or an id in a request, in bytes.
const TEXT_BYTES_MAX: usize = 260;

/// Gives a host its credentials, and records that in the audit log. `caller` is where it is connected from.
pub async fn enroll(
    directory: &DirectoryHandle,
    store: &AuthorityStore,
    request: EnrollRequest,
    caller: SocketAddr,
) -> Result<EnrollReply, Refusal> {
    let answer = answer_request(directory, store, request, caller).await;
    // Anybody can call, so refusals go neither to the audit log, nor all to the host's log.
    if let Err(refusal) = &answer
        && directory.host.ports.peer.may_log()
    {
        tracing::warn!(from = %caller, "a host was not enrolled: {}", chain(refusal));
    }
    answer
}

async fn answer_request(
    directory: &DirectoryHandle,
    store: &AuthorityStore,
    request: EnrollRequest,
    caller: SocketAddr,
) -> Result<EnrollReply, Refusal> {
    let EnrollRequest { token, cluster_id, peer_address, folder_id, own_name } = request;
    let host = &directory.host;
    let is_plain = |text: &&String| text.len() <= TEXT_BYTES_MAX && !text.contains(char::is_control);
    if peer_address.is_empty() || ![&peer_address, &folder_id, &own_name].iter().all(is_plain) {
        return Err(Refusal::bad_call("the host's peer address or name is missing or malformed"));
    }
    if !cluster_id.is_empty() && cluster_id != host.member.cluster_id.to_string() {
        let message = "it belongs to another cluster than the one that has made the token, such as a restored copy";
        return Err(Refusal::new(Cause::WrongCluster, message));
    }
    let principal = {
        let no_majority = || Refusal::new(Cause::NotCaughtUp, "it reaches no majority of its cluster");
        let confirmed = host.confirmations.confirm().await.ok_or_else(no_majority)?;
        if confirmed.managed.is_none() {
            return Err(Refusal::new(Cause::StartingOrStopping, "its cluster has not stored its CAs yet"));
        }
        check_token(&confirmed.access, &token, now_us()).map_err(|why| Refusal::new(Cause::Unauthenticated, why))?
    };
    let secret_keys = store.secret_keys().await?;

    let actor = Actor { principal, proof: TOKEN_PROOF.to_owned(), address: caller.to_string() };
    let proposed_name = if own_name.is_empty() { HostCredentials::random_name() } else { own_name };
    let enrollment = body(Change::Enroll(EnrollHost { proposed_name, peer_address, folder_id }));
    let writes = &directory.replica.writes;
    let deadline = writes.deadline(None);
    let (index, reply) = writes.submit(command_by(Some(actor), enrollment), deadline).await?;
    let enrolled = EnrolledName::decode(reply).map_err(|error| Refusal::undecodable("the directory's", error))?;
    // The directory has noted which peer CA the host gets, so it must get no earlier one.
    if !host.directory.wait_until(deadline, |state| state.index >= index).await {
        return Err(Refusal::new(Cause::NotCaughtUp, "it is behind its cluster"));
    }
    let state = host.directory.current();
    let authority_text = |role| {
        let text = store.open(&state, role)?.to_toml();
        text.map_err(|error| Refusal::defect("a CA cannot be encoded").caused_by(error))
    };
    tracing::info!(name = enrolled.name, address = enrolled.peer_address, from = %caller, "a host has enrolled");
    Ok(EnrollReply {
        name: enrolled.name,
        secret_keys: secret_keys.to_key_file(),
        client_authority: authority_text(AuthorityRole::Client)?,
        peer_authority: authority_text(AuthorityRole::Peer)?,
    })
}

/// The name of the token with this secret, or why it enrolls no host. A token with the permission `access` does, because
/// its holder could create an invitation.
fn check_token(access: &AccessRecords, secret: &str, now_us: u64) -> Result<String, &'static str> {
    let hash = hash_token(secret);
    let token = access.token(&hash).ok_or("the token was revoked or replaced, or expired long ago")?;
    let is_former_secret = token.key != hash[..];
    let has_expired =
        if is_former_secret { token.old_expires_us <= now_us } else { (1..=now_us).contains(&token.expires_us) };
    if has_expired {
        return Err("the token has expired");
    }
    let is_admin = token.grants.iter().any(|grant| access.gives_permission(Grant::split(grant), Permission::Access));
    if is_admin || is_invitation(token) { Ok(token.name.clone()) } else { Err("the token is no invitation") }
}

#[cfg(test)]
mod tests {
    use telegraft_directory::INVITATION_GRANT;
    use telegraft_proto::internal::{AccessKind, AccessRecord};

    use super::*;

    /// A token whose secret is its name.
    fn token(name: &str, grant: &str, expires_us: u64) -> AccessRecord {
        AccessRecord {
            kind: AccessKind::Token.into(),
            name: name.to_owned(),
            grants: vec![grant.to_owned()],
            key: hash_token(name).to_vec().into(),
            expires_us,
            ..AccessRecord::default()
        }
    }

    #[test]
    fn only_a_current_invitation_or_an_admin_of_the_cluster_enrolls_a_host() {
        let old_key = hash_token("former").to_vec().into();
        let tokens = [
            token("invited", INVITATION_GRANT, 100),
            AccessRecord { old_key, old_expires_us: 50, ..token("recovery", "admin", 0) },
            token("operator", "operator", 0),
            token("tenant", "admin@shop/*", 0),
        ];
        let access: AccessRecords = tokens.into_iter().collect();
        assert_eq!(check_token(&access, "invited", 99).unwrap(), "invited");
        assert_eq!(check_token(&access, "former", 49).unwrap(), "recovery");
        assert_eq!(check_token(&access, "recovery", u64::MAX).unwrap(), "recovery");
        for (secret, words) in [
            ("invited", "has expired"),
            ("former", "has expired"),
            ("operator", "no invitation"),
            ("tenant", "no invitation"),
            ("unknown", "revoked"),
            ("", "revoked"),
        ] {
            assert!(check_token(&access, secret, 100).unwrap_err().contains(words), "{secret}");
        }
    }
}
