//! The reads that a module's writes name as their checks, with the method option `telegraft_check` (docs/modules/contract.md). The
//! module declares that option itself, so it needs no file of Telegraft.

use std::collections::HashMap;

use prost::{
    DecodeError, Message,
    encoding::{DecodeContext, decode_key, skip_field, string},
};
use prost_reflect::{DescriptorPool, Kind};

const OPTION: &str = "telegraft_check";

// The parts of `google.protobuf.FileDescriptorSet` that lead to the options. `prost-reflect` panics at options that it cannot decode.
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

/// The full names of the methods that have the option, each with that of the method that it names. `pool` has the `descriptors`.
pub(crate) fn named(descriptors: &[u8], pool: &DescriptorPool) -> Result<HashMap<String, String>, DecodeError> {
    let options = pool.all_extensions().filter(|one| {
        one.name() == OPTION
            && one.kind() == Kind::String
            && one.containing_message().full_name() == "google.protobuf.MethodOptions"
    });
    let numbers = options.map(|option| option.number()).collect::<Vec<_>>();
    let mut checks = HashMap::new();
    if numbers.is_empty() {
        return Ok(checks);
    }
    for File { package, services } in Files::decode(descriptors)?.files {
        for Service { name, methods } in services {
            let service = if package.is_empty() { name } else { format!("{package}.{name}") };
            for Method { name, options } in methods {
                if let Some(check) = text(&options, &numbers)? {
                    let check = if check.contains('/') { check } else { format!("{service}/{check}") };
                    checks.insert(format!("{service}/{name}"), check);
                }
            }
        }
    }
    Ok(checks)
}

/// The last text in a message whose field has one of these numbers.
fn text(mut message: &[u8], numbers: &[u32]) -> Result<Option<String>, DecodeError> {
    let mut found = None;
    while !message.is_empty() {
        let (number, wire_type) = decode_key(&mut message)?;
        if numbers.contains(&number) {
            string::merge(wire_type, found.insert(String::new()), &mut message, DecodeContext::default())?;
        } else {
            skip_field(wire_type, number, &mut message, DecodeContext::default())?;
        }
    }
    Ok(found)
}
