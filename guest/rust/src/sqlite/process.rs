//! The child process `telegraft module store`, which has all stores of this process. The crate `telegraft-store`
//! describes its requests and their bytes.

use std::{
    env,
    io::{self, Read as _, Write as _},
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::{Mutex, PoisonError},
};

use crate::{Failure, Param, StoreError, Value};

/// Maximum size of a request, and of a reply.
const REQUEST_BYTES_MAX: usize = 128 << 20;
const REPLY_BYTES_MAX: usize = 511 << 20;

/// The running child, if there is one. The child exits by itself when this process does.
static CHILD: Mutex<Option<Child>> = Mutex::new(None);

/// Why a request has no result.
pub(super) enum Refusal {
    /// The module may continue.
    Error(StoreError),
    /// A host would end the call.
    Ended(Failure),
}

impl Refusal {
    pub(super) fn into_error(self) -> StoreError {
        match self {
            Self::Error(error) => error,
            Self::Ended(failure) => StoreError::Denied(failure.message),
        }
    }

    pub(super) fn into_failure(self) -> Failure {
        match self {
            Self::Error(error) => error.into(),
            Self::Ended(failure) => failure,
        }
    }
}

/// Sends a request, and waits for its result.
pub(super) fn send_request(name: &str, store: i64, arguments: &[Param<'_>]) -> Result<Vec<Value>, Refusal> {
    let mut request = Vec::new();
    [Param::Text(name), Param::Integer(store)].iter().for_each(|value| encode(value, &mut request));
    arguments.iter().for_each(|value| encode(value, &mut request));
    if request.len() > REQUEST_BYTES_MAX {
        return Err(Refusal::Error(StoreError::TooLarge(format!("the values have over {REQUEST_BYTES_MAX} bytes"))));
    }
    let mut reply = exchange(&request).map_err(|error| {
        let advice = "put this library's `telegraft` on the PATH, or set TELEGRAFT_BIN to it";
        Refusal::Error(StoreError::Invalid(format!(
            "`{} module store` failed ({error}): {advice}",
            program().display()
        )))
    })?;
    Err(match reply.as_slice() {
        [Value::Text(status), ..] if status == "ok" => return Ok(reply.split_off(1)),
        // The number is a gRPC status code.
        [_, Value::Text(why), Value::Integer(code)] => Refusal::Ended(match code {
            3 => Failure::invalid_argument(why),
            8 => Failure::resource_exhausted(why),
            9 => Failure::failed_precondition(why),
            10 => Failure::aborted(why),
            11 => Failure::out_of_range(why),
            _ => Failure::internal(why),
        }),
        [Value::Text(status), Value::Text(why)] => Refusal::Error(match status.as_str() {
            "constraint" => StoreError::Constraint(why.clone()),
            "denied" => StoreError::Denied(why.clone()),
            "too-large" => StoreError::TooLarge(why.clone()),
            _ => StoreError::Invalid(why.clone()),
        }),
        _ => Refusal::Error(StoreError::Invalid("the store's reply has no status".to_owned())),
    })
}

/// The program in TELEGRAFT_BIN, or one that cargo has built with the test, or that on the PATH.
fn program() -> PathBuf {
    let configured = env::var_os("TELEGRAFT_BIN").filter(|name| !name.is_empty()).map(PathBuf::from);
    let built = || {
        let test_program = env::current_exe().ok()?;
        // Tests run from target/debug/build/PACKAGE/HASH/out.
        let folder = test_program.ancestors().nth(4).filter(|folder| folder.ends_with("build"))?;
        Some(folder.with_file_name("telegraft")).filter(|file| file.is_file())
    };
    configured.or_else(built).unwrap_or_else(|| PathBuf::from("telegraft"))
}

/// Sends an encoded request to the child, which it starts if necessary, and returns the decoded reply. After a failure
/// the child is killed, and the next request starts another one, so that tests with new stores can still pass.
fn exchange(request: &[u8]) -> io::Result<Vec<Value>> {
    let mut slot = CHILD.lock().unwrap_or_else(PoisonError::into_inner);
    let start =
        || Command::new(program()).args(["module", "store"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut child = slot.take().map_or_else(start, Ok)?;
    let reply = exchange_with(&mut child, request);
    if reply.is_ok() {
        *slot = Some(child);
    } else {
        let _ = child.kill();
        let _ = child.wait();
    }
    reply
}

/// Writes a request and reads its reply. Each is preceded by its length, in four big-endian bytes.
fn exchange_with(child: &mut Child, request: &[u8]) -> io::Result<Vec<Value>> {
    let Child { stdin: Some(input), stdout: Some(output), .. } = child else {
        return Err(io::ErrorKind::BrokenPipe.into());
    };
    input.write_all(&[(request.len() as u32).to_be_bytes().as_slice(), request].concat())?;
    let mut head = [0; 4];
    output.read_exact(&mut head)?;
    let length = u32::from_be_bytes(head) as usize;
    if length > REPLY_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut reply = vec![0; length];
    output.read_exact(&mut reply)?;
    decode(&reply).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// Appends a value: a tag for its type, the length if it is a text or a blob, and the content.
fn encode(value: &Param<'_>, request: &mut Vec<u8>) {
    let (tag, content): (u8, &[u8]) = match *value {
        Param::Null => (0, &[]),
        Param::Integer(number) => (1, &number.to_be_bytes()),
        Param::Real(number) => (2, &number.to_be_bytes()),
        Param::Text(text) => (3, text.as_bytes()),
        Param::Blob(bytes) => (4, bytes),
    };
    request.push(tag);
    if tag >= 3 {
        request.extend((content.len() as u32).to_be_bytes());
    }
    request.extend_from_slice(content);
}

/// Decodes values in the format of [`encode`]; `None` if the bytes are malformed.
fn decode(mut bytes: &[u8]) -> Option<Vec<Value>> {
    let mut values = Vec::new();
    while let Some(&tag) = bytes.split_off_first() {
        values.push(match tag {
            0 => Value::Null,
            1 => Value::Integer(i64::from_be_bytes(bytes.split_off(..8)?.try_into().ok()?)),
            2 => Value::Real(f64::from_be_bytes(bytes.split_off(..8)?.try_into().ok()?)),
            _ => {
                let length = u32::from_be_bytes(bytes.split_off(..4)?.try_into().ok()?) as usize;
                let content = bytes.split_off(..length)?.to_vec();
                if tag == 3 { Value::Text(String::from_utf8(content).ok()?) } else { Value::Blob(content) }
            }
        });
    }
    Some(values)
}
