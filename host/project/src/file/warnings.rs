//! Finds values that are valid, but probably not what their author means. Releases have accepted them, so they are no
//! errors.

use toml::{Spanned, Value};

use super::{
    keys::{Files, Group, Provider},
    project::{FileError, ProjectFile},
};

/// Below this, a size without a unit is taken for a slip, in bytes.
const PLAUSIBLE_BYTES_MIN: i64 = 1024;
/// From this length on, a name with digits and lowercase letters is taken for a secret.
const SECRET_BYTES_MIN: usize = 20;
const CONFIGURATION_PATH: &str = "/.well-known/openid-configuration";

impl ProjectFile {
    /// The probable mistakes, each with its line.
    #[must_use]
    pub fn warnings(&self) -> Vec<FileError> {
        let mut warnings = Vec::new();
        for (name, provider) in self.sign_in.iter().flat_map(|sign_in| &sign_in.providers) {
            for why in provider_warnings(provider) {
                warnings.push(self.error(name.span(), format!("the provider {name}: {why}")));
            }
        }
        for (name, group) in self.sign_in.iter().flat_map(|sign_in| &sign_in.groups) {
            for entry in group.addresses.iter().filter(|entry| has_stray_punctuation(entry)) {
                let why = format!("the group {name}: {entry:?} matches nobody. Write only the address");
                warnings.push(self.error(name.span(), why));
            }
            for entry in group.addresses.iter().filter(|entry| !has_stray_punctuation(entry)) {
                if self.is_never_allowed(group, entry) {
                    let why = format!("the group {name}: {entry:?} cannot sign in. Add it to its provider's `allow`");
                    warnings.push(self.error(name.span(), why));
                }
            }
        }
        for machines in self.machines.values() {
            let secrets = machines.secrets.iter().map(|(name, secret)| (name, "variable", &secret.variable));
            let webhooks =
                machines.webhooks.iter().map(|(name, webhook)| (name, "secret_variable", &webhook.secret_variable));
            for (name, key, variable) in secrets.chain(webhooks) {
                if let Some(why) = variable_warning(key, variable.as_deref()) {
                    warnings.push(self.error(name.span(), format!("{name}: {why}")));
                }
            }
        }
        if let Some(files) = &self.files {
            warnings.extend(self.unit_warnings(files.get_ref()));
            let why = variable_warning("secret_variable", files.get_ref().secret_variable.as_deref());
            warnings.extend(why.map(|why| self.error(files.span(), format!("[files]: {why}"))));
        }
        warnings
    }

    /// Whether no provider of a group lets in anybody whom this `entry` of its addresses matches.
    fn is_never_allowed(&self, group: &Group, entry: &str) -> bool {
        let mut allowed: Vec<&String> = Vec::new();
        for (name, provider) in self.sign_in.iter().flat_map(|sign_in| &sign_in.providers) {
            if group.provider.is_empty() || *name.get_ref() == group.provider {
                allowed.extend(&provider.allow);
            }
        }
        // Test users need no provider, and a file may have its providers only in some environments.
        !self.is_for_dev && !allowed.is_empty() && !allowed.iter().any(|pattern| have_common_address(pattern, entry))
    }

    /// Warns of values in `[files]` that are valid, but whose unit is probably a mistake: a small size without a unit,
    /// or `m` (minutes) confused with `M` (months).
    fn unit_warnings(&self, files: &Files) -> Vec<FileError> {
        let mut warnings = Vec::new();
        for (key, size) in [("size_max", &files.size_max), ("quota", &files.quota)] {
            if let Some(size) = size
                && let Some(bytes) = bare_number(size).filter(|bytes| *bytes < PLAUSIBLE_BYTES_MIN)
            {
                let why =
                    format!("`{key}` is {bytes} bytes. Add a unit: \"{bytes}MiB\", or \"{bytes}B\" if you mean bytes");
                warnings.push(self.error(size.span(), why));
            }
        }
        // Minutes are a usual time for attaching a file, and months for keeping one.
        let times = [
            ("keep_deleted", &files.keep_deleted, 'm', "minutes"),
            ("attach_within", &files.attach_within, 'M', "months"),
        ];
        for (key, time, letter, unit) in times {
            if let Some(time) = time
                && let Some(count) =
                    time.get_ref().strip_suffix(letter).and_then(|count| count.trim().parse::<u64>().ok())
            {
                let why = format!("in `{key}`, \"{letter}\" means {unit}. Write \"{count}min\" or \"{count}months\"");
                warnings.push(self.error(time.span(), why));
            }
        }
        warnings
    }
}

fn bare_number(size: &Spanned<Value>) -> Option<i64> {
    size.get_ref().as_integer().or_else(|| size.get_ref().as_str()?.trim().parse().ok())
}

/// Warns of likely mistakes in a sign-in provider's `issuer`, `allow` and `secret_variable`.
fn provider_warnings(provider: &Provider) -> Vec<String> {
    let mut warnings = Vec::new();
    if provider.issuer.trim_end_matches('/').ends_with(CONFIGURATION_PATH) {
        warnings.push(format!("remove {CONFIGURATION_PATH} from `issuer`, because hosts add it"));
    }
    for entry in provider.allow.iter().filter(|entry| has_stray_punctuation(entry)) {
        warnings
            .push(format!("{entry:?} in `allow` lets nobody in. Write only the address, such as \"ada@example.com\""));
    }
    warnings.extend(variable_warning("secret_variable", provider.secret_variable.as_deref()));
    warnings
}

/// Whether some address matches both of these addresses or patterns.
fn have_common_address(one: &str, other: &str) -> bool {
    let one = one.to_ascii_lowercase();
    let other = other.to_ascii_lowercase();
    let covers = |wide: &str, narrow: &str| wide.strip_prefix('*').is_some_and(|suffix| narrow.ends_with(suffix));
    one == other || covers(&one, &other) || covers(&other, &one)
}

/// Whether an address has what comes along when it is copied from a list, a link or a sentence.
fn has_stray_punctuation(address: &str) -> bool {
    address.contains([',', ';', ':', '<', '>', '(', ')', '"']) || address.ends_with('.')
}

/// A warning if the value of `key` looks like a secret instead of the name of a variable. It does not repeat the value.
fn variable_warning(key: &str, variable: Option<&str>) -> Option<String> {
    let variable = variable?;
    let has = |is_of_kind: fn(&u8) -> bool| variable.as_bytes().iter().any(is_of_kind);
    let is_name = variable.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    let looks_random = variable.len() >= SECRET_BYTES_MIN && has(u8::is_ascii_lowercase) && has(u8::is_ascii_digit);
    (!is_name || looks_random).then(|| {
        format!(
            "`{key}` takes the name of an environment variable, such as CLIENT_SECRET. If this is the secret itself, take it \
             out of the file, and replace it at its provider"
        )
    })
}
