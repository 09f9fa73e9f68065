//! The commands of [managed certificates](crate::managed), and what the audit log says of them.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use telegraft_ports::{Code, Outcome, Rejection};
use telegraft_proto::internal::{
    AccessKind, AccessRecord, Ending, EnrollHost, EnrolledName, FoundAuthorities, HostRecord, ManagedCertificates,
    RecoveryFileRecord, ReplaceAuthority, SetRecoveryFile, change_certificates::Change,
};

use crate::{
    access::is_invitation, audit::AuditEvent, configuration::ACCESS_REQUIRED_KEY, features::ClusterFeature,
    managed::RECOVERY_TOKEN, state::State, tombstones::tombstone_key,
};

/// Maximum number of names whose hosts have not joined. A host whose name is dropped enrolls again.
const ENROLLED_NAMES_MAX: usize = 64;

fn refuse<T>(code: Code, message: &str) -> Result<T, Rejection> {
    Err(Rejection::module(code, message))
}

/// Applies the command `ChangeCertificates`. Only an enrollment has a reply.
pub(crate) fn change(state: &mut State, change: Change) -> Outcome {
    // Work on a copy, so that a refused command changes nothing.
    let mut next = state.clone();
    let mut reply = Bytes::new();
    match change {
        Change::Found(found) => found_authorities(&mut next, found)?,
        _ if next.managed.is_none() => return Err(not_managed()),
        Change::Replace(replacement) => replace_authority(&mut next, replacement)?,
        Change::Invite(invitation) => next.access.put_invitation(invitation)?,
        Change::RemoveInvitations(expired_before_us) => remove_invitations(&mut next, expired_before_us)?,
        Change::Enroll(request) => reply = enroll(&mut next, request)?.encode_to_vec().into(),
        Change::SetRecoveryFile(file) => set_recovery_file(&mut next, file)?,
    }
    *state = next;
    Ok(reply)
}

fn not_managed() -> Rejection {
    Rejection::module(Code::FailedPrecondition, "this cluster has no managed certificates")
}

fn managed_mut(state: &mut State) -> Result<&mut ManagedCertificates, Rejection> {
    state.managed.as_mut().map(Arc::make_mut).ok_or_else(not_managed)
}

/// Stores the first CAs together with the first tokens, so that no token of a recovery file is ever taken for revoked.
fn found_authorities(state: &mut State, found: FoundAuthorities) -> Result<(), Rejection> {
    let FoundAuthorities { client, peer, tokens, access_required, recovery_key_ids } = found;
    if !state.supports(ClusterFeature::ManagedCertificates) {
        return refuse(Code::FailedPrecondition, "managed certificates need all hosts to run this version");
    }
    if state.managed.is_some() {
        return refuse(Code::AlreadyExists, "this cluster has managed certificates already");
    }
    if client.is_none() || peer.is_none() {
        return refuse(Code::InvalidArgument, "a cluster needs a client CA and a peer CA");
    }
    let recovery_token = tokens.iter().find(|token| token.name == RECOVERY_TOKEN);
    let recovery_file = recovery_token.map(|token| recovery_file_record(token, recovery_key_ids));
    state.managed =
        Some(Arc::new(ManagedCertificates { client, peer, recovery_file, ..ManagedCertificates::default() }));
    for mut token in tokens {
        // A cluster that moves may have a token with this name, whose holder must not be locked out.
        if state.access.get(AccessKind::Token, &token.name).is_some() {
            token.name = format!("{}-{}", token.name, state.index);
        }
        state.access.put(token)?;
    }
    if let Some(is_required) = access_required
        && !state.configuration.values().contains_key(ACCESS_REQUIRED_KEY)
    {
        state.set_configuration(ACCESS_REQUIRED_KEY, Some(&is_required.to_string()));
    }
    Ok(())
}

/// Stores a CA that was rotated, has retired its predecessors, was restored, or was encrypted with another key.
fn replace_authority(state: &mut State, replacement: ReplaceAuthority) -> Result<(), Rejection> {
    let ReplaceAuthority { authority, replaces, removal_index, ready_hosts } = replacement;
    let Some(new) = authority else { return refuse(Code::InvalidArgument, "the CA is missing") };
    let stored = if new.is_for_peers { state.peer_authority() } else { state.client_authority() };
    let Some(old) = stored.filter(|old| old.encrypted == replaces).cloned() else {
        return refuse(Code::Aborted, "the CA was changed at the same time: try again");
    };
    let retires = old.has_earlier_cas && !new.has_earlier_cas;
    if retires && (ready_hosts != state.member_ids() || !state.returning_hosts().is_empty()) {
        return refuse(Code::Aborted, "a host may still need an earlier CA");
    }
    let managed = managed_mut(state)?;
    if retires {
        // These hosts have credentials that no longer work. Admitted by a call in flight, they would be locked out.
        managed.enrolled_names.retain(|enrolled| enrolled.peer_generation == new.generation);
    }
    if !new.is_for_peers {
        managed.client = Some(new);
        return Ok(());
    }
    // A host that was removed after the caller's check may get this entry, and so needs another rotation.
    if new.generation > old.generation && removal_index == managed.removal_index {
        managed.removal_index = 0;
    }
    managed.peer = Some(new);
    Ok(())
}

/// Removes the invitations that have expired before a time. They leave no tombstones, because no backup has them.
fn remove_invitations(state: &mut State, expired_before_us: u64) -> Result<(), Rejection> {
    let invitations = state.access.list(AccessKind::Token).filter(|token| is_invitation(token));
    let expired = invitations.filter(|token| (1..expired_before_us).contains(&token.expires_us));
    let names: Vec<String> = expired.map(|token| token.name.clone()).collect();
    names.iter().try_for_each(|name| state.access.remove(AccessKind::Token, name))
}

/// Chooses the name of a host: that of the member which it is or has been, the one that its address has got before, or
/// the proposed one.
fn enroll(state: &mut State, request: EnrollHost) -> Result<EnrolledName, Rejection> {
    let EnrollHost { proposed_name, peer_address, folder_id } = request;
    let has_folder = |host: &&Arc<HostRecord>| !folder_id.is_empty() && host.folder_id == folder_id;
    let has_address = |host: &&Arc<HostRecord>| host.peer_address == peer_address;
    let member = state.present_hosts().find(has_folder).or_else(|| state.present_hosts().find(has_address));
    let member_name = member.map(|member| member.certificate_name.clone()).unwrap_or_default();
    let peer_generation = state.peer_authority().map_or(0, |authority| authority.generation);
    let mut enrolled = EnrolledName { name: proposed_name, peer_address, peer_generation, former_host_id: 0 };
    if !member_name.is_empty() {
        return Ok(EnrolledName { name: member_name, ..enrolled });
    }
    let names = &mut managed_mut(state)?.enrolled_names;
    if let Some(position) = names.iter().position(|known| known.peer_address == enrolled.peer_address) {
        enrolled = EnrolledName { peer_generation, ..names.remove(position) };
    }
    if names.len() >= ENROLLED_NAMES_MAX
        && let Some(oldest) = names.iter().position(|known| known.former_host_id == 0)
    {
        names.remove(oldest);
    }
    names.push(enrolled.clone());
    Ok(enrolled)
}

fn recovery_file_record(token: &AccessRecord, key_ids: Vec<String>) -> RecoveryFileRecord {
    // Decoded bytes share their memory with the whole batch of entries, and would keep it alive.
    RecoveryFileRecord { token_sha256: Bytes::copy_from_slice(&token.key), key_ids }
}

/// Records a recovery file, and creates its token or replaces that without an overlap.
fn set_recovery_file(state: &mut State, file: SetRecoveryFile) -> Result<(), Rejection> {
    let Some(token) = file.token else { return refuse(Code::InvalidArgument, "the token is missing") };
    managed_mut(state)?.recovery_file = Some(recovery_file_record(&token, file.key_ids));
    if state.access.get(AccessKind::Token, RECOVERY_TOKEN).is_some_and(|known| known.key == token.key) {
        return Ok(());
    }
    state.access.restore(AccessRecord { kind: AccessKind::Token.into(), name: RECOVERY_TOKEN.to_owned(), ..token })?;
    let record = tombstone_key("token", RECOVERY_TOKEN);
    state.put_tombstone(Ending { record, is_removed: false, index: state.index });
    Ok(())
}

/// What a successful command has done, for the audit log.
pub(crate) fn describe(before: &State, after: &State, change: &Change, reply: &Bytes) -> Vec<AuditEvent> {
    match change {
        Change::Found(_) => {
            let mut events = vec![AuditEvent::new("ca.create", after.name.clone(), String::new())];
            events.extend(describe_tokens(before, after));
            events
        }
        Change::Invite(_) | Change::SetRecoveryFile(_) => describe_tokens(before, after),
        Change::Replace(replacement) => Vec::from_iter(describe_replacement(before, replacement)),
        Change::Enroll(_) => {
            let enrolled = EnrolledName::decode(reply.clone()).unwrap_or_default();
            vec![AuditEvent::new("host.enroll", enrolled.name, enrolled.peer_address)]
        }
        Change::RemoveInvitations(_) => Vec::new(),
    }
}

/// One event for each token that is new, or has another secret.
fn describe_tokens(before: &State, after: &State) -> Vec<AuditEvent> {
    let describe_token = |token: &AccessRecord| {
        let action = match before.access.get(AccessKind::Token, &token.name) {
            None => "token.create",
            Some(old) if old.key != token.key => "token.rotate",
            Some(_) => return None,
        };
        Some(AuditEvent::new(action, token.name.clone(), token.grants.join(", ")))
    };
    after.access.list(AccessKind::Token).filter_map(describe_token).collect()
}

fn describe_replacement(before: &State, replacement: &ReplaceAuthority) -> Option<AuditEvent> {
    let new = replacement.authority.as_ref()?;
    let old = if new.is_for_peers { before.peer_authority() } else { before.client_authority() }?;
    let action = if new.pin != old.pin {
        "ca.rotate"
    } else if new.has_earlier_cas != old.has_earlier_cas {
        "ca.retire"
    } else {
        "ca.reencrypt"
    };
    let target = if new.is_for_peers { "peer" } else { "client" };
    Some(AuditEvent::new(action, target.to_owned(), format!("generation {}", new.generation)))
}

#[cfg(test)]
mod tests;
