//! The reads that a module's writes name as their checks, with the method option `telegraft_check`
//! (docs/modules/contract.md). The module declares that option itself, so it needs no file of Telegraft.

use std::collections::HashMap;

use prost::{
    DecodeError, Message,
    encoding::{DecodeContext, decode_key, skip_field, string},
};
use prost_reflect::{DescriptorPool, Kind};

const OPTION: &str = "telegraft_check";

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

/// Maps the full name of each method that has the option to the full name of its check. `pool` was built from
/// `descriptors`.
pub(crate) fn checks_by_method(
    descriptors: &[u8],
    pool: &DescriptorPool,
) -> Result<HashMap<String, String>, DecodeError> {
    let options = pool.all_extensions().filter(|extension| {
        extension.name() == OPTION
            && extension.kind() == Kind::String
            && extension.containing_message().full_name() == "google.protobuf.MethodOptions"
    });
    let field_numbers = options.map(|option| option.number()).collect::<Vec<_>>();
    let mut checks = HashMap::new();
    if field_numbers.is_empty() {
        return Ok(checks);
    }
    for File { package, services } in Files::decode(descriptors)?.files {
        for Service { name, methods } in services {
            let service = if package.is_empty() { name } else { format!("{package}.{name}") };
            for Method { name, options } in methods {
                if let Some(check) = last_text_field(&options, &field_numbers)? {
                    let check = if check.contains('/') { check } else { format!("{service}/{check}") };
                    checks.insert(format!("{service}/{name}"), check);
                }
            }
        }
    }
    Ok(checks)
}

/// The text of the last field in an encoded message that has one of these field numbers; `None` if there is no such
/// field.
fn last_text_field(mut message: &[u8], numbers: &[u32]) -> Result<Option<String>, DecodeError> {
    let mut last_text = None;
    while !message.is_empty() {
        let (number, wire_type) = decode_key(&mut message)?;
        if numbers.contains(&number) {
            string::merge(wire_type, last_text.insert(String::new()), &mut message, DecodeContext::default())?;
        } else {
            skip_field(wire_type, number, &mut message, DecodeContext::default())?;
        }
    }
    Ok(last_text)
}
