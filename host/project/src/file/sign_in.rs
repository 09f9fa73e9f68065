//! Converts `[sign_in]` to the rules that hosts serve. The grants of a login must stay within the project's machines.

use telegraft_directory::Grant;
use telegraft_proto::v1::{SignInProvider, SignInRules};
use telegraft_site::sign_in;

use super::project::{FileError, ProjectFile};

const DAYS_DEFAULT: u32 = 30;
const CLAIMS_DEFAULT: [&str; 2] = ["email", "name"];

/// Checks the rules of a project with these machines.
pub(crate) fn check_sign_in(rules: &SignInRules, machines: &[String]) -> Result<(), String> {
    sign_in::check(rules)?;
    for grant in &rules.grants {
        Grant::parse(grant)?;
        if !sign_in::is_within(grant, machines) {
            return Err(format!(
                "the grant {grant} of sign-in reaches beyond the project: write ROLE@MACHINES, with its own"
            ));
        }
    }
    Ok(())
}

impl ProjectFile {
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
        };
        check_sign_in(&rules, &machines).map_err(|why| self.error(keys.grants.span(), why))?;
        Ok(Some(rules))
    }
}
