//! The method options `telegraft_check` and `telegraft_linearizable` (docs/modules/contract.md). A module declares
//! these options itself, so it needs no file of Telegraft.

use std::collections::HashMap;

use prost::{
    DecodeError, Message,
    encoding::{self, DecodeContext, decode_key, skip_field, string},
};
use prost_reflect::{DescriptorPool, Kind};

const CHECK: &str = "telegraft_check";
const LINEARIZABLE: &str = "telegraft_linearizable";

/// The options of one method.
#[derive(Default)]
pub(crate) struct MethodOptions {
    /// The full name of the read that a write names as its check.
    pub check: Option<String>,
    pub is_linearizable: bool,
}

// The parts of `google.protobuf.FileDescriptorSet` that lead to the options. `prost-reflect` panics at options that it
// cannot decode.
#[derive(Message)]
struct Files {
    #[prost(message, repeated, tag = "1")]
    files: Vec<File>,
}

#[derive(Message)]
struct File {
    #[prost(string, tag = "2")]
    package: String,
    #[prost(message, repeated, tag = "6")]
    services: Vec<Service>,
}

#[derive(Message)]
struct Service {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, repeated, tag = "2")]
    methods: Vec<Method>,
}

#[derive(Message)]
struct Method {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(bytes = "vec", tag = "4")]
    options: Vec<u8>,
}

/// The options of the methods, by their full names. Methods without options may be missing. `pool` was built from
/// `descriptors`.
pub(crate) fn by_method(
    descriptors: &[u8],
    pool: &DescriptorPool,
) -> Result<HashMap<String, MethodOptions>, DecodeError> {
    let numbers = FieldNumbers {
        check: field_numbers(pool, CHECK, &Kind::String),
        linearizable: field_numbers(pool, LINEARIZABLE, &Kind::Bool),
    };
    let mut by_method = HashMap::new();
    if numbers.check.is_empty() && numbers.linearizable.is_empty() {
        return Ok(by_method);
    }
    for File { package, services } in Files::decode(descriptors)?.files {
        for Service { name, methods } in services {
            let service = if package.is_empty() { name } else { format!("{package}.{name}") };
            for Method { name, options } in methods {
                let mut options = numbers.decode(&options)?;
                if let Some(check) = &mut options.check
                    && !check.contains('/')
                {
                    *check = format!("{service}/{check}");
                }
                by_method.insert(format!("{service}/{name}"), options);
            }
        }
    }
    Ok(by_method)
}

/// The numbers under which a module has declared an option.
fn field_numbers(pool: &DescriptorPool, name: &str, kind: &Kind) -> Vec<u32> {
    let options = pool.all_extensions().filter(|extension| {
        extension.name() == name
            && extension.kind() == *kind
            && extension.containing_message().full_name() == "google.protobuf.MethodOptions"
    });
    options.map(|option| option.number()).collect()
}

/// The field numbers of each option. Several files may declare one.
struct FieldNumbers {
    check: Vec<u32>,
    linearizable: Vec<u32>,
}

impl FieldNumbers {
    /// Decodes a `google.protobuf.MethodOptions`. Of an option that occurs twice, the last counts.
    fn decode(&self, mut message: &[u8]) -> Result<MethodOptions, DecodeError> {
        let mut options = MethodOptions::default();
        while !message.is_empty() {
            let (number, wire_type) = decode_key(&mut message)?;
            let context = DecodeContext::default();
            if self.check.contains(&number) {
                string::merge(wire_type, options.check.insert(String::new()), &mut message, context)?;
            } else if self.linearizable.contains(&number) {
                encoding::bool::merge(wire_type, &mut options.is_linearizable, &mut message, context)?;
            } else {
                skip_field(wire_type, number, &mut message, context)?;
            }
        }
        Ok(options)
    }
}
