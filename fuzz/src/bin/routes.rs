//! Routes and pages. An input is read as lines: a route's path, its machine, a request's target, and a header. It is
//! also read as a module's response, and as an encoded page.
#![no_main]

use bytes::Bytes;
use http::{Request, header};
use libfuzzer_sys::fuzz_target;
use prost::Message as _;
use telegraft_proto::{route::RouteResponse, v1};
use telegraft_site::{delivery, page, page_headers::Headers, route};

fuzz_target!(|input: &[u8]| {
    let whole = Bytes::copy_from_slice(input);
    if let Ok(Ok(response)) = RouteResponse::decode(whole.clone()).map(route::response) {
        assert!(!response.headers().contains_key(header::SET_COOKIE) && !response.status().is_informational());
    }
    let _ = page::decode(whole.clone()).map(page::Page::new);

    let text = String::from_utf8_lossy(input);
    let [path, machine, target, value] = text.splitn(4, '\n').collect::<Vec<_>>()[..] else { return };
    let names = [header::ACCEPT, header::ACCEPT_ENCODING, header::IF_NONE_MATCH, header::RANGE];
    let Ok(request) = names.iter().fold(Request::get(target), |request, name| request.header(name, value)).body(())
    else {
        return;
    };
    let (head, ()) = request.into_parts();

    let files = ["index.html", "a/index.html", "a.js", "b.html"]
        .map(|path| v1::PageFile { path: path.to_owned(), content: vec![b'a'; 99].into() });
    if let Some(place) = page::Page::new(files.into())
        .get(&head, "index.html", &Headers::default())
        .and_then(|mut one| one.headers_mut().remove(header::LOCATION))
    {
        assert!(!place.as_bytes().starts_with(b"//"), "{place:?} leads to another host");
    }

    let of = v1::Route {
        http_method: "GET".to_owned(),
        path: path.to_owned(),
        machine: machine.to_owned(),
        method: "a.A/B".to_owned(),
        headers: vec!["accept".to_owned()],
        id_field: "id".to_owned(),
        ..v1::Route::default()
    };
    for route in route::parse_routes(&[of], &["team/*".to_owned(), "one".to_owned()]).unwrap_or_default() {
        let _ = delivery::request_id(&route, &head, value.as_bytes());
        let Some(params) = route.matches(head.uri.path()) else { continue };
        if let Some(name) = route.machine(&params) {
            assert!(name == "one" || name.starts_with("team/"), "{name} is not the project's");
            assert_eq!(name.matches('/').count(), machine.matches('/').count());
        }
        assert_eq!(route.request(&head, params, whole.clone()).headers.len(), 1);
    }
});
