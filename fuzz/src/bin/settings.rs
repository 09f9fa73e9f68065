//! Settings files. Valid settings, printed and loaded again, are the same.
#![no_main]

use std::fs;

use libfuzzer_sys::fuzz_target;
use telegraft_config::settings::{Sources, load};
use telegraft_fuzz::folder;

fuzz_target!(|text: &[u8]| {
    let folder = folder();
    let file = folder.path().join("host.toml");
    let read = |text: &[u8]| {
        fs::write(&file, text).expect("room for a file");
        load(&Sources { file: Some(file.clone()), ..Sources::default() })
    };
    match read(text) {
        Ok(loaded) => {
            let printed = toml::to_string(&loaded.settings).expect("settings can be printed");
            let again = read(printed.as_bytes()).expect("printed settings are valid");
            assert_eq!(again.settings, loaded.settings, "{printed}");
        }
        Err(mistakes) => drop(mistakes.to_string()),
    }
});
