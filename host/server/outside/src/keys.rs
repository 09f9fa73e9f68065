//! The keys of secrets, and their encryption. The keys are in the file `secrets.key_file`, which is read again while
//! the host runs.
//!
//! The file has one key on each line, as 64 hexadecimal digits. Empty lines and those that begin with `#` are ignored.
//! The first key encrypts, and all decrypt. A key's id is the first 8 hexadecimal digits of its SHA-256.
//!
//! An encrypted secret is a random nonce of 12 bytes, the value in ChaCha20-Poly1305 (RFC 8439), and the tag of 16
//! bytes. The associated data is the encoded record with only its machines, name and destinations, so none of them can
//! be changed without the key. A former value has the same form and key, and is bound to the machines, the name and its
//! expiry.
//!
//! A keyed hash is an HMAC-SHA-256. Its key is the HMAC of the text `hash` under the key of the file.
//!
//! A protected text is a random salt of 24 bytes, the value in ChaCha20-Poly1305, and the tag, in base64url. Its key is
//! the keyed hash of the salt and the purpose, and its nonce is zero. Unauthenticated callers can have any number of
//! such texts made, so each text gets a key of its own.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context as _, ensure};
use arc_swap::ArcSwap;
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use prost::Message as _;
use ring::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    hmac::{self, HMAC_SHA256},
    rand::{SecureRandom as _, SystemRandom},
};
use telegraft_conditions::{Condition, Subject, kinds::security::SECRET_KEY_MISSING};
use telegraft_config::settings::Settings;
use telegraft_directory::State;
use telegraft_ports::{Digest, anchor, chain, input};
use telegraft_proto::internal::{Rule, RuleKind};
use telegraft_server_base::refusal::{Cause, Refusal};
use tokio::{sync::Semaphore, task::spawn_blocking};

/// Number of hexadecimal digits of a key, and of its id.
const KEY_DIGITS: usize = 64;
const ID_DIGITS: usize = 8;
/// Size of the salt of a protected text, in bytes.
const SALT_BYTES: usize = 24;

/// The keys of a file, in the order of its lines.
#[derive(Default)]
pub struct Keys(Vec<FileKey>);

/// One key of the file.
struct FileKey {
    id: String,
    /// Encrypts secrets.
    cipher: LessSafeKey,
    /// The derived key for keyed hashes.
    hash_key: hmac::Key,
}

impl Keys {
    /// Parses a file's text. No error quotes it.
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        let lines =
            (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
        let keys = lines.map(|(number, line): (usize, _)| {
            parse_key(line).with_context(|| {
                format!(
                    "line {number} is not a key of {KEY_DIGITS} hexadecimal digits: `openssl rand -hex 32` prints one"
                )
            })
        });
        let keys = keys.collect::<anyhow::Result<Vec<_>>>()?;
        ensure!(!keys.is_empty(), "it has no key: `openssl rand -hex 32` prints one");
        Ok(Self(keys))
    }

    /// The id of the key that encrypts.
    pub fn first_id(&self) -> Option<&str> {
        self.0.first().map(|key| key.id.as_str())
    }

    /// The ids of all keys, beginning with the one that encrypts.
    pub fn ids(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|key| key.id.as_str())
    }

    /// Whether one of the keys has this id.
    pub fn has_key(&self, key_id: &str) -> bool {
        self.0.iter().any(|key| key.id == key_id)
    }

    /// Gives the record of a secret its value. `None` without a key, or if the system has no random numbers.
    pub fn encrypt(&self, secret: Rule, value: &str) -> Option<Rule> {
        // A record has one key id for both values, so its former value must be encrypted again with the new key.
        let old = self.decrypt_former_value(&secret);
        self.with_former_value(self.encrypt_one(secret, value)?, old.as_deref())
    }

    /// Gives a record that these keys have just encrypted its former value, or none. Fails like [`Self::encrypt`].
    pub fn with_former_value(&self, secret: Rule, old: Option<&str>) -> Option<Rule> {
        let Some(old) = old else {
            return Some(Rule { old_encrypted: Default::default(), old_expires_us: 0, ..secret });
        };
        Some(Rule { old_encrypted: self.encrypt_one(former_value_record(&secret), old)?.encrypted, ..secret })
    }

    /// The former value of a secret, even if that value has expired. `None` if there is none, or its key is missing.
    pub fn decrypt_former_value(&self, secret: &Rule) -> Option<String> {
        self.decrypt(&former_value_record(secret))
    }

    /// Encrypts a value into a record with the first key, and leaves the record's former value unchanged.
    fn encrypt_one(&self, secret: Rule, value: &str) -> Option<Rule> {
        let FileKey { id, cipher, .. } = self.0.first()?;
        let mut nonce = [0; NONCE_LEN];
        let mut bytes = value.as_bytes().to_vec();
        SystemRandom::new().fill(&mut nonce).ok()?;
        cipher
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), associated_data(&secret), &mut bytes)
            .ok()?;
        Some(Rule { key_id: id.clone(), encrypted: [&nonce[..], &bytes].concat().into(), ..secret })
    }

    /// Like [`Self::encrypt`], but fails with a refusal that tells an operator how to set up a key.
    pub fn seal(&self, secret: Rule, value: &str) -> Result<Rule, Refusal> {
        let message = "this host has no key for secrets: write one with `openssl rand -hex 32` to a file outside the data folder, \
                       copy that to all hosts, and name it in their setting `secrets.key_file`";
        self.encrypt(secret, value).ok_or_else(|| Refusal::new(Cause::PreconditionFailed, message))
    }

    /// The keyed hash of some bytes. `None` without the key with this id.
    pub fn hash(&self, key_id: &str, bytes: &[u8]) -> Option<Digest> {
        let key = self.0.iter().find(|key| key.id == key_id)?;
        Digest::try_from(hmac::sign(&key.hash_key, bytes).as_ref()).ok()
    }

    /// Encrypts bytes that a client is to bring back. Fails like [`Self::encrypt`].
    pub fn protect(&self, purpose: &str, bytes: &[u8]) -> Option<String> {
        let mut salt = [0; SALT_BYTES];
        let mut bytes = bytes.to_vec();
        SystemRandom::new().fill(&mut salt).ok()?;
        let (key, nonce) = single_use_key(&self.0.first()?.hash_key, &salt, purpose)?;
        key.seal_in_place_append_tag(nonce, Aad::empty(), &mut bytes).ok()?;
        Some(URL_SAFE_NO_PAD.encode([&salt[..], &bytes].concat()))
    }

    /// The bytes in a text, if one of these keys has protected it for this purpose.
    pub fn reveal(&self, purpose: &str, text: &str) -> Option<Vec<u8>> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (salt, encrypted) = bytes.split_first_chunk()?;
        self.0.iter().find_map(|file_key| {
            let (key, nonce) = single_use_key(&file_key.hash_key, salt, purpose)?;
            let mut bytes = encrypted.to_vec();
            Some(key.open_in_place(nonce, Aad::empty(), &mut bytes).ok()?.to_vec())
        })
    }

    /// The value of a secret. `None` without its key, or if its record was changed.
    pub fn decrypt(&self, secret: &Rule) -> Option<String> {
        let (nonce, bytes) = secret.encrypted.split_first_chunk()?;
        self.0.iter().filter(|key| key.id == secret.key_id).find_map(|key| {
            let mut bytes = bytes.to_vec();
            let nonce = Nonce::assume_unique_for_key(*nonce);
            let value = key.cipher.open_in_place(nonce, associated_data(secret), &mut bytes).ok()?;
            String::from_utf8(value.to_vec()).ok()
        })
    }

    /// Describes the secrets whose keys are missing, if there are any.
    pub fn missing_keys_condition(&self, directory: &State) -> Option<Condition> {
        let secrets = directory.rules_for_operators(RuleKind::Secret, None);
        let mut lacking = secrets.into_iter().filter(|secret| !self.has_key(&secret.key_id));
        let first = missing_key_message(lacking.next()?);
        let message = format!(
            "calls with {} of the cluster's secrets wait while this host leads: {first}; see \
             docs/operating/destinations.md",
            1 + lacking.count()
        );
        Some(Condition::new(&SECRET_KEY_MISSING, Subject::Host, message))
    }
}

/// Says that this host cannot decrypt a secret, and what helps.
pub fn missing_key_message(Rule { name, machines, key_id, .. }: &Rule) -> String {
    format!(
        "this host lacks the key {key_id} of the secret {name} of {machines}. Give all hosts the same `secrets.key_file`; if the \
         key is lost, set the secret again"
    )
}

/// Parses one line of the file. `None` unless it has exactly [`KEY_DIGITS`] hexadecimal digits.
fn parse_key(line: &str) -> Option<FileKey> {
    let digits = line.chars().map(|digit| u8::try_from(digit.to_digit(16)?).ok()).collect::<Option<Vec<u8>>>()?;
    let digits: [u8; KEY_DIGITS] = digits.try_into().ok()?;
    let bytes: Vec<u8> = digits.as_chunks().0.iter().map(|[high, low]| (high << 4) | low).collect();
    let id = Digest::of(&bytes).to_string().chars().take(ID_DIGITS).collect();
    let hash_key = hmac::Key::new(HMAC_SHA256, hmac::sign(&hmac::Key::new(HMAC_SHA256, &bytes), b"hash").as_ref());
    let cipher = LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &bytes).ok()?);
    Some(FileKey { id, cipher, hash_key })
}

/// Derives the key and the nonce of a protected text. The key is a keyed hash, and other keyed hashes are shown to
/// clients. None of those is of bytes that begin with 0xff, so the prefix keeps them from revealing this key.
fn single_use_key(hash_key: &hmac::Key, salt: &[u8; SALT_BYTES], purpose: &str) -> Option<(LessSafeKey, Nonce)> {
    let key = hmac::sign(hash_key, &[&b"\xffprotect"[..], &salt[..], purpose.as_bytes()].concat());
    let key = LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key.as_ref()).ok()?);
    Some((key, Nonce::assume_unique_for_key([0; NONCE_LEN])))
}

/// A record whose value is the former value of `secret`. Its only destination, `until EXPIRY`, binds the ciphertext to
/// the expiry. No URL matches that destination, so the former value cannot be passed off as a current one.
fn former_value_record(secret: &Rule) -> Rule {
    let Rule { machines, name, key_id, old_encrypted: encrypted, old_expires_us, .. } = secret.clone();
    Rule { machines, name, key_id, encrypted, destinations: vec![format!("until {old_expires_us}")], ..Rule::default() }
}

/// The associated data of a secret's encryption: the fields that nobody may change without the key.
fn associated_data(secret: &Rule) -> Aad<Vec<u8>> {
    let Rule { machines, name, destinations, scheme, .. } = secret.clone();
    Aad::from(Rule { machines, name, destinations, scheme, ..Rule::default() }.encode_to_vec())
}

/// The file with the keys.
pub struct KeyFile {
    /// Empty if the host has none.
    path: PathBuf,
    data_dir: PathBuf,
    /// Whether it is the file in the credentials folder, which the host writes itself.
    is_managed: bool,
    keys: ArcSwap<Keys>,
}

impl KeyFile {
    /// The file that the settings name. It has no keys until it is [read](Self::reload).
    pub fn from_settings(settings: &Settings) -> Arc<Self> {
        let path = settings.secrets.key_file.clone();
        let data_dir = settings.data_dir.clone();
        let is_managed = settings.tls.is_managed && path == settings.credentials_folder().key_file();
        Arc::new(Self { path, data_dir, is_managed, keys: ArcSwap::default() })
    }

    /// The keys that the file had when it was last valid.
    pub fn current(&self) -> Arc<Keys> {
        self.keys.load_full()
    }

    /// The keys that the file has now: an operator may have just changed it.
    pub async fn fresh(self: &Arc<Self>) -> Result<Arc<Keys>, Refusal> {
        self.reload().await.map_err(|error| Refusal::new(Cause::PreconditionFailed, chain(&*error)))?;
        Ok(self.current())
    }

    /// Reads the file, if there is one.
    ///
    /// # Errors
    ///
    /// If it cannot be read, is not valid, or is in the data folder.
    pub async fn reload(self: &Arc<Self>) -> anyhow::Result<()> {
        if !self.is_configured() {
            return Ok(());
        }
        // One read at a time: a read that hangs keeps its thread even after its caller is gone, so the permit moves
        // into that thread.
        static READ_SLOT: Semaphore = Semaphore::const_new(1);
        let permit = READ_SLOT.acquire().await;
        let file = self.clone();
        let read = move || {
            let _permit = permit;
            file.read()
        };
        spawn_blocking(read).await?
    }

    /// Whether the configuration names a file.
    pub fn is_configured(&self) -> bool {
        !self.path.as_os_str().is_empty()
    }

    /// Like [`Self::reload`] for a [configured](Self::is_configured) file, but blocks its thread.
    pub fn read(&self) -> anyhow::Result<()> {
        // A host gets the managed file only when it enrolls.
        if self.is_managed && self.current().first_id().is_none() && !anchor::resolve(&self.path).exists() {
            return Ok(());
        }
        let keys = self.read_text().and_then(|text| Keys::parse(&text));
        self.keys
            .store(Arc::new(keys.with_context(|| format!("cannot use {} (secrets.key_file)", self.path.display()))?));
        Ok(())
    }

    /// The text that the file has now, for a new host or a recovery file. Blocks.
    ///
    /// # Errors
    ///
    /// If it cannot be read, or is in the data folder without being the managed file.
    pub fn read_text(&self) -> anyhow::Result<String> {
        if self.is_managed {
            return Ok(input::text(&anchor::resolve(&self.path))?);
        }
        read_outside_data_folder(&self.path, &self.data_dir)
    }
}

fn read_outside_data_folder(path: &Path, data_dir: &Path) -> anyhow::Result<String> {
    let path = path.canonicalize()?;
    ensure!(
        !data_dir.canonicalize().is_ok_and(|data_dir| path.starts_with(data_dir)),
        "it is in the data folder, so a copy of that folder would reveal the secrets: move it elsewhere"
    );
    Ok(input::text(&path)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_protected_text_needs_its_key_and_its_purpose() {
        let [old, new] = ["0a", "B1"].map(|byte| byte.repeat(32));
        let [both, old, new] = [format!("{new}\n{old}"), old, new].map(|text| Keys::parse(&text).unwrap());
        let text = old.protect("login", b"ada").unwrap();
        assert_eq!(both.reveal("login", &text).unwrap(), b"ada");
        assert_eq!([new.reveal("login", &text), old.reveal("flow", &text)], [None, None]);
        assert!((0..text.len()).all(|end| old.reveal("login", &text[..end]).is_none()));
    }

    #[test]
    fn a_secret_needs_its_key_and_its_unchanged_record() {
        let [old, new] = ["0a", "B1"].map(|byte| byte.repeat(32));
        let keys = |text: &str| Keys::parse(text).unwrap();
        let secret = Rule {
            machines: "a/*".into(),
            name: "pay".into(),
            destinations: vec!["https://a".into()],
            ..Rule::default()
        };
        let encrypted = keys(&old).encrypt(secret.clone(), "the value").unwrap();
        assert_ne!(encrypted, keys(&old).encrypt(secret, "the value").unwrap());
        assert_eq!(keys(&format!("# new\r\n{new}\r\n\r\n {old}")).decrypt(&encrypted).as_deref(), Some("the value"));
        assert_eq!(keys(&new).decrypt(&encrypted), None);
        for changed in [
            Rule { machines: "*".into(), ..encrypted.clone() },
            Rule { name: "other".into(), ..encrypted.clone() },
            Rule { destinations: vec!["https://b".into()], ..encrypted.clone() },
            Rule { encrypted: encrypted.encrypted.slice(..5), ..encrypted.clone() },
        ] {
            assert_eq!(keys(&old).decrypt(&changed), None);
        }
    }

    #[test]
    fn a_former_value_moves_to_a_new_key_and_cannot_be_prolonged() {
        let [old, new] = ["0a", "B1"].map(|byte| byte.repeat(32));
        let [both, old, new] = [format!("{new}\n{old}"), old, new].map(|text| Keys::parse(&text).unwrap());
        let secret = Rule { old_expires_us: 5, ..old.encrypt(Rule::default(), "present").unwrap() };
        let moved = both.encrypt(old.with_former_value(secret, Some("former")).unwrap(), "present").unwrap();
        assert_eq!([new.decrypt(&moved).unwrap(), new.decrypt_former_value(&moved).unwrap()], ["present", "former"]);
        assert_eq!(new.decrypt_former_value(&Rule { old_expires_us: 6, ..moved }), None);
    }

    #[test]
    fn a_bad_file_is_refused_without_its_text() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("key");
        let elsewhere = folder.path().join("data");
        let error = |text: &str, data_dir: &Path| {
            std::fs::write(&file, text).unwrap();
            read_outside_data_folder(&file, data_dir)
                .and_then(|text| Keys::parse(&text))
                .err()
                .map(|error| chain(&*error))
                .unwrap_or_default()
        };
        let key = "7c".repeat(32);
        assert_eq!(error(&format!("\u{feff}{key}\n"), &elsewhere), "");
        assert!(error(&key, folder.path()).contains("in the data folder"));
        assert!(error("# none", &elsewhere).contains("no key"));
        let short = error(&format!("{key}\n{}", &key[2..]), &elsewhere);
        assert!(short.contains("line 2") && !short.contains("7c7c"), "{short}");
    }
}
