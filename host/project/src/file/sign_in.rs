//! Converts `[sign_in]` to the rules that hosts serve. The grants of a login must stay within the project's machines.

use telegraft_directory::Grant;
use telegraft_proto::v1::{SignInProvider, SignInRules, UserGroup};
use telegraft_site::{groups, sign_in};
use toml::Value;

use super::{
    keys::{Group, SignIn},
    project::{FileError, ProjectFile},
};

const DAYS_DEFAULT: u32 = 30;
const CLAIMS_DEFAULT: [&str; 2] = ["email", "name"];

/// Checks the rules of a project with these machines.
pub(crate) fn check_sign_in(rules: &SignInRules, machines: &[String]) -> Result<(), String> {
    sign_in::check(rules)?;
    groups::check(rules)?;
    check_grants(&rules.grants, machines)?;
    rules.groups.iter().try_for_each(|group| check_grants(&group.grants, machines))
}

fn check_grants(grants: &[String], machines: &[String]) -> Result<(), String> {
    for grant in grants {
        Grant::parse(grant)?;
        if !sign_in::is_within(grant, machines) {
            return Err(format!(
                "the grant {grant} of sign-in reaches beyond the project: write ROLE@MACHINES, with its own"
            ));
        }
    }
    Ok(())
}

/// The claims of a group, each as `NAME=VALUE`.
fn group_claims(group: &Group) -> Result<Vec<String>, String> {
    let mut claims = Vec::new();
    for (name, values) in &group.claims {
        if name.contains('=') {
            return Err("the name of a claim cannot have '='".to_owned());
        }
        for value in values.as_array().map_or(std::slice::from_ref(values), Vec::as_slice) {
            claims.push(match value {
                Value::String(text) => format!("{name}={text}"),
                Value::Boolean(_) | Value::Integer(_) => format!("{name}={value}"),
                _ => return Err(format!("the claim {name} needs a text or a list: put a name with dots into quotes")),
            });
        }
    }
    Ok(claims)
}

impl ProjectFile {
    /// The groups of users.
    fn user_groups(&self, keys: &SignIn) -> Result<Vec<UserGroup>, FileError> {
        let mut all = Vec::new();
        for (name, one) in &keys.groups {
            let mistake = |why: String| self.error(name.span(), format!("the group {name}: {why}"));
            // A file may have its providers only in some environments, and `telegraft dev` usually has none.
            let knows_providers = !self.is_for_dev && !keys.providers.is_empty();
            let is_provider = keys.providers.keys().any(|known| *known.get_ref() == one.provider);
            if knows_providers && !one.provider.is_empty() && !is_provider {
                return Err(mistake(format!("there is no provider {}", one.provider)));
            }
            let group = UserGroup {
                name: name.get_ref().clone(),
                grants: one.grants.clone(),
                addresses: one.addresses.iter().map(|pattern| pattern.to_ascii_lowercase()).collect(),
                claims: group_claims(one).map_err(mistake)?,
                provider: one.provider.clone(),
            };
            groups::check_group(&group, keys.providers.len()).map_err(|why| self.error(name.span(), why))?;
            check_grants(&group.grants, &self.machine_names()).map_err(mistake)?;
            all.push(group);
        }
        Ok(all)
    }

    /// The rules of sign-in, with all providers. A manifest lists the providers' client secrets with the first
    /// entry of `[machines]`, because hosts below feature level 13 store them there.
    pub(super) fn sign_in_rules(&self) -> Result<Option<SignInRules>, FileError> {
        let Some(keys) = &self.sign_in else { return Ok(None) };
        let machines = self.machine_names();
        let mut providers = Vec::new();
        for (name, one) in &keys.providers {
            if one.base_scopes.as_ref().is_some_and(Vec::is_empty) {
                let why = format!("the provider {name}: `base_scopes` needs a scope, such as \"openid\"");
                return Err(self.error(name.span(), why));
            }
            let provider = SignInProvider {
                name: name.get_ref().clone(),
                issuer: one.issuer.clone(),
                client_id: one.client_id.clone(),
                secret_machines: one.secret_variable.as_ref().and(machines.first()).cloned().unwrap_or_default(),
                allow: one.allow.iter().map(|pattern| pattern.to_ascii_lowercase()).collect(),
                scopes: one.scopes.clone(),
                former_issuer: one.former_issuer.clone(),
                base_scopes: one.base_scopes.clone().unwrap_or_default(),
                parameters: one.parameters.iter().map(|(name, value)| format!("{name}={value}")).collect(),
            };
            sign_in::check_provider(&provider).map_err(|why| self.error(name.span(), why))?;
            providers.push(provider);
        }
        let rules = SignInRules {
            providers,
            grants: keys.grants.get_ref().clone(),
            claims: keys.claims.clone().unwrap_or_else(|| CLAIMS_DEFAULT.map(str::to_owned).into()),
            days: keys.days.unwrap_or(DAYS_DEFAULT),
            groups: self.user_groups(keys)?,
        };
        check_sign_in(&rules, &machines).map_err(|why| self.error(keys.grants.span(), why))?;
        Ok(Some(rules))
    }
}
