//! The token that this process sends with its calls. It comes from a file or a variable, and never from the command line,
//! which other users of the computer can see.

use std::{path::Path, sync::OnceLock};

use tonic::{Request, metadata::AsciiMetadataValue};

use super::failure::Failure;

/// The variable with the token.
const VARIABLE: &str = "TELEGRAFT_TOKEN";

/// The value of the metadata `authorization`.
static AUTHORIZATION: OnceLock<AsciiMetadataValue> = OnceLock::new();

/// Reads the token from `file`, or else from the variable.
///
/// # Errors
///
/// Fails if the file cannot be read, or if the text cannot be a token.
pub fn load(file: Option<&Path>) -> Result<(), Failure> {
    let (source, text) = match (file, std::env::var(VARIABLE)) {
        (Some(file), _) => {
            let unread = |error| Failure::usage(format!("cannot read the token in {}: {error}", file.display()));
            (file.display().to_string(), std::fs::read_to_string(file).map_err(unread)?)
        }
        (None, Ok(text)) if !text.is_empty() => (VARIABLE.to_owned(), text),
        (None, _) => return Ok(()),
    };
    let token =
        Some(text.trim()).filter(|token| !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic()));
    let value = token.and_then(|token| format!("Bearer {token}").parse::<AsciiMetadataValue>().ok());
    let mut value = value.ok_or_else(|| Failure::usage(format!("{source} must have a token, and nothing else")))?;
    value.set_sensitive(true);
    let _ = AUTHORIZATION.set(value);
    Ok(())
}

/// Creates a request with the token, if there is one.
pub fn request<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(value) = AUTHORIZATION.get() {
        request.metadata_mut().insert("authorization", value.clone());
    }
    request
}
