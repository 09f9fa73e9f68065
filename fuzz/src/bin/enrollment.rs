//! What an operator gives a new host: join tokens and recovery files. An input is read as each of them, as the fields of
//! a token whose length and checksum are right, and as a change of a valid recovery file.
#![no_main]

use std::{sync::LazyLock, time::SystemTime};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use libfuzzer_sys::fuzz_target;
use telegraft_config::managed::{CERTIFICATE_LIFETIME_MIN, HostCertificates, HostCredentials, JoinToken, RecoveryFile};
use telegraft_ports::Digest;

/// A file whose CA was rotated, so that it has all keys.
static RECOVERY_FILE: LazyLock<RecoveryFile> = LazyLock::new(|| {
    let mut file = RecoveryFile::create("fuzz", SystemTime::now()).expect("a recovery file");
    file.client_authority = file.client_authority.rotate(SystemTime::now()).expect("a rotation");
    file
});

fn check_join_token(text: &str) {
    if let Ok(token) = JoinToken::parse(text) {
        assert_eq!(JoinToken::parse(&token.encode()), Ok(token));
    }
}

/// The text of a token with these fields.
fn join_token_with(fields: &[u8]) -> Option<String> {
    let mut bytes = vec![1];
    bytes.extend(u16::try_from(fields.len() + 7).ok()?.to_be_bytes());
    bytes.extend(fields);
    let Digest(checksum) = Digest::of(&bytes);
    bytes.extend(&checksum[..4]);
    Some(format!("tgj_{}", URL_SAFE_NO_PAD.encode(bytes)))
}

fn check_recovery_file(bytes: &[u8]) {
    match RecoveryFile::parse(bytes) {
        Ok(file) => {
            let text = file.to_toml().expect("TOML");
            assert_eq!(RecoveryFile::parse(text.as_bytes()).expect("a file that was written"), file);
            if file.client_authority != RECOVERY_FILE.client_authority {
                let now = SystemTime::now();
                let credentials = HostCredentials::create(file.client_authority, now).expect("credentials");
                let lifetime = CERTIFICATE_LIFETIME_MIN;
                HostCertificates::issue(&credentials, &[], lifetime, now).expect("certificates of an accepted CA");
            }
        }
        Err(error) => assert!(!format!("{error:#}").contains(RECOVERY_FILE.token.expose())),
    }
}

/// The valid file with some bytes overwritten. The first two bytes of `change` say where.
fn changed_recovery_file(change: &[u8]) -> Option<Vec<u8>> {
    let (position, replacement) = change.split_first_chunk()?;
    let mut bytes = RECOVERY_FILE.to_toml().expect("TOML").into_bytes();
    let start = usize::from(u16::from_be_bytes(*position));
    bytes.get_mut(start..start + replacement.len())?.copy_from_slice(replacement);
    Some(bytes)
}

fuzz_target!(|input: &[u8]| {
    check_join_token(&String::from_utf8_lossy(input));
    if let Some(text) = join_token_with(input) {
        check_join_token(&text);
    }
    check_recovery_file(input);
    if let Some(bytes) = changed_recovery_file(input) {
        check_recovery_file(&bytes);
    }
});
