//! The descriptors of a module's service: the host's checks, and their use on the command line.
#![no_main]

use libfuzzer_sys::fuzz_target;
use telegraft_cli_base::descriptors::Service;
use telegraft_wasm::decode_service;

fuzz_target!(|bytes: &[u8]| {
    let accepted = decode_service(bytes).is_ok();
    match Service::decode(bytes) {
        Ok(service) => {
            for method in service.methods() {
                let _ = method.encode(&method.example());
                let _ = method.decode(Default::default());
            }
        }
        Err(error) => assert!(!accepted, "the host accepts descriptors that no client can use: {error}"),
    }
});
