//! Tests of what is taken from an upload, and of what a browser gets.

use http::{Request, request::Parts};
use telegraft_proto::v1::{FileStorage, UploadMethod};

use super::{FileDownload, UploadRequest, check, detect_type};

const FILE: FileDownload<'static> =
    FileDownload { name: "a", content_type: "video/mp4", sha256: "ab", size: 10, is_download: false, remaining_s: 5 };

fn head(uri: &str, headers: &[(&str, &str)]) -> Parts {
    let request = headers.iter().fold(Request::get(uri), |request, (name, value)| request.header(*name, *value));
    request.body(()).unwrap().into_parts().0
}

#[test]
fn a_name_stays_text() {
    let name = |given: &str| UploadRequest::read(&head(&format!("/?check=1&name={given}"), &[])).unwrap().name;
    assert_eq!(name("..%2Fup%5Ca%0D%0Ab%E2%80%AE.txt"), "ab.txt");
    assert_eq!([name(""), name("..")], ["file", "file"]);
    assert_eq!(name(&format!("{}.png", "%C3%A9".repeat(300))), format!("{}.png", "é".repeat(125)));
    let response = FileDownload { name: "é \"+;*.mp4", is_download: true, ..FILE }.response(&head("/", &[]));
    let expected = "attachment; filename=\"_ ____.mp4\"; filename*=UTF-8''%C3%A9%20%22%2B%3B%2A.mp4";
    assert_eq!(response.headers()["content-disposition"], expected);
    assert!(UploadRequest::read(&head("/?name=a", &[])).is_err(), "it has no size");
}

#[test]
fn no_wrapping_is_taken_for_the_file() {
    for wrapping in [("content-type", "multipart/form-data; boundary=a"), ("content-encoding", "gzip")] {
        let (status, _) = UploadRequest::read(&head("/", &[("content-length", "9"), wrapping])).unwrap_err();
        assert_eq!(status.as_u16(), 415);
    }
}

#[test]
fn the_bytes_decide_the_type_where_they_can() {
    assert_eq!(detect_type("text/html", b"GIF89a<script>"), "image/gif");
    assert_eq!(detect_type("image/png", b"<html>"), "application/octet-stream");
    assert_eq!(detect_type("text/csv", b""), "text/csv");
}

#[test]
fn nothing_that_could_run_is_shown() {
    let active = ["text/html", "text/javascript", "text/css", "image/x+XML", "image/png,text/html", "image/svg+xml"];
    for content_type in active {
        let response = FileDownload { content_type, ..FILE }.response(&head("/", &[]));
        let text = |name: &str| response.headers()[name].to_str().unwrap();
        let expected = if content_type == "image/svg+xml" { content_type } else { "application/octet-stream" };
        assert_eq!(text("content-type"), expected);
        assert!(text("content-disposition").starts_with("attachment;"));
        assert!(text("content-security-policy").starts_with("sandbox;"));
    }
}

#[test]
fn a_player_gets_the_range_that_it_asks_for() {
    let get = |size: u64, headers: &[(&str, &str)]| {
        let response = FileDownload { size, ..FILE }.response(&head("/", headers));
        (response.status().as_u16(), response.into_body())
    };
    assert_eq!(get(10, &[("range", "bytes=0-1")]), (206, 0..2));
    assert_eq!(get(5 << 30, &[("range", "bytes=-3")]), (206, (5 << 30) - 3..5 << 30));
    assert_eq!(get(10, &[("range", "bytes=4-99")]), (206, 4..10));
    assert_eq!(get(10, &[("range", "bytes=10-")]).0, 416);
    assert_eq!(get(10, &[("range", "bytes=4-"), ("if-range", "\"other\"")]), (200, 0..10));
    assert_eq!(get(10, &[("if-none-match", "W/\"ab\"")]).0, 304);
    assert_eq!(get(10, &[("range", "bytes=4-"), ("if-match", "\"ab\"")]), (206, 4..10));
    assert_eq!(get(10, &[("range", "bytes=4-"), ("if-match", "\"other\"")]), (412, 0..0));
    assert_eq!(get(0, &[("range", "bytes=0-")]).0, 200);
}

#[test]
fn a_project_names_no_path_and_no_bucket_without_a_secret() {
    let good = FileStorage {
        allow: vec![UploadMethod { machines: "main".to_owned(), method: "a.A/B".to_owned() }],
        keep_deleted_ms: 1_000,
        attach_within_ms: 1_000,
        bucket: "s3://files/a".to_owned(),
        endpoint: "http://[::1]:9000".to_owned(),
        region: "auto".to_owned(),
        secret: "bucket".to_owned(),
        ..FileStorage::default()
    };
    let checked = |storage: &FileStorage| check(storage, &["main".to_owned()]);
    assert_eq!(checked(&good), Ok(()));
    let in_folder = |name: &str| FileStorage { bucket: String::new(), folder: name.to_owned(), ..good.clone() };
    for (bad, key) in [
        (in_folder(".."), "`folder`"),
        (in_folder("/srv"), "`folder`"),
        (FileStorage { secret: String::new(), ..good.clone() }, "`secret_variable`"),
        (FileStorage { endpoint: "https://a:b@c.example".to_owned(), ..good.clone() }, "`endpoint`"),
        (FileStorage { keep_deleted_ms: 0, ..good.clone() }, "`keep_deleted`"),
    ] {
        assert!(checked(&bad).unwrap_err().contains(key), "{bad:?}");
    }
}
