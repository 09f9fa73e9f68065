//! Finds a change of sign-in after which the same people would get other ids, and so lose all that modules have stored
//! under the earlier ones.

use telegraft_proto::v1::{Deployment, Revision, SignInProvider, revision_progress::State};
use telegraft_site::sign_in::{ENTRA, issuer_of_ids};

use crate::history::{deployment, revision_state};

const OVERRIDE_ADVICE: &str = "To start over with new users, add --allow-new-identities";

fn providers_of(deployment: Option<&Deployment>) -> &[SignInProvider] {
    deployment.and_then(|deployment| deployment.sign_in.as_ref()).map_or(&[], |rules| &rules.providers)
}

/// Whether a person has the same id with both providers. Entra gives each client its own subjects.
fn have_same_users(one: &SignInProvider, other: &SignInProvider) -> bool {
    let has_same_subjects = !one.issuer.starts_with(ENTRA) || one.client_id == other.client_id;
    issuer_of_ids(one) == issuer_of_ids(other) && has_same_subjects
}

/// The providers that `wanted` no longer has, under any name.
pub(crate) fn removed_providers<'d>(served: &'d Deployment, wanted: &Deployment) -> Vec<&'d SignInProvider> {
    let is_kept = |old: &SignInProvider| {
        providers_of(Some(wanted)).iter().any(|new| new.name == old.name || have_same_users(old, new))
    };
    providers_of(Some(served)).iter().filter(|old| !is_kept(old)).collect()
}

/// The providers under whose ids modules have last stored data. That data outlasts the removal of a provider, so these
/// are the newest providers of any deployment, and earlier ones whose names the `wanted` providers use again.
fn last_providers<'d>(deployed: &[&'d [SignInProvider]], wanted: &[SignInProvider]) -> Vec<&'d SignInProvider> {
    let newest = deployed.iter().copied().find(|providers| !providers.is_empty()).unwrap_or_default();
    let mut found: Vec<&SignInProvider> = newest.iter().collect();
    for new in wanted.iter().filter(|new| newest.iter().all(|old| old.name != new.name)) {
        found.extend(deployed.iter().copied().flatten().find(|old| old.name == new.name));
    }
    found
}

/// Why the `wanted` deployment must not replace the `served` one; `None` if all users keep their ids. A provider may be
/// added, removed or renamed, but not replaced. `history` has the kept revisions, the newest first.
#[must_use]
pub fn identity_obstacle(
    served: Option<&Deployment>,
    history: &[Revision],
    wanted: Option<&Deployment>,
) -> Option<String> {
    let done = || history.iter().filter(|one| revision_state(one) == State::Done);
    let mut deployed = vec![providers_of(served)];
    deployed.extend(done().map(|one| providers_of(deployment(one))));
    let new_providers = providers_of(wanted);
    let old_providers = last_providers(&deployed, new_providers);
    let lost = old_providers.iter().find(|old| !new_providers.iter().any(|new| have_same_users(old, new)))?;
    let added = new_providers.iter().filter(|new| !old_providers.iter().any(|old| have_same_users(old, new)));
    let successor = added.min_by_key(|new| new.name != lost.name)?;
    let consequence =
        format!("the users of {} would get other ids, and modules would take them for strangers", lost.name);
    let has_wanted_ids =
        |one: &&Revision| providers_of(deployment(one)).iter().any(|old| have_same_users(old, successor));
    if let Some(earlier) = done().find(has_wanted_ids) {
        return Some(format!(
            "{consequence}. The provider {} returns to the ids of revision {}: --allow-new-identities brings those \
             users back, and cuts off what was stored under the ids since then",
            successor.name, earlier.number
        ));
    }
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
    use telegraft_proto::v1::{Manifest, RevisionProgress, SignInRules};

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
            let obstacle = identity_obstacle(Some(&deployment(served)), &[], Some(&deployment(wanted)));
            assert_eq!(obstacle.is_some(), advice.is_some(), "from {served} to {wanted}");
            assert!(obstacle.unwrap_or_default().contains(advice.unwrap_or_default()), "from {served} to {wanted}");
        }
    }

    /// The obstacle after revisions with these providers, the oldest first.
    fn obstacle_after(earlier: &[&str], wanted: &str) -> Option<String> {
        let mut history = Vec::new();
        for (number, providers) in (1..).zip(earlier) {
            let manifest = Some(Manifest { deployment: Some(deployment(providers)), ..Manifest::default() });
            let progress = Some(RevisionProgress { state: State::Done.into(), ..RevisionProgress::default() });
            history.insert(0, Revision { number, manifest, progress, ..Revision::default() });
        }
        identity_obstacle(Some(&deployment(earlier.last().unwrap())), &history, Some(&deployment(wanted)))
    }

    #[test]
    fn a_removed_provider_must_return_with_its_ids() {
        let advice = "add former_issuer = \"a\"";
        assert!(obstacle_after(&["work b app a", ""], "work b app").unwrap().contains(advice));
        assert!(obstacle_after(&["work b app a", ""], "staff b app").unwrap().contains(advice));
        assert_eq!(obstacle_after(&["work b app a", ""], "work b app a"), None);

        let with_guests = ["guest c app, work b app a", "guest c app"];
        assert!(obstacle_after(&with_guests, "guest c app, work b app").unwrap().contains(advice));
        assert_eq!(obstacle_after(&with_guests, "guest c app, other d app"), None);
        assert_eq!(obstacle_after(&["work a app", "work b app"], "work b app"), None);
    }

    #[test]
    fn a_return_to_earlier_ids_is_not_advised_to_keep_the_present_ones() {
        let obstacle = obstacle_after(&["work b app a", "work b app"], "work b app a").unwrap();
        assert!(obstacle.contains("revision 1: --allow-new-identities brings those users back"), "{obstacle}");
        assert!(!obstacle.contains("former_issuer"), "{obstacle}");
    }
}
