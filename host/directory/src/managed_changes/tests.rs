//! Tests of the rules of managed certificates, through the directory's commands.

use telegraft_proto::internal::{
    AdmitHost, ChangeCertificates, DirectoryState, FoundCluster, HostState, RestoreRecords, SealedAuthority,
    SetHostState, directory_command::Body,
};

use super::*;
use crate::{FEATURE_LEVEL, Grant, INVITATION_GRANT, Permission, records};

fn host(folder: &str, address: &str, name: &str) -> HostRecord {
    HostRecord {
        folder_id: folder.to_owned(),
        client_address: format!("{address}:7400"),
        peer_address: format!("{address}:7401"),
        certificate_name: name.to_owned(),
        level: FEATURE_LEVEL,
        ..HostRecord::default()
    }
}

fn token(name: &str, grant: &str, key: u8) -> AccessRecord {
    AccessRecord {
        kind: AccessKind::Token.into(),
        name: name.to_owned(),
        grants: vec![grant.to_owned()],
        key: vec![key; 32].into(),
        ..AccessRecord::default()
    }
}

fn authority(is_for_peers: bool, generation: u8, has_earlier_cas: bool) -> SealedAuthority {
    SealedAuthority {
        is_for_peers,
        generation: generation.into(),
        pin: vec![generation].into(),
        has_earlier_cas,
        encrypted: vec![generation, has_earlier_cas.into()].into(),
        ..SealedAuthority::default()
    }
}

fn run(state: &mut State, change: Change) -> Result<(), Code> {
    let body = Body::ChangeCertificates(ChangeCertificates { change: Some(change) });
    state.try_command(body).map_err(|rejection| rejection.code())
}

fn founding() -> FoundAuthorities {
    FoundAuthorities {
        client: Some(authority(false, 1, false)),
        peer: Some(authority(true, 1, false)),
        tokens: vec![token("admin", "admin", 1), token(RECOVERY_TOKEN, "admin", 2)],
        access_required: None,
        recovery_key_ids: vec!["first".to_owned()],
    }
}

fn unmanaged_cluster() -> State {
    let mut state = State::default();
    let hosts = vec![HostRecord { id: 1, ..host("f1", "one", "first") }];
    let found = FoundCluster { cluster_id: "c".into(), name: "test".into(), hosts, founder: 1 };
    state.try_command(Body::FoundCluster(found)).unwrap();
    state
}

/// A cluster with the hosts 1 and 2, whose names are `first` and `second`.
fn cluster() -> State {
    let mut state = unmanaged_cluster();
    run(&mut state, Change::Found(founding())).unwrap();
    enroll_at(&mut state, "two", "second");
    admit(&mut state, host("f2", "two", "second")).unwrap();
    state
}

/// Enrolls a host, and returns the name that the audit log has of it.
fn enroll_at(state: &mut State, address: &str, proposed_name: &str) -> String {
    let peer_address = format!("{address}:7401");
    let request = EnrollHost { proposed_name: proposed_name.to_owned(), peer_address, folder_id: String::new() };
    run(state, Change::Enroll(request)).unwrap();
    let record = state.audit.after(0).last().unwrap();
    assert_eq!(record.action, "host.enroll");
    record.target.clone()
}

fn admit(state: &mut State, host: HostRecord) -> Result<(), Code> {
    state.try_command(Body::AdmitHost(AdmitHost { host: Some(host) })).map_err(|rejection| rejection.code())
}

fn remove(state: &mut State, host_id: u64, reason: &str) {
    let removal =
        SetHostState { host_id, state: HostState::Removed.into(), reason: reason.into(), ..SetHostState::default() };
    state.try_command(Body::SetHostState(removal)).unwrap();
}

fn replacement(state: &State, new: SealedAuthority) -> ReplaceAuthority {
    ReplaceAuthority {
        authority: Some(new),
        replaces: state.peer_authority().unwrap().encrypted.clone(),
        removal_index: removal_index(state),
        ready_hosts: state.member_ids(),
    }
}

fn replace_peer_ca(state: &mut State, generation: u8, has_earlier_cas: bool) -> Result<(), Code> {
    let replacement = replacement(state, authority(true, generation, has_earlier_cas));
    run(state, Change::Replace(replacement))
}

fn removal_index(state: &State) -> u64 {
    state.managed.as_ref().unwrap().removal_index
}

#[test]
fn a_cluster_that_moves_keeps_its_tokens_and_its_access_control() {
    let mut state = unmanaged_cluster();
    assert_eq!(run(&mut state, Change::RemoveInvitations(1)), Err(Code::FailedPrecondition));
    state.try_command(Body::PutAccess(token("admin", "read", 9))).unwrap();
    run(&mut state, Change::Found(FoundAuthorities { access_required: Some(false), ..founding() })).unwrap();
    assert_eq!(state.access.token(&[9; 32]).unwrap().name, "admin");
    assert_eq!(state.access.token(&[1; 32]).unwrap().grants, ["admin"]);
    assert_eq!(state.configuration.values()[ACCESS_REQUIRED_KEY], "false");
    assert_eq!(run(&mut state, Change::Found(founding())), Err(Code::AlreadyExists));
    assert_eq!(State::from(DirectoryState::from(&state)).managed, state.managed);
}

#[test]
fn only_an_enrolled_name_joins_and_a_repeated_enrollment_keeps_it() {
    let mut state = cluster();
    assert_eq!(admit(&mut state, host("f3", "three", "forged")), Err(Code::Unauthenticated));
    assert_eq!(enroll_at(&mut state, "three", "third"), "third");
    assert_eq!(enroll_at(&mut state, "three", "other"), "third");
    admit(&mut state, host("f3", "three", "third")).unwrap();
    assert_eq!(enroll_at(&mut state, "three", "other"), "third", "the member's name");
    assert!(state.managed.as_ref().unwrap().enrolled_names.is_empty());
}

#[test]
fn a_removed_host_loses_its_name_and_causes_a_rotation() {
    let mut state = cluster();
    enroll_at(&mut state, "three", "third");
    admit(&mut state, host("f3", "three", "third")).unwrap();
    remove(&mut state, 2, "");
    assert_eq!(admit(&mut state, host("new", "two", "second")), Err(Code::Unauthenticated));

    let checked_earlier = replacement(&state, authority(true, 2, true));
    remove(&mut state, 3, "");
    run(&mut state, Change::Replace(checked_earlier.clone())).unwrap();
    assert_ne!(removal_index(&state), 0, "host 3 may have got the new CA");
    assert_eq!(run(&mut state, Change::Replace(checked_earlier)), Err(Code::Aborted));
    replace_peer_ca(&mut state, 3, true).unwrap();
    assert_eq!(removal_index(&state), 0);
}

#[test]
fn a_host_that_replaces_itself_keeps_its_name_and_its_ca() {
    let mut state = cluster();
    replace_peer_ca(&mut state, 2, true).unwrap();
    remove(&mut state, 2, "to be replaced");
    assert_eq!(removal_index(&state), 0);
    assert_eq!(replace_peer_ca(&mut state, 2, false), Err(Code::Aborted));

    let mut given_up = state.clone();
    remove(&mut given_up, 2, "");
    assert!(given_up.returning_hosts().is_empty());
    assert_ne!(removal_index(&given_up), 0);

    admit(&mut state, host("new", "two", "second")).unwrap();
    replace_peer_ca(&mut state, 2, false).unwrap();
}

#[test]
fn a_retirement_locks_out_no_host_that_joins_meanwhile() {
    let mut state = cluster();
    enroll_at(&mut state, "three", "third");
    enroll_at(&mut state, "four", "fourth");
    replace_peer_ca(&mut state, 2, true).unwrap();
    enroll_at(&mut state, "five", "fifth");
    let checked_earlier = replacement(&state, authority(true, 2, false));
    admit(&mut state, host("f3", "three", "third")).unwrap();
    assert_eq!(run(&mut state, Change::Replace(checked_earlier)), Err(Code::Aborted));

    replace_peer_ca(&mut state, 2, false).unwrap();
    assert_eq!(admit(&mut state, host("f4", "four", "fourth")), Err(Code::Unauthenticated));
    admit(&mut state, host("f5", "five", "fifth")).unwrap();
}

#[test]
fn an_invitation_gives_no_permission_is_in_no_backup_and_is_removed_after_its_expiry() {
    let mut state = cluster();
    let invitation = AccessRecord { expires_us: 10, ..token("invitation-1", INVITATION_GRANT, 7) };
    assert!(state.try_command(Body::PutAccess(invitation.clone())).is_err());
    assert_eq!(run(&mut state, Change::Invite(token("invitation-2", "admin", 8))), Err(Code::InvalidArgument));
    run(&mut state, Change::Invite(invitation)).unwrap();
    assert!(!state.access.gives_permission(Grant::split(INVITATION_GRANT), Permission::Describe));

    let saved = records::from_state(&state, |_| String::new());
    assert_eq!(Vec::from_iter(saved.access.iter().map(|token| &*token.name)), ["admin", RECOVERY_TOKEN]);
    assert_eq!(saved.client_authority.as_ref(), state.client_authority());

    run(&mut state, Change::RemoveInvitations(10)).unwrap();
    assert!(state.access.token(&[7; 32]).is_some());
    run(&mut state, Change::RemoveInvitations(u64::MAX)).unwrap();
    assert_eq!(state.access.list(AccessKind::Token).count(), 2);
}

#[test]
fn only_a_new_recovery_file_replaces_its_token() {
    let mut state = cluster();
    let access = vec![token(RECOVERY_TOKEN, "admin", 5)];
    let restore = RestoreRecords { access, replace: true, ..RestoreRecords::default() };
    state.try_command(Body::RestoreRecords(restore)).unwrap();
    assert!(state.access.token(&[2; 32]).is_some() && state.access.token(&[5; 32]).is_none());
    assert_eq!(state.recovery_file().unwrap().key_ids, ["first"]);
    assert!(state.is_recovery_secret(&[2; 32]) && !state.is_recovery_secret(&[1; 32]));

    let new_file = |key| {
        Change::SetRecoveryFile(SetRecoveryFile {
            token: Some(token("", "admin", key)),
            key_ids: vec!["second".to_owned()],
        })
    };
    run(&mut state, new_file(6)).unwrap();
    run(&mut state, new_file(6)).unwrap();
    assert_eq!(state.recovery_file().unwrap().key_ids, ["second"]);
    assert!(state.is_recovery_secret(&[6; 32]) && !state.is_recovery_secret(&[2; 32]));
    assert_eq!(state.access.token(&[6; 32]).unwrap().name, RECOVERY_TOKEN);
    assert!(state.access.token(&[2; 32]).is_none());
    assert_eq!(state.audit.after(0).filter(|record| record.action == "token.rotate").count(), 1);
    assert!(run(&mut state, new_file(1)).is_err(), "the secret of `admin`");
}
