//! Reads single fields of an encoded message, without its descriptor.

use bytes::{Buf as _, Bytes};
use prost::{
    DecodeError,
    encoding::{self, DecodeContext},
};
use telegraft_server_base::refusal::Refusal;

/// The value of a text field in an encoded message. If it occurs twice, the last counts.
///
/// # Errors
///
/// Fails if the bytes are not a message.
pub fn text_field(mut message: Bytes, number: u32) -> Result<String, Refusal> {
    let mut text = String::new();
    let mut read = || -> Result<(), DecodeError> {
        while message.has_remaining() {
            match encoding::decode_key(&mut message)? {
                (found, kind) if found == number => {
                    encoding::string::merge(kind, &mut text, &mut message, DecodeContext::default())?;
                }
                (other, kind) => encoding::skip_field(kind, other, &mut message, DecodeContext::default())?,
            }
        }
        Ok(())
    };
    read().map_err(|error| Refusal::bad_call("the request is not a protobuf message").caused_by(error))?;
    Ok(text)
}

/// Whether an encoded message has a field. The search ends where the bytes are not a message.
pub fn has_field(mut message: Bytes, number: u32) -> bool {
    while let Ok((found, kind)) = encoding::decode_key(&mut message) {
        if found == number {
            return true;
        }
        if encoding::skip_field(kind, found, &mut message, DecodeContext::default()).is_err() {
            break;
        }
    }
    false
}
