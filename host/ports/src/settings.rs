//! The rules for the settings of machines, which the directory, the machines and the hosts' services share.

use crate::outcome::truncate_text;

/// Maximum length of the name of a setting or a secret, in bytes.
pub const NAME_BYTES_MAX: usize = 128;
/// Maximum length of a value, in bytes.
pub const VALUE_BYTES_MAX: usize = 8 << 10;
/// Maximum number of a machine's own settings, and of those that prefixes give it. This value decides the results of
/// entries, so all replicas must have the same one.
pub const COUNT_MAX: usize = 256;
/// Maximum total size of the names and values in each of these two sets, in bytes. A set must fit into one entry of a
/// log. Like [`COUNT_MAX`], this value decides the results of entries.
pub const BYTES_MAX: usize = 64 << 10;

/// Checks the name of a setting or a secret.
///
/// # Errors
///
/// Says what a name looks like.
pub fn check_name(name: &str) -> Result<(), String> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte);
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(allowed) {
        return Ok(());
    }
    Err(format!("a name has 1 to {NAME_BYTES_MAX} letters (A-Z, a-z), digits, '-', '_', '.' or '/'"))
}

/// Checks one setting.
///
/// # Errors
///
/// Says which rule it breaks.
pub fn check(name: &str, value: &str) -> Result<(), String> {
    check_name(name)
        .map_err(|rule| format!("{:?} cannot be a setting: {rule}", truncate_text(name, NAME_BYTES_MAX)))?;
    if value.len() <= VALUE_BYTES_MAX {
        return Ok(());
    }
    Err(format!("the value of {name} has {} bytes, and a setting has at most {VALUE_BYTES_MAX}", value.len()))
}

/// Whether a machine may have all of these names and values as its own settings, or from prefixes.
pub fn fit_limits<'a>(settings: impl IntoIterator<Item = (&'a str, &'a str)>) -> bool {
    let add = |(count, bytes), (name, value): (&str, &str)| (count + 1, bytes + name.len() + value.len());
    let (count, bytes) = settings.into_iter().fold((0, 0), add);
    count <= COUNT_MAX && bytes <= BYTES_MAX
}

/// The message about settings that do not [`fit_limits`].
#[must_use]
pub fn too_many_message() -> String {
    format!(
        "a machine has at most {COUNT_MAX} settings of {} KiB in all, and as many from prefixes: unset some, or keep such data \
         in the module's tables",
        BYTES_MAX >> 10
    )
}
