//! Keeps closed what a project has closed, when a restore brings back its earlier routes and domains.
//!
//! Every replica of the directory computes this, so another result needs a feature level.

use telegraft_proto::v1::{self, Project};

use crate::route::{Route, checked, owner};

/// Takes from what a project has served `then` whatever it no longer allows `now`. Returns the domains and routes that this changes.
pub fn narrow(then: &mut Project, now: &Project) -> Vec<String> {
    let (Some(earlier), newest) = (&mut then.current, now.current.clone().unwrap_or_default()) else {
        return Vec::new();
    };
    let mut closed: Vec<String> = earlier.domains.extract_if(.., |domain| !newest.domains.contains(domain)).collect();
    if earlier.domains.is_empty() && !closed.is_empty() {
        // The project has moved.
        earlier.domains = newest.domains;
    }
    if earlier.sign_in.is_some() && earlier.sign_in != newest.sign_in {
        earlier.sign_in = newest.sign_in;
        closed.push("sign-in".to_owned());
    }
    if let Some(old) = earlier.files.take() {
        // The objects are where the project has them now. The methods are those of the earlier modules.
        earlier.files = newest.files.map(|new| v1::FileStorage { allow: old.allow.clone(), ..new });
        closed.extend((earlier.files != Some(old)).then(|| "files".to_owned()));
    }
    let all = |routes: &[v1::Route]| checked(routes, &["*".to_owned()]).unwrap_or_default();
    let old = all(&earlier.routes);
    let new = all(&newest.routes);
    let mut guards = Vec::new();
    earlier.routes.retain_mut(|route| {
        let left = old.iter().find(|one| one.of == *route).and_then(|own| {
            let same = new.iter().find(|one| one.is_like(own))?;
            // A route that was added since may guard a part of this one's paths.
            let added = new.iter().filter(|one| one.hides(own) && !old.iter().any(|known| known.is_like(one)));
            for guard in added.filter(|one| stricter(own, one) != own.of) {
                owner(&guard.of.machine, &then.machines)?;
                if !guards.contains(&guard.of) {
                    guards.push(guard.of.clone());
                }
            }
            Some(stricter(own, same))
        });
        if left.as_ref() != Some(&*route) {
            closed.push(name(route));
        }
        left.map(|left| *route = left).is_some()
    });
    closed.extend(guards.iter().map(name));
    earlier.routes.extend(guards);
    closed
}

fn name(route: &v1::Route) -> String {
    format!("{} {}", route.http_method, route.path)
}

/// The route of `then`, with each restriction of `now`.
fn stricter(then: &Route, now: &Route) -> v1::Route {
    let mut route = then.of.clone();
    route.public &= now.of.public;
    route.creates &= now.of.creates;
    if !route.public {
        route.signature = None;
    } else if let Some(signature) = now.signature.as_ref().filter(|_| now.of.signature != then.of.signature) {
        route.signature.clone_from(&now.of.signature);
        route.headers.retain(|header| header != signature.header());
        // The sender that signs also says where the id is.
        (route.id_header, route.id_field) = (now.of.id_header.clone(), now.of.id_field.clone());
        route.retry_match.clone_from(&now.of.retry_match);
    }
    if now.body_bytes() < then.body_bytes() {
        route.body_bytes = now.of.body_bytes;
    }
    let is_lower = |rate: &u32| now.of.rate != then.of.rate && then.rate().is_none_or(|earlier| *rate < earlier);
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
        narrow(&mut then, &now);
        then.current.unwrap().routes
    }

    #[test]
    fn a_restore_keeps_the_newest_bucket() {
        let project = |bucket: &str| {
            let files = Some(v1::FileStorage { bucket: bucket.to_owned(), ..Default::default() });
            Project { current: Some(v1::Deployment { files, ..Default::default() }), ..Project::default() }
        };
        let mut then = project("s3://old");
        assert_eq!(narrow(&mut then, &project("s3://new")), ["files"]);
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
            narrow(&mut then, &project(now));
            assert_eq!(then, project(restored));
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
