//! The tokens of users who have signed in to a project. A token is an encrypted [`Login`], and has no grants: each call
//! gets them from the project's present rules. It is bound to the cluster's id, because a restored cluster cannot know
//! which logins have ended.

use std::{collections::HashMap, sync::Arc};

use parking_lot::Mutex;
use prost::Message as _;
use telegraft_config::settings::TEST_USER_PREFIX;
use telegraft_directory::{Confirmation, RecordsVersion};
use telegraft_proto::{
    internal::{Actor, Identity, Login},
    v1::{Project, SignInRules},
};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::host::{
    confirmations::{Confirmations, ConfirmedDirectory, unconfirmed},
    state::HostState,
};
use telegraft_site::{
    groups::{self, Candidate},
    sign_in::{DAY_US, allows, is_within, issuer_of_ids},
};

use crate::credentials::{Authenticator, LOGIN_PROOF, now_us};

/// The beginning of every token of a login.
pub(crate) const PREFIX: &str = "tgl_";
/// Why nobody can sign in on a host without keys.
pub const NO_KEY: &str = "sign-in needs the key of secrets: give all hosts the same `secrets.key_file`";

type RulesByProject = HashMap<String, Arc<SignInRules>>;

/// Makes and checks the tokens.
pub struct Logins {
    authenticator: Arc<Authenticator>,
    confirmations: Arc<Confirmations>,
    purpose: String,
    /// The decoded rules, and the records that they come from.
    rules_cache: Mutex<(RecordsVersion, RulesByProject)>,
}

fn refuse(why: &str) -> Refusal {
    Refusal::new(Cause::Unauthenticated, format!("{why}: sign in again"))
}

/// A project's name and its rules of sign-in. `None` if it has no sign-in.
fn rules_of(Project { name, machines, current, .. }: Project) -> Option<(String, Arc<SignInRules>)> {
    let mut rules = current?.sign_in?;
    // A restore may give a project fewer machines than its rules name.
    rules.grants.retain(|grant| is_within(grant, &machines));
    for group in &mut rules.groups {
        group.grants.retain(|grant| is_within(grant, &machines));
    }
    Some((name, Arc::new(rules)))
}

/// When a login expires, by its token and the project's present `days`; `None` if it has expired.
fn expiry_us(login: &Login, days: u32, now_us: u64) -> Option<u64> {
    let expires_us = login.expires_us.min(login.began_us.saturating_add(DAY_US.saturating_mul(days.into())));
    (now_us < expires_us).then_some(expires_us)
}

impl Logins {
    pub(crate) fn new(authenticator: Arc<Authenticator>, host: &HostState) -> Self {
        let purpose = format!("login {}", host.member.cluster_id);
        Self { authenticator, confirmations: host.confirmations.clone(), purpose, rules_cache: Mutex::default() }
    }

    /// The names of the test users; `None` if this host takes none.
    pub fn test_users(&self) -> Option<Vec<String>> {
        self.authenticator.test_users.names()
    }

    /// The rules of a project, if it has sign-in.
    pub fn rules(&self, directory: &ConfirmedDirectory, project: &str) -> Option<Arc<SignInRules>> {
        let mut known = self.rules_cache.lock();
        if !known.0.has_rules_of(directory) {
            *known = (directory.records_version(), directory.projects().filter_map(rules_of).collect());
        }
        known.1.get(project).cloned()
    }

    /// Makes a token.
    pub fn issue_token(&self, login: &Login) -> Result<String, Refusal> {
        let text = self.authenticator.keys.current().protect(&self.purpose, &login.encode_to_vec());
        text.map(|text| format!("{PREFIX}{text}")).ok_or_else(|| Refusal::new(Cause::PreconditionFailed, NO_KEY))
    }

    /// The login in a token that has not expired. It may have been ended.
    pub fn decrypt_token(&self, token: &str) -> Result<Login, Refusal> {
        let keys = self.authenticator.keys.current();
        let bytes = token.strip_prefix(PREFIX).and_then(|text| keys.reveal(&self.purpose, text));
        match bytes.and_then(|bytes| Login::decode(bytes.as_slice()).ok()) {
            None => Err(refuse("the login belongs to another cluster, or this host lacks its key")),
            Some(login) if now_us() < login.expires_us => Ok(login),
            Some(_) => Err(Refusal::new(Cause::Unauthenticated, "the token has expired: get a new one")),
        }
    }

    /// The identity that a token proves, by this directory.
    pub fn identify(&self, token: &str, directory: &ConfirmedDirectory) -> Result<Arc<Identity>, Refusal> {
        self.identity(&self.decrypt_token(token)?, directory)
    }

    /// The identity that a login has now, by a directory that is recent, and no older than the login.
    pub async fn verify(&self, login: &Login) -> Result<(Arc<Identity>, Confirmation), Refusal> {
        let mut directory = self.confirmations.recent().await?;
        if directory.index < login.id.unwrap_or_default().index {
            directory = self.confirmations.confirm().await.ok_or_else(unconfirmed)?;
        }
        Ok((self.identity(login, &directory)?, directory.confirmation))
    }

    /// The identity of a login by the project's present rules. Refuses a login that has expired or was ended, and a
    /// user whom the rules no longer allow.
    fn identity(&self, login: &Login, directory: &ConfirmedDirectory) -> Result<Arc<Identity>, Refusal> {
        let ended = || refuse("the login has ended");
        let rules = self.rules(directory, &login.project).ok_or_else(ended)?;
        let expires_us = expiry_us(login, rules.days, now_us()).ok_or_else(ended)?;
        if directory.has_login_ended(login, directory.confirmation) {
            return Err(ended());
        }
        // A login without an issuer is that of a test user.
        let mut grants = rules.grants.clone();
        if login.issuer.is_empty() {
            let token = format!("{TEST_USER_PREFIX}{}", login.principal);
            grants.extend(self.authenticator.test_users.identify(&token, false)?.ok_or_else(ended)?.1);
        } else if !rules
            .providers
            .iter()
            .any(|one| one.name == login.provider && issuer_of_ids(one) == login.issuer && allows(one, &login.email))
        {
            return Err(refuse("the project no longer allows this user"));
        }
        let provider = (!login.issuer.is_empty()).then_some(login.provider.as_str());
        grants.extend(groups::grants_of(
            &rules,
            Candidate { provider, email: &login.email, claims: &login.group_claims },
        ));
        let project = login.project.clone();
        let actor = Actor { principal: login.principal.clone(), proof: LOGIN_PROOF.to_owned(), address: String::new() };
        let claims = login.claims.iter().filter(|claim| rules.claims.contains(&claim.name)).cloned().collect();
        Ok(Arc::new(Identity { actor: Some(actor), grants, claims, expires_us, project, ..Identity::default() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_expires_with_its_token_or_after_the_present_days() {
        let day = 5 + DAY_US;
        let week = 5 + 7 * DAY_US;
        let login = Login { began_us: 5, expires_us: week, ..Login::default() };
        assert_eq!([day - 1, day].map(|now_us| expiry_us(&login, 1, now_us)), [Some(day), None]);
        assert_eq!([week - 1, week].map(|now_us| expiry_us(&login, 30, now_us)), [Some(week), None]);
    }
}
