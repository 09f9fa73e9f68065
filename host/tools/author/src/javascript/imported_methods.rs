//! Finds the methods that a module can call in other machines, and that its own descriptors leave out: those of the
//! files that its `.proto` imports.

use std::path::Path;

use prost::Message as _;
use prost_types::{FileDescriptorSet, MethodDescriptorProto, method_options::IdempotencyLevel};

use crate::{BuildError, Manifest, service::with_callees};

/// The path of each write of an imported service, with the full names of its request and its reply. `service` has the
/// module's own descriptors.
pub(super) fn imported_writes(
    project: &Path,
    manifest: &Manifest,
    service: &[u8],
) -> Result<Vec<[String; 3]>, BuildError> {
    let folder = project.join(&manifest.proto_root);
    let all = with_callees(project, manifest)?;
    let own = writes_in(service).map_err(|error| BuildError::invalid(&folder, error))?;
    let mut writes = writes_in(&all).map_err(|error| BuildError::invalid(&folder, error))?;
    writes.retain(|write| !own.contains(write));
    Ok(writes)
}

/// The writes among the methods in encoded descriptors. Each is its path (`package.Service/Method`), the full name of
/// its request's type, and that of its reply's type.
fn writes_in(descriptors: &[u8]) -> Result<Vec<[String; 3]>, prost::DecodeError> {
    let mut writes = Vec::new();
    for file in FileDescriptorSet::decode(descriptors)?.file {
        for service in &file.service {
            for method in service.method.iter().filter(|method| is_write(method)) {
                let path = format!("{}.{}/{}", file.package(), service.name(), method.name());
                let names = [&path, method.input_type(), method.output_type()];
                writes.push(names.map(|name| name.trim_start_matches('.').to_owned()));
            }
        }
    }
    Ok(writes)
}

fn is_write(method: &MethodDescriptorProto) -> bool {
    let level = method.options.as_ref().map(prost_types::MethodOptions::idempotency_level);
    !method.client_streaming() && !method.server_streaming() && level != Some(IdempotencyLevel::NoSideEffects)
}
