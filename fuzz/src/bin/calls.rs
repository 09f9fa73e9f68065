//! Calls between JSON and protobuf: requests that people write, and replies of modules.
#![no_main]

use std::sync::LazyLock;

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use telegraft_cli_base::descriptors::{Method, Service};

/// The methods of a service that has every form of protobuf message.
static METHODS: LazyLock<Vec<Method>> = LazyLock::new(|| {
    let descriptors = include_bytes!(concat!(env!("OUT_DIR"), "/mirror.bin"));
    Service::decode(descriptors).expect("valid descriptors").methods().collect()
});

fuzz_target!(|input: &[u8]| {
    let text = std::str::from_utf8(input).ok();
    for method in METHODS.iter() {
        let _ = method.decode(Bytes::copy_from_slice(input));
        if let Some(Ok(request)) = text.map(|text| method.encode(text)) {
            let _ = method.decode_request(request);
        }
    }
});
