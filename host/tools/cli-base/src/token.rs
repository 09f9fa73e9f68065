//! The token that this process sends with its calls. It comes from a profile, a file or a variable, and never from the
//! command line, which other users of the computer can see. It crosses a network only with TLS.

use std::{
    fs::File,
    io::{ErrorKind, Write as _},
    net::IpAddr,
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
    sync::{LazyLock, OnceLock},
};

use telegraft_config::settings::{AccessSettings, TEST_USER_PREFIX};
use telegraft_ports::input;
use tonic::{Request, metadata::AsciiMetadataValue};

use crate::{failure::Failure, output::quoted, secure};

/// The variable with the token.
pub(crate) const VARIABLE: &str = "TELEGRAFT_TOKEN";

/// The value of the metadata `authorization`.
static AUTHORIZATION: OnceLock<AsciiMetadataValue> = OnceLock::new();
/// The value that has [replaced](replace) it.
static REPLACEMENT: OnceLock<AsciiMetadataValue> = OnceLock::new();
/// Set if the user lets the token cross a network without TLS.
static ALLOWS_PLAINTEXT: OnceLock<()> = OnceLock::new();

/// Reads the token from `file`, or else from the variable.
///
/// # Errors
///
/// Fails if the file cannot be read, or if the text cannot be a token.
pub fn load(file: Option<&Path>) -> Result<(), Failure> {
    let (source, text) = match (file, std::env::var(VARIABLE)) {
        (Some(file), _) => {
            let unread = |error| Failure::usage(format!("cannot read the token in {}: {error}", input::name(file)));
            (input::name(file), input::text(file).map_err(unread)?)
        }
        (None, Ok(text)) if !text.is_empty() => (VARIABLE.to_owned(), input::decode(text.as_bytes()).unwrap_or(text)),
        (None, _) => return Ok(()),
    };
    set(&source, &text)
}

/// Makes this process a test user of `telegraft dev`.
///
/// # Errors
///
/// Fails if the name cannot be part of a token.
pub fn become_test_user(user: &str) -> Result<(), Failure> {
    set("--as", &format!("{TEST_USER_PREFIX}{user}"))
        .map_err(|_| Failure::usage("--as takes a name in ASCII, without spaces"))
}

/// Makes `text` the token of this process, unless it has one already. `source` says in an error where the text is from.
pub(crate) fn set(source: &str, text: &str) -> Result<(), Failure> {
    let _ = AUTHORIZATION.set(parse(source, text)?);
    Ok(())
}

/// Makes a token that this process has created its own, instead of the user's. Only the first call has an effect.
///
/// # Errors
///
/// Fails if the text cannot be a token.
pub fn replace(text: &str) -> Result<(), Failure> {
    let _ = REPLACEMENT.set(parse("the host's reply", text)?);
    Ok(())
}

fn parse(source: &str, text: &str) -> Result<AsciiMetadataValue, Failure> {
    let token =
        Some(text.trim()).filter(|token| !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic()));
    let value = token.and_then(|token| format!("Bearer {token}").parse::<AsciiMetadataValue>().ok());
    let mut value = value.ok_or_else(|| Failure::usage(format!("{source} must have a token, and nothing else")))?;
    value.set_sensitive(true);
    Ok(value)
}

fn authorization() -> Option<&'static AsciiMetadataValue> {
    REPLACEMENT.get().or(AUTHORIZATION.get())
}

/// Lets this process send its token without TLS to any address.
pub(crate) fn allow_plaintext() {
    ALLOWS_PLAINTEXT.get_or_init(|| ());
}

/// Checks that a token may be sent to `address`, which is `name:port`, perhaps after a scheme.
///
/// # Errors
///
/// Returns a message if others could read it on its way.
pub fn check_route(address: &str) -> Result<(), String> {
    if secure::is_on() || ALLOWS_PLAINTEXT.get().is_some() || is_loopback(address) {
        return Ok(());
    }
    Err(format!(
        "anyone on the network could read a token that is sent to {address} without TLS. Give the cluster's CA with \
         --ca FILE or a profile, or write https:// before the address. If the cluster has no TLS, give \
         --allow-plaintext-token"
    ))
}

/// Whether an address is on this computer. The names under `localhost` are reserved for that (RFC 6761).
fn is_loopback(address: &str) -> bool {
    let (name, _port) = address.trim_start_matches("http://").rsplit_once(':').unwrap_or_default();
    let ip = name.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    let last_label = name.rsplit('.').next().unwrap_or_default();
    ip.is_ok_and(|ip| ip.is_loopback()) || last_label.eq_ignore_ascii_case("localhost")
}

/// Makes this process the admin of a cluster that it runs in `folder`, if that requires access. Unless the settings
/// name a file with an admin token, the folder gets one.
///
/// # Errors
///
/// Fails if the file cannot be written or read.
pub fn become_admin(folder: &Path, access: &mut AccessSettings) -> Result<(), Failure> {
    // A process has one token, also if it runs one cluster after another.
    static NEW: LazyLock<String> =
        LazyLock::new(|| format!("{:032x}{:032x}\n", rand::random::<u128>(), rand::random::<u128>()));
    if !access.required {
        return Ok(());
    }
    let file = &mut access.admin_token_file;
    if file.as_os_str().is_empty() {
        *file = folder.join("admin.token");
        let created = File::options().write(true).create_new(true).mode(0o600).open(&file);
        if let Err(error) = created.and_then(|mut new| new.write_all(NEW.as_bytes()))
            && error.kind() != ErrorKind::AlreadyExists
        {
            return Err(Failure::usage(format!("cannot write {}: {error}", file.display())));
        }
    }
    // The hosts' settings are in other folders.
    *file = std::path::absolute(&file).unwrap_or_else(|_| file.clone());
    load(Some(file))
}

/// The command of a shell after which the command line uses the token in `file`.
pub fn export_command(file: &Path) -> String {
    format!("export {VARIABLE}=$(cat {})", quoted(file))
}

/// The token, if there is one.
pub fn current() -> Option<String> {
    Some(authorization()?.to_str().ok()?.strip_prefix("Bearer ")?.to_owned())
}

/// Creates a request with the token, if there is one.
pub fn request<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(value) = authorization() {
        request.metadata_mut().insert("authorization", value.clone());
    }
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_address_of_this_computer_is_loopback() {
        for address in ["127.0.0.1:1", "http://127.1.2.3:1/", "[::1]:1", "localhost:1", "shop.LOCALHOST:1"] {
            assert!(is_loopback(address), "{address}");
        }
        for address in ["10.0.0.1:1", "[::]:1", "localhost.test:1", "mylocalhost:1", "127.0.0.1.test:1", "localhost"] {
            assert!(!is_loopback(address), "{address}");
        }
    }
}
