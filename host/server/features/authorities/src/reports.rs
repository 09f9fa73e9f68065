//! The conditions and metrics of managed certificates.

use telegraft_conditions::{
    Condition, Subject,
    kinds::security::{CA_ROTATION_WAITING, HOST_NOT_ENROLLED, RECOVERY_FILE_OUTDATED, SECRET_KEY_MISSING},
};
use telegraft_proto::internal::{RuleKind, SealedAuthority};
use telegraft_server_base::telemetry::page::{Page, labels};
use telegraft_server_member::host::state::HostState;

use crate::{
    progress::{announced_generation, pending_hosts},
    store::{AuthorityStore, ROLES, role_name, sealed_authority},
};

/// What this host lacks of its cluster's managed certificates, if anything.
pub(crate) fn host_condition(host: &HostState, store: &AuthorityStore) -> Option<Condition> {
    let state = host.directory.current();
    let authorities = [state.client_authority()?, state.peer_authority()?];
    if store.own.is_none() {
        let message = "this host has no managed certificates, although its cluster has: restart it with `--join` and a \
                       token from `telegraft cluster invite`";
        return Some(Condition::new(&HOST_NOT_ENROLLED, Subject::Host, message));
    }
    let keys = store.keys.current();
    let key_id = &authorities.into_iter().find(|authority| !keys.has_key(&authority.key_id))?.key_id;
    let message = format!(
        "this host lacks the key {key_id} of the cluster's CAs. Give all hosts the same keys of secrets; if that key is no \
         longer wanted, run `telegraft secret reencrypt`"
    );
    Some(Condition::new(&SECRET_KEY_MISSING, Subject::Host, message))
}

/// Whether a CA or a secret is encrypted with a key that the active recovery file lacks.
pub(crate) fn recovery_file_condition(host: &HostState, store: &AuthorityStore) -> Option<Condition> {
    let state = host.directory.current();
    let file = state.recovery_file().filter(|file| !file.key_ids.is_empty())?;
    let authorities = [state.client_authority()?, state.peer_authority()?];
    let secrets = state.rules_for_operators(RuleKind::Secret, None);
    let of_authorities = authorities.into_iter().map(|authority| &authority.key_id);
    let mut used_key_ids = of_authorities.chain(secrets.into_iter().map(|secret| &secret.key_id));
    // A new file would not have a key that this host lacks either. That has a condition of its own.
    let keys = store.keys.current();
    let key_id = used_key_ids.find(|id| !file.key_ids.contains(*id) && keys.has_key(id))?;
    let message = format!(
        "the recovery file lacks the key of secrets {key_id}, so it cannot restore what is encrypted with that key: write a \
         new one with `telegraft cluster recovery-file FILE`"
    );
    Some(Condition::new(&RECOVERY_FILE_OUTDATED, Subject::Cluster, message))
}

/// One condition for each host that keeps the cluster from retiring its earlier peer CAs.
pub(crate) fn rotation_conditions(host: &HostState) -> Vec<Condition> {
    let state = host.directory.current();
    let Some(authority) = state.peer_authority().filter(|authority| authority.has_earlier_cas) else {
        return Vec::new();
    };
    let describe = |id| {
        let why = match announced_generation(host, id, authority) {
            _ if state.host(id).is_none() => {
                format!("is being replaced. If it will not return, run `telegraft cluster remove {id}`")
            }
            None => "is down. Start it, or remove it from the cluster".to_owned(),
            Some(0) => {
                "presents no managed certificate to other hosts. Once all hosts have enrolled, remove `tls.folder` \
                        and the files of `tls.peer` from its configuration"
                    .to_owned()
            }
            Some(_) => "has not switched to the current one yet".to_owned(),
        };
        let message = format!("the cluster still trusts an earlier peer CA, because host {id} {why}");
        Condition::new(&CA_ROTATION_WAITING, Subject::Peer(id), message)
    };
    pending_hosts(host, &state, authority).into_iter().map(describe).collect()
}

/// Adds the metrics of the cluster's CAs, and of this host's renewals.
pub(crate) fn add_metrics(host: &HostState, store: &AuthorityStore, page: &mut Page) {
    let state = host.directory.current();
    let mut add_metric = |name: &str, help: &str, value: &dyn Fn(&SealedAuthority) -> u64| {
        let of_role = |role| Some((labels(&[("ca", role_name(role))]), value(sealed_authority(&state, role).ok()?)));
        page.add_labeled_metric(name, help, ROLES.into_iter().filter_map(of_role));
    };
    add_metric("telegraft_ca_generation", "The number of a managed CA. Each rotation adds one.", &|ca| ca.generation);
    add_metric(
        "telegraft_ca_expiry_timestamp_seconds",
        "When a managed CA expires. The cluster rotates it long before.",
        &|ca| ca.expires_us / 1_000_000,
    );
    add_metric("telegraft_ca_pending_hosts", "Members that are down, or do not use a managed CA yet.", &|ca| {
        pending_hosts(host, &state, ca).len() as u64
    });
    let renewals = store.own.as_ref().map_or(0, |own| own.renewals());
    page.add_metric("telegraft_tls_renewals_total", "Renewals of this host's managed certificates.", renewals);
}
