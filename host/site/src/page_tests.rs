//! What a page answers.

use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response, request::Parts};
use telegraft_proto::v1::{PageFile, PageHeader};

use crate::{
    page::{BYTES_MAX, Page, asks_for_asset},
    page_headers::Headers,
};

/// Files that contain their paths.
fn files(paths: &str) -> Vec<PageFile> {
    paths.split(' ').map(|path| PageFile { path: path.into(), content: path.to_owned().into() }).collect()
}

fn sized(path: &str, bytes: usize) -> PageFile {
    PageFile { path: path.into(), content: vec![0; bytes].into() }
}

/// A request such as `/path|name: value`.
fn request(text: &str) -> Parts {
    let mut parts = text.split('|');
    let begun = Request::get(parts.next().unwrap());
    let headers = parts.map(|one| one.split_once(": ").unwrap());
    headers.fold(begun, |request, (name, value)| request.header(name, value)).body(()).unwrap().into_parts().0
}

fn get(page: &Page, text: &str) -> Option<Response<Bytes>> {
    page.get(&request(text), "index.html", &Headers::default())
}

fn header(response: &Response<Bytes>, name: &str) -> String {
    response.headers().get(name).map_or("", |value| value.to_str().unwrap()).to_owned()
}

fn headers(all: &[[&str; 3]]) -> Result<Headers, (usize, String)> {
    let all =
        all.iter().map(|one| one.map(str::to_owned)).map(|[files, name, value]| PageHeader { files, name, value });
    Headers::new(&Vec::from_iter(all))
}

#[test]
fn a_path_finds_its_document_and_only_a_navigation_gets_the_fallback() {
    let page = Page::new(files("index.html about.html about/us.html v1.2.html é.html both.html both/index.html"));
    for (asked, expected) in [
        ("/|sec-fetch-mode: cors", "index.html"),
        ("/about", "about.html"),
        ("/about.html", "about.html"),
        ("/about/us", "about/us.html"),
        ("/about/?a=b", "/about?a=b"),
        ("/v1.2", "v1.2.html"),
        ("/%C3%A9", "é.html"),
        ("/both?a", "/both/?a"),
        ("/both/", "both/index.html"),
        ("//about/", "index.html"),
        ("/cart", "index.html"),
        ("/cart|accept: */*", "index.html"),
        ("/ada.l|sec-fetch-mode: navigate", "index.html"),
        ("/ada.l|accept: text/html, */*;q=0.8|sec-fetch-mode: cors", "index.html"),
        ("/api|accept: application/json, text/plain, */*", "none"),
        ("/api|accept: text/html;q=0", "none"),
        ("/api|accept: */*|sec-fetch-mode: cors", "none"),
        ("/avatar|accept: image/*, */*;q=0.8", "none"),
        ("/gone.js|accept: */*", "none"),
        ("/_telegraft/files/a|sec-fetch-mode: navigate", "index.html"),
        ("/_telegraft/files/2/0123456789abcdef0123456789abcdef/9/save|sec-fetch-mode: navigate", "none"),
    ] {
        let found = get(&page, asked).map(|one| header(&one, "location") + str::from_utf8(one.body()).unwrap());
        assert_eq!(found.as_deref().unwrap_or("none"), expected, "{asked}");
    }
    assert!(header(&get(&page, "/cart").unwrap(), "vary").contains("sec-fetch-mode"));
}

#[test]
fn a_range_gets_its_bytes_or_the_whole_file() {
    let page = Page::new([files("0123456789"), vec![sized("empty", 0)]].concat());
    for (range, status, named, body) in [
        ("bytes=0-1", 206, "bytes 0-1/10", "01"),
        ("bytes=7-", 206, "bytes 7-9/10", "789"),
        ("bytes=-2", 206, "bytes 8-9/10", "89"),
        ("bytes=-99", 206, "bytes 0-9/10", "0123456789"),
        ("bytes=9-99999999999999999999", 206, "bytes 9-9/10", "9"),
        ("bytes=10-", 416, "bytes */10", ""),
        ("bytes=-0", 416, "bytes */10", ""),
        ("bytes=5-2", 200, "", "0123456789"),
        ("bytes=0-1,4-5", 200, "", "0123456789"),
        ("lines=0-1", 200, "", "0123456789"),
        ("bytes=0-1|if-none-match: *", 304, "", ""),
    ] {
        let got = get(&page, &format!("/0123456789|range: {range}")).unwrap();
        assert_eq!((got.status().as_u16(), &*header(&got, "content-range")), (status, named), "{range}");
        assert_eq!(got.body(), body, "{range}");
    }
    assert_eq!(get(&page, "/empty|range: bytes=0-").unwrap().status(), 200);
}

#[test]
fn a_file_is_revalidated_through_proxies_that_change_its_tag() {
    let page = Page::new(vec![sized("a.txt", 500)]);
    for encodings in ["identity", "gzip", "gzip, deflate, br, zstd"] {
        let asked = format!("/a.txt|accept-encoding: {encodings}");
        let tag = header(&get(&page, &asked).unwrap(), "etag");
        // Caddy removes the ending of the encoding that it would choose, and nginx weakens a tag.
        let by_caddy = ["-gzip", "-zstd", "-br"].map(|ending| tag.replace(&format!("{ending}\""), "\""));
        for sent in by_caddy.into_iter().chain([format!("W/{tag}")]) {
            assert_eq!(get(&page, &format!("{asked}|if-none-match: {sent}")).unwrap().status(), 304, "{sent}");
        }
    }
}

#[test]
fn a_download_resumes_only_with_the_same_uncompressed_file() {
    let [old, new] = [500, 501].map(|bytes| Page::new(vec![sized("a.txt", bytes)]));
    let [plain, packed] =
        ["/a.txt", "/a.txt|accept-encoding: gzip"].map(|one| header(&get(&old, one).unwrap(), "etag"));
    let weak = format!("W/{plain}");
    for (page, tag, expected) in [(&old, &plain, 206), (&new, &plain, 200), (&old, &packed, 200), (&old, &weak, 200)] {
        let got = get(page, &format!("/a.txt|accept-encoding: gzip|range: bytes=400-|if-range: {tag}")).unwrap();
        assert_eq!((got.status().as_u16(), header(&got, "content-encoding").is_empty()), (expected, expected == 206));
    }
}

#[test]
fn a_request_for_another_version_of_a_file_gets_412() {
    let [old, new] = [500, 501].map(|bytes| Page::new(vec![sized("a.txt", bytes)]));
    let plain = header(&get(&old, "/a.txt").unwrap(), "etag");
    let packed = header(&get(&old, "/a.txt|accept-encoding: gzip").unwrap(), "etag");
    for (page, headers, expected) in [
        (&old, format!("range: bytes=400-|if-match: {plain}"), 206),
        (&old, format!("range: bytes=400-|if-match: \"other\", {plain}"), 206),
        (&new, "range: bytes=400-|if-match: *".to_owned(), 206),
        (&new, format!("range: bytes=400-|if-match: {plain}"), 412),
        (&old, format!("range: bytes=400-|if-match: W/{plain}"), 412),
        // The range would not continue the compressed bytes.
        (&old, format!("range: bytes=400-|if-match: {packed}"), 412),
        (&old, format!("if-match: {packed}"), 200),
        (&old, format!("if-match: {plain}"), 200),
        (&new, format!("if-match: {plain}|if-none-match: *"), 412),
    ] {
        let got = get(page, &format!("/a.txt|accept-encoding: gzip|{headers}")).unwrap();
        assert_eq!(got.status().as_u16(), expected, "{headers}");
        assert_eq!(got.body().is_empty(), expected == 412, "{headers}");
    }
}

#[test]
fn a_file_has_its_content_type() {
    for (path, expected) in [
        ("a.WAV", "audio/wav"),
        ("a.rss", "application/rss+xml"),
        (".well-known/apple-app-site-association", "application/json"),
        ("a.js", "text/javascript; charset=utf-8"),
        ("a.mjs", "text/javascript; charset=utf-8"),
        ("a.js.map", "application/json"),
        ("a.wasm", "application/wasm"),
        ("a.js/html", "application/octet-stream"),
    ] {
        assert_eq!(header(&get(&Page::new(files(path)), &format!("/{path}")).unwrap(), "content-type"), expected);
    }
}

#[test]
fn headers_follow_the_served_file_and_the_narrowest_one_wins() {
    let page = Page::new(files("index.html embed.html assets/a.js"));
    let own = [
        ["/embed.html", "x-frame-options", ""],
        ["/assets/*", "Cache-Control", "immutable"],
        ["/*", "x-frame-options", "DENY"],
    ];
    let own = headers(&own).unwrap();
    let with_own = |asked: &str| page.get(&request(asked), "index.html", &own).unwrap();
    for (asked, expected) in [
        ("/assets/a.js", ["immutable", "DENY"]),
        ("/assets/a.js|if-none-match: *", ["immutable", "DENY"]),
        ("/assets/a.js|range: bytes=99-", ["no-cache", ""]),
        ("/assets/gone.js|accept: text/html", ["no-cache", "DENY"]),
        ("/embed", ["no-cache", ""]),
    ] {
        assert_eq!(
            ["cache-control", "x-frame-options"].map(|name| header(&with_own(asked), name)),
            expected,
            "{asked}"
        );
    }
    let cached = format!("/|if-none-match: {}", header(&with_own("/"), "etag"));
    assert_eq!([with_own(&cached).status(), get(&page, &cached).unwrap().status()], [304, 200]);
    for bad in [
        ["/*", "A", "twice"],
        ["assets/*", "b", "c"],
        ["/*.js", "b", "c"],
        ["/*", "b c", "d"],
        ["/*", "b", "c\r\nd: e"],
        ["/*", "Content-Length", "1"],
        ["/*", "set-cookie", "b=c"],
        ["/*", "etag", "b"],
    ] {
        assert!(matches!(headers(&[["/*", "a", "b"], bad]), Err((1, _))), "{bad:?}");
    }
}

#[test]
fn earlier_pages_keep_only_the_missing_assets_that_fit() {
    let immutable = headers(&[["/*", "cache-control", "immutable"]]).unwrap();
    let kept = "a.js a.css a.woff a.wasm";
    let gone = "same.js a.png a.svg a.html a.csv a.json a.js.map robots.txt";
    let current = Page::new(files("same.js"));
    let newer = [Arc::new(current.retained_assets([files(kept), files(gone)].concat(), &[], &immutable))];
    let has = |page: &Page, path: &str| get(page, &format!("/{path}")).is_some();
    assert!(kept.split(' ').all(|path| has(&newer[0], path)) && !gone.split(' ').any(|path| has(&newer[0], path)));
    let [large, known, new] = ["large.wasm", "a.js", "b.js"];
    let older_files = [vec![sized(large, BYTES_MAX - 40)], files(known), files(new)].concat();
    let older = current.retained_assets(older_files, &newer, &immutable);
    assert_eq!([large, known, new].map(|path| has(&older, path)), [false, false, true]);
    let asked = ["/a.js", "/a.js|service-worker: script", "/a.css|sec-fetch-mode: navigate", "/a.php"];
    assert_eq!(asked.map(|one| asks_for_asset(&request(one), &immutable)), [true, false, false, false]);
}

#[test]
fn only_code_that_the_project_calls_immutable_outlasts_its_page() {
    let own = [
        ["/assets/*", "cache-control", "max-age=31536000, Immutable"],
        ["/assets/admin.js", "cache-control", "max-age=60"],
    ];
    let own = headers(&own).unwrap();
    let kept = "assets/index-D-k3_a9Z.js assets/index-abcdefgh.js %61ssets/a.css";
    let gone = "photo-MyFamily.png assets/photo-MyFamily.png tools-MyScript.js assets/admin.js assets/%61dmin.js";
    for (paths, is_kept) in [(kept, true), (gone, false)] {
        for path in paths.split(' ') {
            assert_eq!(asks_for_asset(&request(&format!("/{path}")), &own), is_kept, "{path}");
        }
    }
}
