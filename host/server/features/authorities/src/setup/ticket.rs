//! Asks other hosts for this host's credentials, with a join token or a recovery file.

use std::time::Duration;

use anyhow::ensure;
use telegraft_config::managed::{
    AuthorityRole, CaPin, HostCredentials, JoinToken, ManagedAuthority, RecoveryFile, SecretKeys, TokenSecret,
    enrollment::{self, EnrollmentError},
};
use telegraft_ports::chain;
use telegraft_proto::internal::{EnrollReply, EnrollRequest, enrollment_client::EnrollmentClient};
use telegraft_server_base::refusal::Cause;
use telegraft_server_member::calling::refusals;

use super::mistake::mistake;

/// Time limit for connecting, and then for the handshake.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for the answer, which needs a read and a write of the directory.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);

/// What proves to a cluster that this host may enroll, and to this host that it is the right cluster.
pub(super) struct Ticket {
    pub(super) pin: CaPin,
    secret: TokenSecret,
    /// Empty for a recovery file, which also fits a restored cluster.
    cluster_id: String,
    /// What messages call the ticket.
    name: &'static str,
    /// The peer addresses of some members.
    pub(super) addresses: Vec<String>,
}

/// What a cluster gives a host that enrolls.
pub(super) struct EnrollmentResult {
    pub(super) credentials: HostCredentials,
    pub(super) keys: SecretKeys,
}

/// Why one host has given no credentials.
#[derive(Debug)]
pub(super) struct Setback {
    pub(super) kind: SetbackKind,
    /// Begins with the host's address.
    pub(super) message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SetbackKind {
    /// The right cluster refuses the ticket.
    Refused,
    /// The host belongs to another cluster than the ticket.
    OtherCluster,
    /// The host has the same recovery file, and waits for a cluster.
    NoCluster,
    /// No connection was accepted.
    Unreachable,
    /// The host may be a member, and may answer later.
    Other,
}

impl Ticket {
    pub(super) fn from_join_token(token: &JoinToken) -> Self {
        Self {
            pin: token.pin(),
            secret: token.secret().clone(),
            cluster_id: token.cluster_id().to_owned(),
            name: "the join token",
            addresses: token.addresses().to_vec(),
        }
    }

    pub(super) fn from_recovery_file(file: &RecoveryFile) -> Self {
        Self {
            pin: file.client_authority.pin(),
            secret: file.token.clone(),
            cluster_id: String::new(),
            name: "the recovery file",
            addresses: Vec::new(),
        }
    }

    /// Asks one host once. `applicant` describes this host, and gets the ticket's fields.
    pub(super) async fn present(&self, address: &str, applicant: &EnrollRequest) -> Result<EnrollmentResult, Setback> {
        let setback = |kind, why: &str| Setback { kind, message: format!("{address}: {why}") };
        let channel = enrollment::connect(address, self.pin, CONNECT_TIMEOUT).await.map_err(|error| {
            let kind = match error {
                EnrollmentError::Unreachable(_) => SetbackKind::Unreachable,
                EnrollmentError::OtherCluster => SetbackKind::OtherCluster,
                _ => SetbackKind::Other,
            };
            setback(kind, &chain(&error))
        })?;
        let request = EnrollRequest {
            token: self.secret.expose().to_owned(),
            cluster_id: self.cluster_id.clone(),
            ..applicant.clone()
        };
        let mut client = EnrollmentClient::new(channel);
        let answer = tokio::time::timeout(CALL_TIMEOUT, client.enroll(request)).await;
        let reply = answer.map_err(|_| setback(SetbackKind::Other, "it does not answer"))?.map_err(|status| {
            let refusal = refusals::from_status(&status);
            let kind = match refusal.cause {
                Cause::Unauthenticated => SetbackKind::Refused,
                Cause::WrongCluster => SetbackKind::OtherCluster,
                Cause::NoCluster => SetbackKind::NoCluster,
                _ => SetbackKind::Other,
            };
            setback(kind, &refusal.message)
        })?;
        let unusable = |error: anyhow::Error| setback(SetbackKind::Other, &format!("its answer is unusable: {error}"));
        parse_reply(reply.into_inner()).map_err(unusable)
    }

    /// The error that ends the host after these answers of one round. `None` if it should ask again.
    pub(super) fn final_error(&self, setbacks: &[Setback]) -> Option<anyhow::Error> {
        let find = |kind| setbacks.iter().find(|setback| setback.kind == kind);
        // A member whose disk is missing takes itself for a new host, and finds the token with which it once joined.
        let advice = "If this host was a member, check first that its disk is mounted. Otherwise start it with a new join \
                      token, which `telegraft cluster invite` prints";
        if let Some(refusal) = find(SetbackKind::Refused) {
            return Some(mistake(format!("the cluster refuses {} ({}). {advice}", self.name, refusal.message)));
        }
        // One address may have gone to another cluster, so it counts only if no host of the right one has answered.
        if find(SetbackKind::Other).or_else(|| find(SetbackKind::NoCluster)).is_some() {
            return None;
        }
        let stranger = find(SetbackKind::OtherCluster)?;
        Some(mistake(format!("{} is from another cluster, or outdated ({}). {advice}", self.name, stranger.message)))
    }
}

fn parse_reply(reply: EnrollReply) -> anyhow::Result<EnrollmentResult> {
    let client_authority = ManagedAuthority::from_toml(&reply.client_authority)?;
    let peer_authority = ManagedAuthority::from_toml(&reply.peer_authority)?;
    ensure!(client_authority.role() == AuthorityRole::Client, "it has no client CA");
    ensure!(peer_authority.role() == AuthorityRole::Peer, "it has no peer CA");
    ensure!(!reply.name.is_empty(), "it has no name for this host");
    Ok(EnrollmentResult {
        keys: SecretKeys::from_key_file(&reply.secret_keys)?,
        credentials: HostCredentials { name: reply.name, client_authority, peer_authority, founding: None },
    })
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::{
        SetbackKind::{NoCluster, Other, OtherCluster, Refused, Unreachable},
        *,
    };

    #[test]
    fn a_host_gives_up_only_if_its_cluster_refuses_it_or_only_other_clusters_answer() {
        let ticket = Ticket::from_recovery_file(&RecoveryFile::create("shop", SystemTime::now()).unwrap());
        let gives_up = |kinds: &[SetbackKind]| {
            let setbacks: Vec<_> = kinds.iter().map(|kind| Setback { kind: *kind, message: String::new() }).collect();
            ticket.final_error(&setbacks).is_some()
        };
        assert!(gives_up(&[Other, Refused]) && gives_up(&[OtherCluster]) && gives_up(&[Unreachable, OtherCluster]));
        assert!(!gives_up(&[]) && !gives_up(&[Unreachable]));
        assert!(!gives_up(&[OtherCluster, Other]) && !gives_up(&[OtherCluster, NoCluster]));
    }

    #[test]
    fn a_refusal_asks_for_the_disk_before_it_advises_a_new_token() {
        let ticket = Ticket::from_recovery_file(&RecoveryFile::create("shop", SystemTime::now()).unwrap());
        let message = ticket.final_error(&[Setback { kind: Refused, message: String::new() }]).unwrap().to_string();
        assert!(message.find("disk is mounted").unwrap() < message.find("cluster invite").unwrap(), "{message}");
    }
}
