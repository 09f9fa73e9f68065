//! How a host gets managed certificates: whether it has them, the defaults that follow from that, and the join token,
//! which must never be shown.

use std::{
    fmt,
    net::IpAddr,
    path::{Path, PathBuf},
};

use rustls::pki_types::DnsName;

use super::{Plaintext, Settings, format_duration};
use crate::managed::{CERTIFICATE_LIFETIME_MIN, CredentialsFolder, JoinToken, TOKEN_PREFIX};

/// The name of the default credentials folder, within the data folder.
const CREDENTIALS_FOLDER: &str = "credentials";
const JOIN_TOKEN_PREFIX: &str = "tgj_";
/// Length from which a word without a port or a dot is taken for a part of a token.
const TOKEN_PART_BYTES_MIN: usize = 40;

/// A join token as the operator has given it. It is parsed only when it is needed, because a member ignores it.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct JoinTokenText(String);

impl fmt::Debug for JoinTokenText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JoinTokenText(..)")
    }
}

fn is_set(path: &Path) -> bool {
    !path.as_os_str().is_empty()
}

/// Whether an item of `join` is a token, however damaged. An address always has a port.
fn is_token(item: &str) -> bool {
    let is_long_word = item.len() >= TOKEN_PART_BYTES_MIN && !item.contains([':', '.']);
    let has_prefix = item.contains(TOKEN_PREFIX) && !item.contains(':');
    item.trim_start_matches(['"', '\'', '\u{feff}']).starts_with(JOIN_TOKEN_PREFIX) || has_prefix || is_long_word
}

/// A message without the join tokens that it quotes.
pub(super) fn without_join_tokens(message: &str) -> String {
    let is_in_token = |character: char| character.is_ascii_alphanumeric() || matches!(character, '-' | '_');
    let mut parts = message.split(JOIN_TOKEN_PREFIX);
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        text.push_str("tgj_…");
        text.push_str(part.trim_start_matches(is_in_token));
    }
    text
}

impl Settings {
    /// The folder with this host's managed credentials.
    pub fn credentials_folder(&self) -> CredentialsFolder {
        let path: PathBuf = if is_set(&self.credentials_dir) {
            self.credentials_dir.clone()
        } else {
            self.data_dir.join(CREDENTIALS_FOLDER)
        };
        CredentialsFolder::new(&path)
    }

    /// Whether the host was given a join token, or a file with one.
    pub fn has_join_token(&self) -> bool {
        !self.join_token.0.is_empty() || is_set(&self.join_token_file)
    }

    /// Reads the join token. One in `join` wins over `join_token_file`. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if there is none, or if it is damaged. The error does not quote it.
    pub fn read_join_token(&self) -> anyhow::Result<JoinToken> {
        if self.join_token.0.is_empty() {
            return JoinToken::read(&self.join_token_file)
                .map_err(|error| error.context("`join_token_file` cannot be used"));
        }
        Ok(JoinToken::parse(&self.join_token.0)?)
    }

    /// Moves the token out of `join`, so that only addresses are left to be shown. Returns the broken rule, if any.
    pub(super) fn separate_join_token(&mut self) -> Option<String> {
        let mut tokens: Vec<String> = self.join.extract_if(.., |item| is_token(item)).collect();
        self.join_token = JoinTokenText(tokens.pop().unwrap_or_default());
        (!tokens.is_empty()).then(|| "must have at most one join token".to_owned())
    }

    /// Finds out whether the host has managed certificates, or is about to get them, and if so sets their defaults.
    /// `is_given` tells whether the host's own sources have a key.
    pub(super) fn fit_to_managed_certificates(&mut self, is_given: impl Fn(&str) -> bool) {
        let folder = self.credentials_folder();
        self.tls.is_managed =
            is_set(&self.create) || is_set(&self.recovery_file) || self.has_join_token() || folder.has_host_file();
        if !self.tls.is_managed {
            return;
        }
        if !is_given("access.required") {
            self.access.required = true;
        }
        if !is_set(&self.secrets.key_file) {
            self.secrets.key_file = folder.key_file();
        }
        // Probes and scrapers rarely have the cluster's CA, and this port changes nothing.
        let [_, _, http] = self.tls.ports();
        if !is_given("tls.http.plaintext") && !http.has_certificate_file() && http.ca().is_none() {
            self.tls.http.plaintext = Plaintext::Accept;
        }
    }

    /// The rules of managed certificates that the settings break, each with the key to change.
    pub(super) fn setup_mistakes(&self) -> Vec<(&'static str, String)> {
        let mut mistakes = Vec::new();
        if self.join_token_file.to_string_lossy().starts_with(JOIN_TOKEN_PREFIX) {
            mistakes.push(("join_token_file", "must name a file: give the token itself as `join`".to_owned()));
        }
        if self.tls.certificate_lifetime < CERTIFICATE_LIFETIME_MIN {
            let rule = format!("must be at least {}", format_duration(CERTIFICATE_LIFETIME_MIN));
            mistakes.push(("tls.certificate_lifetime", rule));
        }
        let is_name = |name: &str| {
            name.parse::<IpAddr>().is_ok() || DnsName::try_from(name.strip_prefix("*.").unwrap_or(name)).is_ok()
        };
        if let Some(bad) = self.tls.names.iter().find(|name| !is_name(name)) {
            mistakes.push(("tls.names", format!("must be DNS names or IP addresses without ports, but has {bad:?}")));
        }
        mistakes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::{LoadedSettings, Mistakes, Sources, load};

    fn from_flags(flags: &[(&str, &str)]) -> Result<LoadedSettings, Mistakes> {
        let flags = flags.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        load(&Sources { flags, ..Sources::default() })
    }

    #[test]
    fn a_managed_host_is_closed_and_has_a_key_unless_its_own_settings_differ() {
        let flags = [("create", "admin"), ("client_listen", "0.0.0.0:7400"), ("peer_listen", "0.0.0.0:7401")];
        let settings = from_flags(&flags).unwrap().settings;
        assert!(settings.access.required && settings.exposures().is_empty());
        assert_eq!(settings.secrets.key_file, Path::new("data/credentials/secrets.key"));
        assert_eq!(settings.tls.http.plaintext, Plaintext::Accept);

        let own = [("recovery_file", "r"), ("access.required", "false"), ("tls.http.ca", "ca.pem")];
        let settings = from_flags(&own).unwrap().settings;
        assert!(!settings.access.required);
        assert_eq!(settings.tls.http.plaintext, Plaintext::Refuse);
    }

    #[test]
    fn a_join_token_is_never_shown_however_damaged_it_is() {
        let secret = "S3cr3t".repeat(8);
        for token in [format!("tgj_{secret}"), format!("\"tgj_{secret}\""), format!("tgt_{secret}"), secret.clone()] {
            let settings = from_flags(&[("join", &format!("{token},a:1"))]).unwrap().settings;
            assert!(settings.tls.is_managed);
            assert_eq!(settings.join, ["a:1"]);
            let error = settings.read_join_token().unwrap_err();
            let shown = format!("{settings:?} {} {error:#}", toml::to_string(&settings).unwrap());
            assert!(!shown.contains("S3cr3t"), "{shown}");
        }
        for key in ["join_token_file", "peer_address", "host_id"] {
            let refusal = from_flags(&[(key, &format!("tgj_{secret}"))]).unwrap_err().to_string();
            assert!(refusal.contains(key) && !refusal.contains("S3cr3t"), "{refusal}");
        }
    }

    #[test]
    fn further_names_and_the_lifetime_are_checked() {
        assert!(from_flags(&[("tls.names", "db.example,*.db.example,10.0.0.1,::1")]).is_ok());
        assert!(from_flags(&[("tls.names", "db.example:7400")]).is_err());
        assert!(from_flags(&[("tls.certificate_lifetime", "9s")]).is_err());
    }
}
