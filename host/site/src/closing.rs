//! Keeps a restore from reopening what a project has closed since the backup. A restore brings back the project's
//! earlier routes and domains, but a route that was removed or restricted meanwhile must stay so.
//!
//! Every replica of the directory computes this, so any change of the result needs a new cluster feature.

use telegraft_proto::v1::{self, Project};

use crate::{
    route::{Route, covering_selector, parse_routes},
    visitors,
};

/// Removes from the project `then`, which is being restored, whatever the project no longer allows `now`. Returns the
/// names of the domains, routes and features that this has changed.
pub fn apply_current_restrictions(then: &mut Project, now: &Project) -> Vec<String> {
    let Some(earlier) = &mut then.current else { return Vec::new() };
    let newest = now.current.clone().unwrap_or_default();
    let mut closed: Vec<String> = earlier.domains.extract_if(.., |domain| !newest.domains.contains(domain)).collect();
    if earlier.domains.is_empty() && !closed.is_empty() {
        // All earlier domains are gone, so the project has moved, and is served under its present ones.
        earlier.domains = newest.domains;
    }
    if earlier.sign_in.is_some() && earlier.sign_in != newest.sign_in {
        earlier.sign_in = newest.sign_in;
        closed.push("sign-in".to_owned());
    }
    if let Some(old) = earlier.visitors.take() {
        earlier.visitors = newest.visitors.map(|new| visitors::narrowed(&old, &new));
        if earlier.visitors != Some(old) {
            closed.push("visitors".to_owned());
        }
    }
    if let Some(old) = earlier.files.take() {
        // The storage is the present one, because the objects are there now. The methods that allow uploads are the
        // earlier ones, because the earlier modules are restored.
        earlier.files = newest.files.map(|new| v1::FileStorage { allow: old.allow.clone(), ..new });
        if earlier.files != Some(old) {
            closed.push("files".to_owned());
        }
    }
    let parse = |routes: &[v1::Route]| parse_routes(routes, &["*".to_owned()]).unwrap_or_default();
    let old = parse(&earlier.routes);
    let new = parse(&newest.routes);
    let mut guards = Vec::new();
    earlier.routes.retain_mut(|route| {
        let restricted = restricted_route(route, &old, &new, &then.machines, &mut guards);
        if restricted.as_ref() != Some(&*route) {
            closed.push(name(route));
        }
        let Some(restricted) = restricted else { return false };
        *route = restricted;
        true
    });
    closed.extend(guards.iter().map(name));
    earlier.routes.extend(guards);
    closed
}

/// The names of the routes whose requests anyone may send under `wanted`, but not under `present`: they are absent,
/// private or signed in another way there, or cannot create a machine.
#[must_use]
pub fn newly_public_routes(present: &[v1::Route], wanted: &[v1::Route]) -> Vec<String> {
    let all_machines = ["*".to_owned()];
    let [parsed_present, parsed_wanted] =
        [present, wanted].map(|routes| parse_routes(routes, &all_machines).unwrap_or_default());
    let mut names = Vec::new();
    for route in wanted.iter().filter(|route| route.public) {
        let mut guards = Vec::new();
        let restricted = restricted_route(route, &parsed_wanted, &parsed_present, &all_machines, &mut guards);
        let admits_same_callers =
            |other: &v1::Route| other.public && (other.signature.is_none() || other.signature == route.signature);
        if !restricted.is_some_and(|kept| admits_same_callers(&kept) && kept.creates == route.creates) {
            names.push(name(route));
        }
        names.extend(guards.iter().filter(|guard| !admits_same_callers(guard)).map(name));
    }
    names
}

/// What remains of `route`, one of the `old` routes, under the restrictions of the `new` ones. `None` if it is removed.
///
/// A route that was added since the backup may take a part of this route's paths and restrict it, as `/{page}` loses
/// `/admin` to a route that is not public. Such a route is added to `guards`, to be restored too. If its machine is not
/// among the restored project's `machines`, that is impossible, and `route` is removed instead.
fn restricted_route(
    route: &v1::Route,
    old: &[Route],
    new: &[Route],
    machines: &[String],
    guards: &mut Vec<v1::Route>,
) -> Option<v1::Route> {
    let earlier = old.iter().find(|one| one.definition == *route)?;
    let present = new.iter().find(|one| one.matches_same_requests(earlier))?;
    let added =
        new.iter().filter(|one| one.shadows(earlier) && !old.iter().any(|known| known.matches_same_requests(one)));
    for guard in added.filter(|one| with_restrictions_of(earlier, one) != earlier.definition) {
        covering_selector(&guard.definition.machine, machines)?;
        if !guards.contains(&guard.definition) {
            guards.push(guard.definition.clone());
        }
    }
    Some(with_restrictions_of(earlier, present))
}

fn name(route: &v1::Route) -> String {
    format!("{} {}", route.http_method, route.path)
}

/// The route of `then`, with each restriction of `now`.
fn with_restrictions_of(then: &Route, now: &Route) -> v1::Route {
    let mut route = then.definition.clone();
    route.public &= now.definition.public;
    route.creates &= now.definition.creates;
    if !route.public {
        route.signature = None;
    } else if let Some(signature) = &now.signature
        && now.definition.signature != then.definition.signature
    {
        route.signature.clone_from(&now.definition.signature);
        route.headers.retain(|header| header != signature.header());
        // The signature's scheme belongs to a sender, which also determines where a request's id is.
        route.id_header.clone_from(&now.definition.id_header);
        route.id_field.clone_from(&now.definition.id_field);
        route.retry_match.clone_from(&now.definition.retry_match);
    }
    if now.body_bytes() < then.body_bytes() {
        route.body_bytes = now.definition.body_bytes;
    }
    let is_lower =
        |rate: &u32| now.definition.rate != then.definition.rate && then.rate().is_none_or(|earlier| *rate < earlier);
    route.rate = now.rate().filter(is_lower).unwrap_or(route.rate);
    route
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(path: &str) -> v1::Route {
        let [http_method, path, machine, method] = ["POST", path, "a", "a.A/Old"].map(str::to_owned);
        v1::Route { http_method, path, machine, method, public: true, creates: true, ..v1::Route::default() }
    }

    fn narrowed(then: &[&v1::Route], now: &[&v1::Route]) -> Vec<v1::Route> {
        let [mut then, now] = [then, now].map(|routes| Project {
            machines: vec!["a".into()],
            current: Some(v1::Deployment { routes: routes.iter().copied().cloned().collect(), ..Default::default() }),
            ..Project::default()
        });
        apply_current_restrictions(&mut then, &now);
        then.current.unwrap().routes
    }

    #[test]
    fn a_restore_keeps_the_newest_bucket() {
        let project = |bucket: &str| {
            let files = Some(v1::FileStorage { bucket: bucket.to_owned(), ..Default::default() });
            Project { current: Some(v1::Deployment { files, ..Default::default() }), ..Project::default() }
        };
        let mut then = project("s3://old");
        assert_eq!(apply_current_restrictions(&mut then, &project("s3://new")), ["files"]);
        assert_eq!(then, project("s3://new"));
    }

    #[test]
    fn a_restore_takes_the_newest_rules_of_sign_in_and_turns_it_on_nowhere() {
        let project = |days: Option<u32>| {
            let sign_in = days.map(|days| v1::SignInRules { days, ..Default::default() });
            Project { current: Some(v1::Deployment { sign_in, ..Default::default() }), ..Project::default() }
        };
        for (then, now, restored) in [(Some(9), Some(1), Some(1)), (Some(9), None, None), (None, Some(1), None)] {
            let mut then = project(then);
            apply_current_restrictions(&mut then, &project(now));
            assert_eq!(then, project(restored));
        }
    }

    #[test]
    fn a_restore_opens_no_method_to_visitors() {
        let project = |is_open: bool| {
            let open = vec![v1::OpenMethods { machines: "a".into(), methods: vec!["a.A/B".into()] }];
            let visitors = is_open.then_some(v1::VisitorRules { open, calls_per_minute: 0 });
            Project { current: Some(v1::Deployment { visitors, ..Default::default() }), ..Project::default() }
        };
        for (was_open, is_open) in [(true, true), (true, false), (false, true)] {
            let mut then = project(was_open);
            let closed = apply_current_restrictions(&mut then, &project(is_open));
            assert_eq!(then, project(was_open && is_open));
            assert_eq!(closed == ["visitors"], was_open && !is_open);
        }
    }

    #[test]
    fn a_route_has_the_restrictions_of_both_times_and_its_earlier_method() {
        let signature = Some(v1::RouteSignature { scheme: "github".into(), secret: "s".into(), header: String::new() });
        let plain = open("/{x}");
        for strict in [
            v1::Route { public: false, ..plain.clone() },
            v1::Route { creates: false, ..plain.clone() },
            v1::Route { signature, ..plain.clone() },
            v1::Route { body_bytes: 10, ..plain.clone() },
            v1::Route { rate: 1, ..plain.clone() },
        ] {
            let newer = v1::Route { method: "a.A/New".into(), path: "/{y}".into(), ..strict.clone() };
            assert_eq!(narrowed(&[&plain], &[&newer]), narrowed(&[&strict], &[&plain]));
            assert_eq!(narrowed(&[&plain], &[&newer]), [strict]);
        }
        assert!(narrowed(&[&open("/closed")], &[&open("/added")]).is_empty());
    }

    #[test]
    fn a_newer_route_stays_if_it_guards_a_part_of_an_earlier_one() {
        let wide = open("/files/{*path}");
        let guard = v1::Route { public: false, ..open("/files/secret/{name}") };
        let apart = v1::Route { public: false, ..open("/admin") };
        let elsewhere = v1::Route { machine: "b".into(), ..guard.clone() };
        assert!(narrowed(&[&wide], &[&wide, &elsewhere]).is_empty());
        assert_eq!(narrowed(&[&wide], &[&wide, &guard, &apart, &open("/files/new")]), [wide, guard]);
    }
}
