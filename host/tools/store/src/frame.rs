//! Frames: lists of SQLite's values, as bytes.
//!
//! A frame has 4 bytes with the length of its rest, and then values. A value begins with a byte for its type: 0 for
//! NULL; 1 for an integer and 2 for a float, with 8 bytes; 3 for a text and 4 for a blob, with 4 bytes of length and
//! the bytes. Numbers are big-endian.

use std::{
    io::{BufRead, Read as _},
    vec,
};

use anyhow::{Context as _, Result, bail, ensure};
use telegraft_sqlite::Value;

/// Maximum size of a request. Text that is sent by mistake begins with a larger number.
const REQUEST_BYTES_MAX: u64 = 128 << 20;
/// Maximum number of its values, far above SQLite's for parameters.
const VALUES_MAX: usize = 1 << 20;

/// Reads the bytes of a frame's values; `None` at the end of the input.
pub(crate) fn read(input: &mut impl BufRead) -> Result<Option<Vec<u8>>> {
    const CUT: &str = "the input ends within a request";
    if input.fill_buf()?.is_empty() {
        return Ok(None);
    }
    let mut head = [0; 4];
    let mut bytes = Vec::new();
    input.read_exact(&mut head).context(CUT)?;
    let length = u64::from(u32::from_be_bytes(head));
    ensure!(length <= REQUEST_BYTES_MAX, "the input is not a request of at most {REQUEST_BYTES_MAX} bytes");
    ensure!(input.take(length).read_to_end(&mut bytes)? as u64 == length, CUT);
    Ok(Some(bytes))
}

/// Decodes the values of a frame, without its length.
pub(crate) fn decode(mut bytes: &[u8]) -> Result<Vec<Value>> {
    let mut values = Vec::new();
    while let Some(&tag) = bytes.split_off_first() {
        ensure!(values.len() < VALUES_MAX, "a request has at most {VALUES_MAX} values");
        values.push(match tag {
            0 => Value::Null,
            1 => Value::Integer(i64::from_be_bytes(take_bytes(&mut bytes, 8)?.try_into()?)),
            2 => Value::Real(f64::from_be_bytes(take_bytes(&mut bytes, 8)?.try_into()?)),
            3 | 4 => {
                let length = u32::from_be_bytes(take_bytes(&mut bytes, 4)?.try_into()?);
                let content = take_bytes(&mut bytes, length as usize)?.to_vec();
                if tag == 3 { Value::Text(String::from_utf8(content)?) } else { Value::Blob(content) }
            }
            _ => bail!("{tag} is not the type of a value"),
        });
    }
    Ok(values)
}

fn take_bytes<'b>(bytes: &mut &'b [u8], length: usize) -> Result<&'b [u8]> {
    bytes.split_off(..length).context("the request ends within a value")
}

/// A whole frame.
pub(crate) fn encode(values: &[Value]) -> Vec<u8> {
    let mut frame = vec![0; 4];
    for value in values {
        let (tag, content): (u8, &[u8]) = match value {
            Value::Null => (0, &[]),
            Value::Integer(number) => (1, &number.to_be_bytes()),
            Value::Real(number) => (2, &number.to_be_bytes()),
            Value::Text(text) => (3, text.as_bytes()),
            Value::Blob(bytes) => (4, bytes.as_slice()),
        };
        frame.push(tag);
        if tag >= 3 {
            frame.extend((content.len() as u32).to_be_bytes());
        }
        frame.extend_from_slice(content);
    }
    let length = (frame.len() - 4) as u32;
    frame[..4].copy_from_slice(&length.to_be_bytes());
    frame
}

/// The values of a request that have not been taken.
pub(crate) struct Arguments(pub vec::IntoIter<Value>);

impl Arguments {
    pub(crate) fn text_or_null(&mut self) -> Result<Option<String>> {
        match self.0.next() {
            Some(Value::Text(text)) => Ok(Some(text)),
            Some(Value::Null) => Ok(None),
            _ => bail!("an argument must be a text"),
        }
    }

    pub(crate) fn text(&mut self) -> Result<String> {
        self.text_or_null()?.context("an argument must be a text")
    }

    pub(crate) fn bytes(&mut self) -> Result<Vec<u8>> {
        let Some(Value::Blob(bytes)) = self.0.next() else { bail!("an argument must be bytes") };
        Ok(bytes)
    }

    /// An integer's bits, without a sign.
    pub(crate) fn number(&mut self) -> Result<u64> {
        let Some(Value::Integer(number)) = self.0.next() else { bail!("an argument must be an integer") };
        Ok(number as u64)
    }
}
