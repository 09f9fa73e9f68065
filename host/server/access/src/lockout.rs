//! Whether a change of the settings of access control would lock out the caller who asks for it.

use std::sync::Arc;

use telegraft_config::settings::{AccessSettings, IssuerSettings};
use telegraft_directory::{ADMIN_ROLE, Permission};
use telegraft_proto::internal::{AccessKind, Identity};
use telegraft_server_member::host::confirmations::ConfirmedDirectory;

use crate::{
    credentials::CERTIFICATE_PROOF,
    jwt,
    who::{Scope, Who},
};

/// Whether a caller that was admitted with the settings `before` could not change them any more with those `after`.
pub fn locks_out(who: &Who, before: &AccessSettings, after: &AccessSettings, directory: &ConfirmedDirectory) -> bool {
    let identity = who.identity().and_then(|identity| identity_after(identity, before, after, directory));
    let confirmation = Some(directory.confirmation);
    let caller = Who::Client { identity: identity.map(Arc::new), address: None, confirmation };
    !caller.has_permission(after, directory, Permission::Access, Scope::Cluster)
}

/// What the same credentials prove after the change. `None` if they may prove nothing.
fn identity_after(
    identity: &Identity,
    before: &AccessSettings,
    after: &AccessSettings,
    directory: &ConfirmedDirectory,
) -> Option<Identity> {
    let actor = identity.actor.as_ref()?;
    match actor.proof.as_str() {
        CERTIFICATE_PROOF => {
            let record = directory.access.get(AccessKind::Certificate, &actor.principal);
            let mut grants = record.map(|record| record.grants.clone()).unwrap_or_default();
            if after.admin_certificates.contains(&actor.principal) {
                grants.push(ADMIN_ROLE.to_owned());
            }
            Some(Identity { grants, ..identity.clone() })
        }
        // Only the JWT itself could tell what other settings of its issuer make of it.
        jwt::PROOF => keeps_issuer(&actor.principal, before, after).then(|| identity.clone()),
        _ => Some(identity.clone()),
    }
}

/// Whether the issuer of a JWT with this principal has the same settings `after` the change.
fn keeps_issuer(principal: &str, before: &AccessSettings, after: &AccessSettings) -> bool {
    let prefix = principal.split_once(':').map_or("", |(prefix, _)| prefix);
    let name = if before.issuers.iter().any(|issuer| issuer.name == prefix) { prefix } else { "" };
    let is_kept = |issuer: IssuerSettings| after.all_issuers().any(|other| other == issuer);
    before.all_issuers().filter(|issuer| issuer.name == name).all(is_kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_jwt_survives_only_changes_of_other_issuers() {
        let issuer = |name: &str, grant: &str| IssuerSettings {
            name: name.to_owned(),
            grants: vec![grant.to_owned()],
            ..IssuerSettings::default()
        };
        let with = |issuers: Vec<IssuerSettings>| AccessSettings { issuers, ..AccessSettings::default() };
        let before = with(vec![issuer("staff", "admin"), issuer("shop", "read")]);
        assert!(keeps_issuer("staff:ada", &before, &with(vec![issuer("staff", "admin")])));
        assert!(!keeps_issuer("staff:ada", &before, &with(vec![issuer("staff", "read")])));
        assert!(!keeps_issuer("staff:ada", &before, &with(vec![issuer("shop", "read")])));
    }
}
