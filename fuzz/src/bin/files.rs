//! Uploads and links. An input is read as lines: a path with its query, a type, a range, and the start of a file.
//! Whatever they are, a download stays within its file, keeps its headers, and cannot run. It is also read as a
//! project's encoded `[files]`.
#![no_main]

use http::{Request, header};
use libfuzzer_sys::fuzz_target;
use prost::Message as _;
use telegraft_proto::v1::FileStorage;
use telegraft_site::files::{FileDownload, Link, UploadRequest, check, detect_type};

fuzz_target!(|input: &[u8]| {
    if let Ok(storage) = FileStorage::decode(input) {
        let _ = check(&storage, &["main".to_owned()]);
    }
    let [uri, kind, range, start] = input.splitn(4, |byte| *byte == b'\n').collect::<Vec<_>>()[..] else { return };
    let request = Request::get(uri).header(header::CONTENT_TYPE, kind).header(header::RANGE, range);
    let Ok((head, ())) = request.header(header::CONTENT_LENGTH, start.len()).body(()).map(Request::into_parts) else {
        return;
    };
    assert!(Link::parse(head.uri.path()).is_none_or(|link| link.path() == head.uri.path()));
    let Ok(UploadRequest { name, content_type, size, .. }) = UploadRequest::read(&head) else { return };
    assert!((1..=255).contains(&name.len()) && !name.contains(['/', '\\', '\r', '\n']) && content_type.len() <= 255);
    let content_type = detect_type(&content_type, start);
    let response = FileDownload { name: &name, content_type, sha256: "0", size, is_download: false, remaining_s: 1 }
        .response(&head);
    assert!(response.body().start <= response.body().end && response.body().end <= size);
    if response.status().is_success() {
        let text = |name: &str| response.headers()[name].to_str().expect("ASCII");
        let kind = text("content-type");
        let disposition = text("content-disposition");
        let is_passive = ["image/", "audio/", "video/", "text/plain;"].iter().any(|start| kind.starts_with(start));
        assert!(disposition.starts_with("attachment;") || (is_passive && !kind.ends_with("+xml")));
        assert_eq!(disposition.matches(['"', ';']).count(), 4);
    }
});
