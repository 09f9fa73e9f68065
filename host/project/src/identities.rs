//! Finds a change of sign-in after which the same people would get other ids, and so lose all that modules have stored
//! under the earlier ones.

use telegraft_proto::v1::{Deployment, SignInProvider};
use telegraft_site::sign_in::{ENTRA, issuer_of_ids};

const OVERRIDE_ADVICE: &str = "To start over with new users, add --allow-new-identities";

fn providers_of(deployment: Option<&Deployment>) -> &[SignInProvider] {
    deployment.and_then(|deployment| deployment.sign_in.as_ref()).map_or(&[], |rules| &rules.providers)
}

/// Whether a person has the same id with both providers. Entra gives each client its own subjects.
fn have_same_users(one: &SignInProvider, other: &SignInProvider) -> bool {
    let has_same_subjects = !one.issuer.starts_with(ENTRA) || one.client_id == other.client_id;
    issuer_of_ids(one) == issuer_of_ids(other) && has_same_subjects
}

/// Why the `wanted` deployment must not replace the `served` one; `None` if all users keep their ids. A provider may be
/// added, removed or renamed, but not replaced.
#[must_use]
pub fn identity_obstacle(served: Option<&Deployment>, wanted: Option<&Deployment>) -> Option<String> {
    let old_providers = providers_of(served);
    let new_providers = providers_of(wanted);
    let lost = old_providers.iter().find(|old| !new_providers.iter().any(|new| have_same_users(old, new)))?;
    let added = new_providers.iter().filter(|new| !old_providers.iter().any(|old| have_same_users(old, new)));
    let successor = added.min_by_key(|new| new.name != lost.name)?;
    let consequence =
        format!("the users of {} would get other ids, and modules would take them for strangers", lost.name);
    let old_issuer = issuer_of_ids(lost);
    if old_issuer == issuer_of_ids(successor) {
        return Some(format!("{consequence}: Entra gives each `client_id` its own subjects. {OVERRIDE_ADVICE}"));
    }
    Some(format!(
        "{consequence}: their ids come from the issuer {old_issuer}. If that provider has only moved, with the same \
         users and subjects, add former_issuer = \"{old_issuer}\" to the provider {}. {OVERRIDE_ADVICE}",
        successor.name
    ))
}

#[cfg(test)]
mod tests {
    use telegraft_proto::v1::SignInRules;

    use super::*;

    /// Each provider is `NAME ISSUER CLIENT`, and perhaps ` FORMER_ISSUER`.
    fn deployment(providers: &str) -> Deployment {
        let provider = |text: &str| {
            let mut words = text.split(' ').map(|word| word.replace("entra", ENTRA));
            let [name, issuer, client_id, former_issuer] = std::array::from_fn(|_| words.next().unwrap_or_default());
            SignInProvider { name, issuer, client_id, former_issuer, ..SignInProvider::default() }
        };
        let providers = providers.split_terminator(", ").map(provider).collect();
        Deployment { sign_in: Some(SignInRules { providers, ..SignInRules::default() }), ..Deployment::default() }
    }

    #[test]
    fn a_provider_may_move_but_not_be_replaced() {
        for (served, wanted, advice) in [
            ("work a app", "work b app", Some("former_issuer = \"a\" to the provider work")),
            ("work a app", "staff b app", Some("former_issuer = \"a\" to the provider staff")),
            ("work a app", "guest c app, work b app", Some("to the provider work")),
            ("work b app a", "work b app", Some("former_issuer = \"a\"")),
            ("work b app a", "work c app b", Some("former_issuer = \"a\"")),
            ("work entra app", "work entra other", Some("its own subjects")),
            ("work a app", "work b app a", None),
            ("work b app a", "work c app a", None),
            ("work a app", "staff a other", None),
            ("work a app", "guest c app, work a app", None),
            ("guest c app, work a app", "work a app", None),
            ("", "work a app", None),
        ] {
            let obstacle = identity_obstacle(Some(&deployment(served)), Some(&deployment(wanted)));
            assert_eq!(obstacle.is_some(), advice.is_some(), "from {served} to {wanted}");
            assert!(obstacle.unwrap_or_default().contains(advice.unwrap_or_default()), "from {served} to {wanted}");
        }
    }
}
