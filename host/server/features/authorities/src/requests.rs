//! Operators' requests about managed certificates. The API has checked their permissions.

use std::{sync::Arc, time::SystemTime};

use telegraft_config::managed::{AuthorityRole, CaPin, JoinToken, ManagedAuthority, RecoveryFile, TokenSecret};
use telegraft_directory::{INVITATION_GRANT, RECOVERY_TOKEN, State, records::CLIENT_AUTHORITY};
use telegraft_ports::{Digest, chain};
use telegraft_proto::{
    internal::{AccessKind, AccessRecord, SealedAuthority, SetRecoveryFile, change_certificates::Change},
    v1::{
        AuthorityInfo, AuthorityKind, AuthorityList, CreatedRecoveryFile, Invitation, ProfileParts,
        RecoveryFileActivation, RestoredRecord, RotateAuthority, restored_record::Result as RestoreResult,
    },
};
use telegraft_server_access::credentials::now_us;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::{machines::DirectoryHandle, requester::Requester};
use telegraft_server_member::host::state::HostState;

use crate::{
    founding::admin_token,
    progress::{announced_generation, pending_hosts},
    store::{AuthorityStore, ROLES, body, descends_from, key_ids, run_blocking, sealed_authority, unseal},
};

/// Default lifetime of an invitation, in seconds.
const INVITATION_LIFETIME_S: u64 = 3_600;
/// How often a rotation is tried. An attempt is repeated only if another change has come first.
const ATTEMPTS_MAX: u32 = 8;
/// Maximum size of the ids of a recovery file's keys, in bytes. The directory stores them.
const KEY_IDS_BYTES_MAX: usize = 16 << 10;

fn pin_of(authority: &SealedAuthority) -> Result<CaPin, Refusal> {
    Digest::try_from(&*authority.pin).map(CaPin).map_err(|_| Refusal::defect("the pin of a stored CA is damaged"))
}

/// The cluster's CAs as this host knows them, with the hosts that do not use them.
pub fn describe(host: &HostState) -> Result<AuthorityList, Refusal> {
    let state = host.directory.current();
    let describe_one = |role| {
        let authority = sealed_authority(&state, role)?;
        Ok::<_, Refusal>(AuthorityInfo {
            generation: authority.generation,
            pin: pin_of(authority)?.to_string(),
            expires_us: authority.expires_us,
            pending_hosts: pending_hosts(host, &state, authority),
            trusts_earlier_cas: authority.is_for_peers && authority.has_earlier_cas,
        })
    };
    Ok(AuthorityList {
        client: Some(describe_one(AuthorityRole::Client)?),
        peer: Some(describe_one(AuthorityRole::Peer)?),
    })
}

/// What a profile has besides its token.
pub fn profile_parts(host: &HostState, store: &AuthorityStore) -> Result<ProfileParts, Refusal> {
    let state = host.directory.current();
    let sealed = sealed_authority(&state, AuthorityRole::Client)?;
    let authority = store.open(&state, AuthorityRole::Client)?;
    let members = state.member_ids();
    // A host that is down does not count. It soon catches up, and an earlier CA may have been stolen.
    let is_behind = |id: &u64| announced_generation(host, *id, sealed).is_some_and(|used| used < sealed.generation);
    let ca = if members.iter().any(is_behind) { authority.trusted_cas() } else { authority.ca().to_owned() };
    let hosts = members.iter().filter_map(|id| state.host(*id)).map(|member| member.client_address.clone()).collect();
    Ok(ProfileParts { hosts, ca })
}

/// The requests of one operator that need the directory's majority.
pub struct AuthorityRequests<'a> {
    /// The cluster's directory.
    pub directory: &'a DirectoryHandle,
    /// Its CAs.
    pub store: &'a AuthorityStore,
    /// The operator.
    pub requester: &'a Requester<'a>,
}

impl AuthorityRequests<'_> {
    async fn current_state(&self) -> Result<Arc<State>, Refusal> {
        self.directory.current_state(self.requester.deadline()).await
    }

    async fn submit(&self, change: Change) -> Result<(), Refusal> {
        self.requester.change_directory(body(change)).await.map(drop)
    }

    async fn replace(&self, state: &State, new: &ManagedAuthority) -> Result<(), Refusal> {
        self.submit(Change::Replace(self.store.replacement(state, new).await?)).await
    }

    /// Rotates a CA, unless it is past the requested generation.
    pub async fn rotate(&self, request: RotateAuthority) -> Result<(), Refusal> {
        let role = match request.kind() {
            AuthorityKind::Client => AuthorityRole::Client,
            AuthorityKind::Peer => AuthorityRole::Peer,
            AuthorityKind::Unspecified => return Err(Refusal::bad_call("`kind` is missing or unknown")),
        };
        let mut state = self.current_state().await?;
        let current_generation = sealed_authority(&state, role)?.generation;
        if request.generation > current_generation {
            return Err(Refusal::bad_call(format!("the CA has only the generation {current_generation}")));
        }
        let replaced_generation = if request.generation == 0 { current_generation } else { request.generation };
        let mut attempt = 1;
        while sealed_authority(&state, role)?.generation == replaced_generation {
            let old = self.store.open(&state, role)?;
            let new = run_blocking("the CA was not rotated", move || old.rotate(SystemTime::now())).await?;
            let Err(refusal) = self.replace(&state, &new).await else { break };
            match self.current_state().await {
                Ok(newer) if newer.managed != state.managed && attempt < ATTEMPTS_MAX => state = newer,
                _ => return Err(refusal),
            }
            attempt += 1;
        }
        Ok(())
    }

    /// Creates an invitation that lasts for `lifetime_s` seconds, or for the default time if that is 0.
    pub async fn invite(&self, lifetime_s: u64) -> Result<Invitation, Refusal> {
        let host = self.requester.host;
        let state = self.current_state().await?;
        let authority = sealed_authority(&state, AuthorityRole::Client)?;
        // A token has room for only a few addresses, so those come first that can answer now.
        let mut members = state.member_ids();
        members.sort_by_key(|id| {
            let is_ready = announced_generation(host, *id, authority).is_some_and(|used| used >= authority.generation);
            (!is_ready, *id != host.id())
        });
        let addresses: Vec<String> =
            members.iter().filter_map(|id| state.host(*id)).map(|member| member.peer_address.clone()).collect();
        let secret = TokenSecret::random();
        let key = secret.sha256().0.to_vec().into();
        let join_token = JoinToken::new(&host.member.cluster_id.to_string(), pin_of(authority)?, secret, &addresses)
            .map_err(|error| Refusal::new(Cause::PreconditionFailed, chain(&*error)))?;

        let name = format!("invitation-{:08x}", rand::random::<u32>());
        let lifetime_s = if lifetime_s == 0 { INVITATION_LIFETIME_S } else { lifetime_s };
        let issued_us = now_us();
        let expires_us = issued_us.saturating_add(lifetime_s.saturating_mul(1_000_000));
        let record = AccessRecord {
            kind: AccessKind::Token.into(),
            name: name.clone(),
            grants: vec![INVITATION_GRANT.to_owned()],
            key,
            issued_us,
            expires_us,
            ..AccessRecord::default()
        };
        self.submit(Change::Invite(record)).await?;
        Ok(Invitation {
            join_token: join_token.encode(),
            name,
            expires_us,
            peer_addresses: join_token.addresses().to_vec(),
        })
    }

    /// Makes the text of a recovery file, whose token does not work yet.
    pub async fn create_recovery_file(&self) -> Result<CreatedRecoveryFile, Refusal> {
        let state = self.current_state().await?;
        let client_authority = self.store.open(&state, AuthorityRole::Client)?;
        let file = RecoveryFile {
            cluster: self.requester.host.member.cluster.clone(),
            secret_keys: self.store.secret_keys().await?,
            token: TokenSecret::random(),
            client_authority,
        };
        let content = file.to_toml().map_err(|error| Refusal::defect("the file cannot be encoded").caused_by(error))?;
        let key_ids =
            key_ids(&file.secret_keys).map_err(|error| Refusal::defect("a key has no id").caused_by(error))?;
        let created = CreatedRecoveryFile { content, token_sha256: file.token.sha256().0.to_vec().into(), key_ids };
        self.requester.always_audited("recovery-file.create", &file.cluster, "", std::future::ready(Ok(created))).await
    }

    /// Makes a recovery file the active one, which ends the token of the previous one.
    pub async fn activate_recovery_file(&self, activation: RecoveryFileActivation) -> Result<(), Refusal> {
        let RecoveryFileActivation { token_sha256, key_ids } = activation;
        if Digest::try_from(&*token_sha256).is_err() {
            return Err(Refusal::bad_call("`token_sha256` must have 32 bytes"));
        }
        if key_ids.iter().map(|id| id.len() + 1).sum::<usize>() > KEY_IDS_BYTES_MAX {
            return Err(Refusal::bad_call("`key_ids` is too long: remove the keys of secrets that nothing needs"));
        }
        sealed_authority(&*self.current_state().await?, AuthorityRole::Client)?;
        let token = Some(admin_token(RECOVERY_TOKEN, &token_sha256));
        self.submit(Change::SetRecoveryFile(SetRecoveryFile { token, key_ids })).await
    }

    /// Encrypts the CAs with the first key of secrets. Does nothing in a cluster without managed certificates.
    pub async fn reencrypt(&self) -> Result<(), Refusal> {
        let state = self.current_state().await?;
        if state.managed.is_none() {
            return Ok(());
        }
        let keys = self.store.keys.fresh().await?;
        for role in ROLES {
            if keys.first_id() != Some(&*sealed_authority(&state, role)?.key_id) {
                self.replace(&state, &self.store.open(&state, role)?).await?;
            }
        }
        Ok(())
    }

    /// Takes the client CA of a backup, if that has come from the cluster's own by rotations. So a restored cluster gets
    /// what is newer than its recovery file, and no other cluster's CA is ever swapped.
    pub async fn restore_client_authority(&self, saved: &SealedAuthority) -> Result<RestoredRecord, Refusal> {
        let record = |result: RestoreResult, reason: &str| RestoredRecord {
            kind: CLIENT_AUTHORITY.to_owned(),
            name: format!("of generation {}", saved.generation),
            result: result.into(),
            reason: reason.to_owned(),
        };
        let state = self.current_state().await?;
        let Some(stored) = state.client_authority() else {
            let reason = "this cluster has no managed certificates: only one from a recovery file gets the CA";
            return Ok(record(RestoreResult::Kept, reason));
        };
        if stored.pin == saved.pin {
            return Ok(record(RestoreResult::Same, ""));
        }
        let saved_authority = match unseal(&self.store.keys.current(), saved) {
            Ok(authority) => authority,
            Err(refusal) => return Ok(record(RestoreResult::Kept, &refusal.message)),
        };
        let own_authority = self.store.open(&state, AuthorityRole::Client)?;
        if descends_from(&own_authority, &saved_authority) {
            return Ok(record(RestoreResult::Kept, "the cluster has rotated it since"));
        }
        if !descends_from(&saved_authority, &own_authority) {
            let reason = "this cluster has an unrelated CA, which its clients trust: clients of the backup's cluster need a \
                          new profile";
            return Ok(record(RestoreResult::Kept, reason));
        }
        self.replace(&state, &saved_authority).await?;
        Ok(record(RestoreResult::Replaced, ""))
    }
}
