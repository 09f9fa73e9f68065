//! Which names a machine may have.

/// Maximum length of a machine's name, in bytes.
pub(crate) const NAME_BYTES_MAX: usize = 128;

/// The rule for the names of machines, if `name` breaks it.
#[must_use]
pub fn machine_name_mistake(name: &str) -> Option<String> {
    let allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_./".contains(&byte);
    let begins = name.bytes().next().is_some_and(|first| first.is_ascii_lowercase() || first.is_ascii_digit());
    (!begins || name.len() > NAME_BYTES_MAX || !name.bytes().all(allowed)).then(|| {
        format!(
            "a machine's name has 1 to {NAME_BYTES_MAX} lowercase letters (a-z), digits, '-', '_', '.' or '/', and begins with \
             a letter or a digit"
        )
    })
}
