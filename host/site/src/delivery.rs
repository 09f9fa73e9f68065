//! Describes a request with an id by digests, from which its machine tells a retry from a different request with the
//! same id. Machines keep these digests in receipts for weeks, so the way they are computed must not change.

use std::collections::BTreeSet;

use http::request::Parts;
use serde::de::DeserializeSeed as _;
use telegraft_proto::{
    internal::{RouteDelivery, route_delivery::RetryMatch},
    route::RouteRequest,
    v1,
};

use crate::{
    attempts::{self, StableContent},
    id::{IdReader, digest, fingerprint},
    path::Pattern,
    route::{CLIENT_ADDRESS, Route},
    signature::Signature,
};

/// The headers that may differ between the attempts of one request.
const PER_ATTEMPT_HEADERS: [&str; 8] =
    [CLIENT_ADDRESS, "date", "forwarded", "traceparent", "user-agent", "x-forwarded-for", "x-real-ip", "x-request-id"];

/// Whether a deployment needs the cluster feature `RetryMatch`.
#[must_use]
pub fn sets_retry_match(deployment: &v1::Deployment) -> bool {
    deployment.routes.iter().any(|route| !route.retry_match.is_empty())
}

/// The id of a request, if it has one.
///
/// # Errors
///
/// Says where the id is missing.
pub fn request_id(route: &Route, head: &Parts, body: &[u8]) -> Result<Option<Vec<u8>>, String> {
    match (&*route.definition.id_header, &*route.definition.id_field) {
        ("", "") => Ok(None),
        (name, "") => {
            let id = head.headers.get(name).filter(|id| !id.is_empty());
            Ok(Some(id.ok_or_else(|| format!("the request needs its id in the header {name}"))?.as_bytes().to_vec()))
        }
        (_, key) => match IdReader(Some(key)).deserialize(&mut serde_json::Deserializer::from_slice(body)) {
            Ok(Some(id)) => Ok(Some(id.into_bytes())),
            // Slack's commands, and its check of a new URL, are not events.
            _ if route.signature == Some(Signature::Slack) && has_signed_id(route) => Ok(None),
            _ => Err(format!("the body must be a JSON object with the request's id in {key:?}")),
        },
    }
}

/// Whether the id is the one that the provider gives to an event, and signs. A retry may then have another body.
fn has_signed_id(Route { definition: of, signature, .. }: &Route) -> bool {
    let source = (of.id_header.as_str(), of.id_field.as_str());
    signature.as_ref().is_some_and(|one| *one != Signature::Github && one.default_id_source() == source)
}

/// A digest that identifies who has signed a request's id, for a signature that covers the id but not the path. `None`
/// for other routes. A provider's own event id is identified by the secret alone. Any other id holds only together with
/// its body.
fn signer(route: &Route, body_digest: &[u8]) -> Option<u32> {
    let secret = route.definition.signature.as_ref()?.secret.as_bytes();
    if has_signed_id(route) {
        return Some(fingerprint([secret]));
    }
    let is_id_in_body = !route.definition.id_field.is_empty();
    // Twilio's signature covers the whole URL.
    let signs_path = route.signature == Some(Signature::Twilio);
    if is_id_in_body && !signs_path { Some(fingerprint([secret, body_digest])) } else { None }
}

/// The other methods that a route has had, also under former paths. `earlier` has the routes of each deployment, the
/// newest first.
#[must_use]
pub fn former_methods(route: &Route, earlier: impl IntoIterator<Item = Vec<v1::Route>>) -> Vec<String> {
    let mut paths = vec![route.pattern.clone()];
    let mut methods = BTreeSet::from([route.definition.method.clone()]);
    for routes in earlier {
        let routes: Vec<(Pattern, String)> = routes
            .into_iter()
            .filter(|one| one.http_method == route.definition.http_method)
            .filter_map(|one| Some((Pattern::parse(&one.path).ok()?, one.method)))
            .collect();
        // If this deployment had the route's path, its method there is a former one. Otherwise, a route with one of the
        // known methods shows a former path.
        if let Some((_, method)) =
            paths.iter().find_map(|known| routes.iter().find(|(path, _)| path.matches_same_paths(known)))
        {
            methods.insert(method.clone());
        } else if let Some((path, _)) = routes.iter().find(|(_, method)| methods.contains(method)) {
            paths.push(path.clone());
        }
    }
    methods.into_iter().filter(|method| *method != route.definition.method).collect()
}

/// The key of a receipt in a cluster without the feature `WebhookSenders` (feature level 11).
#[must_use]
pub fn legacy_receipt_key(method: &str, principal: &str, id: &[u8]) -> Vec<u8> {
    digest([method.as_bytes(), principal.as_bytes(), id])
}

/// Describes a request with an id. The route had the `former_methods` in earlier deployments.
#[must_use]
pub fn describe_request(
    route: &Route,
    former_methods: &[String],
    request: &RouteRequest,
    principal: &str,
    id: &[u8],
) -> RouteDelivery {
    let definition = &route.definition;
    // The principal of a public route contains the project's name, so it is left out of the id.
    let sender = if definition.public { "" } else { principal };
    let segments = request.path.split('/').map(|part| crate::path::percent_decode(part).unwrap_or_default());
    let values = route.pattern.names().iter().filter_map(|name| request.params.get(name));
    // Signed requests are compared without headers: a signature covers none of them, and providers count attempts in
    // them.
    let compared = request
        .headers
        .iter()
        .filter(|(name, _)| definition.signature.is_none() && !PER_ATTEMPT_HEADERS.contains(&name.as_str()));
    // Each header is one number, with the digest of its name in the upper half, and that of its value in the lower.
    let mut headers: Vec<u64> = compared
        .map(|(name, value)| (u64::from(fingerprint([name])) << 32) | u64::from(fingerprint([value])))
        .collect();
    headers.sort_unstable();
    let body = digest([&request.body]);
    RouteDelivery {
        id: digest([sender.as_bytes(), id]).into(),
        place: digest([definition.http_method.clone()].into_iter().chain(segments)).into(),
        values: digest(
            [&definition.http_method, &definition.id_header, &definition.id_field].into_iter().chain(values),
        )
        .into(),
        query: digest([&request.raw_query]).into(),
        signer: signer(route, &body),
        body: body.into(),
        headers,
        route: route.fingerprints.to_vec(),
        other_routes: route.other_fingerprints.clone(),
        is_retried: definition.signature.is_some(),
        old_keys: [&definition.method]
            .into_iter()
            .chain(former_methods)
            .map(|one| legacy_receipt_key(one, principal, id).into())
            .collect(),
        ..RouteDelivery::default()
    }
}

/// Adds to a request's description what the route's `retry_match` needs. Only for a cluster that supports `RetryMatch`.
pub fn add_retry_match(delivery: &mut RouteDelivery, route: &Route, request: &RouteRequest) {
    delivery.set_retry_match(route.retry_match);
    delivery.sibling_routes.clone_from(&route.sibling_fingerprints);
    if route.retry_match != RetryMatch::Content {
        return;
    }
    let content = StableContent::from_request(&request.raw_query, &request.body);
    delivery.stable_content = content.digest.into();
    delivery.counts_attempts = content.counts_attempts;
    for (name, value) in request.headers.iter().filter(|(name, _)| attempts::is_counter(name)) {
        let name_mark = u64::from(fingerprint([name]));
        delivery.headers.retain(|header| header >> 32 != name_mark);
        delivery.counts_attempts |= !attempts::is_zero(value);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http::Request;

    use super::*;
    use crate::route::parse_routes;

    fn route(path: &str, method: &str) -> v1::Route {
        let [http_method, path, machine, method, id_field] = ["POST", path, "a", method, "event_id"].map(str::to_owned);
        v1::Route { http_method, path, machine, method, id_field, public: true, ..v1::Route::default() }
    }

    fn sent(routes: &[v1::Route], target: &str, principal: &str) -> RouteDelivery {
        let (head, ()) = Request::post(target).body(()).unwrap().into_parts();
        let all = parse_routes(routes, &["a".to_owned()]).unwrap();
        let (route, params) = all.iter().find_map(|one| Some((one, one.matches(target)?))).unwrap();
        describe_request(
            route,
            &["a.A/Former".to_owned()],
            &route.request(&head, params, Bytes::new()),
            principal,
            b"1",
        )
    }

    #[test]
    fn a_key_depends_on_the_sender_and_the_url_but_on_no_name_in_the_project() {
        let first = sent(&[route("/in/{shop}", "a.A/Former")], "/in/red", "route:one");
        for path in ["/in/{store}", "/in/red", "/{*all}"] {
            let again = sent(&[route(path, "b.B/New")], "/in/%72ed", "route:two");
            assert_eq!((&again.id, &again.place), (&first.id, &first.place), "{path}");
        }
        let blue = sent(&[route("/in/{shop}", "b.B/New")], "/in/blue", "route:one");
        assert!(blue.place != first.place && blue.values != first.values);
        assert_eq!(blue.old_keys[1], first.old_keys[0]);
        let private = [v1::Route { public: false, ..route("/in", "a.A/B") }];
        assert_ne!(sent(&private, "/in", "ada").id, sent(&private, "/in", "bob").id);
    }

    #[test]
    fn a_delivery_names_the_paths_of_routes_that_share_its_method() {
        let both = [route("/a", "a.A/B"), route("/b", "a.A/B")];
        assert_eq!(sent(&both, "/a", "").other_routes, [sent(&both, "/b", "").route[0]]);
    }

    #[test]
    fn a_header_that_counts_attempts_is_compared_only_by_an_exact_route() {
        for (retry_match, compared_headers) in [("", 1), ("exact", 2)] {
            let headers = vec!["x-attempt".to_owned(), "x-topic".to_owned()];
            let definition = v1::Route { headers, retry_match: retry_match.into(), ..route("/", "a.A/B") };
            let all = parse_routes(&[definition], &["a".to_owned()]).unwrap();
            let sent = Request::post("/").header("x-attempt", "2").header("x-topic", "paid").body(()).unwrap();
            let request = all[0].request(&sent.into_parts().0, crate::path::Params::new(), Bytes::new());
            let mut delivery = describe_request(&all[0], &[], &request, "", b"1");
            add_retry_match(&mut delivery, &all[0], &request);
            assert_eq!(delivery.headers.len(), compared_headers, "{retry_match:?}");
        }
    }

    #[test]
    fn a_former_method_is_found_under_other_names_of_the_values() {
        let now = parse_routes(&[route("/in/{store}", "a.A/New")], &["a".to_owned()]).unwrap();
        let earlier = vec![route("/out/{store}", "a.A/Other"), route("/in/{shop}", "a.A/Former")];
        assert_eq!(former_methods(&now[0], [vec![now[0].definition.clone()], earlier]), ["a.A/Former"]);
    }

    #[test]
    fn a_former_method_is_found_under_a_former_path_but_not_under_another_routes() {
        let now = parse_routes(&[route("/new", "a.A/New")], &["a".to_owned()]).unwrap();
        let renamed = route("/old", "a.A/New");
        let first = vec![route("/old", "a.A/Former")];
        assert_eq!(former_methods(&now[0], [vec![renamed.clone()], first.clone()]), ["a.A/Former"]);
        assert!(former_methods(&now[0], [vec![renamed, now[0].definition.clone()], first]).is_empty());
    }

    #[test]
    fn an_id_in_a_signed_body_has_a_signer() {
        for (scheme, expected) in [("slack", Some(true)), ("github", Some(false)), ("twilio", None)] {
            let signature =
                Some(v1::RouteSignature { scheme: scheme.into(), secret: "s".into(), header: String::new() });
            let all = parse_routes(&[v1::Route { signature, ..route("/", "a.A/B") }], &["a".to_owned()]).unwrap();
            let fits_other_bodies = signer(&all[0], b"one").map(|one| Some(one) == signer(&all[0], b"other"));
            assert_eq!(fits_other_bodies, expected, "{scheme}");
        }
    }

    #[test]
    fn only_slack_may_leave_out_the_id() {
        let (head, ()) = Request::new(()).into_parts();
        for (scheme, expected) in [("slack", Some(None)), ("github", None)] {
            let signature =
                Some(v1::RouteSignature { scheme: scheme.into(), secret: "s".into(), header: String::new() });
            let all = parse_routes(&[v1::Route { signature, ..route("/", "a.A/B") }], &["a".to_owned()]).unwrap();
            assert_eq!(request_id(&all[0], &head, br#"{"event_id": "Ev1"}"#), Ok(Some(b"Ev1".to_vec())));
            for body in [r#"{"type": "url_verification"}"#, "command=%2Fhelp"] {
                assert_eq!(request_id(&all[0], &head, body.as_bytes()).ok(), expected, "{scheme} {body}");
            }
        }
    }
}
