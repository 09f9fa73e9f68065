//! Checks the read that a write names for its answer against the module's descriptors, as a host does.

use prost::Message;
use prost_types::{FileDescriptorSet, MethodDescriptorProto, method_options::IdempotencyLevel};

use crate::Failure;

/// The request of every method that answers an HTTP route.
const ROUTE_REQUEST: &str = ".telegraft.route.v1.RouteRequest";

/// Refuses a read that cannot answer this write. `service` has the module's descriptors.
pub(super) fn check_answering_read(service: &[u8], write_name: &str, read_name: &str) -> Result<(), Failure> {
    let files = FileDescriptorSet::decode(service).unwrap_or_default();
    // A module without descriptors has no types to compare.
    let Some(write) = find_method(&files, write_name) else { return Ok(()) };
    if write.input_type() == ROUTE_REQUEST {
        return Err(Failure::aborted("a route cannot be answered by a read"));
    }
    let can_answer = find_method(&files, read_name).is_some_and(|read| {
        let is_read = read.options.as_ref().is_some_and(|it| it.idempotency_level() == IdempotencyLevel::NoSideEffects);
        let is_unary = !read.client_streaming() && !read.server_streaming();
        is_read && is_unary && read.input_type() != ROUTE_REQUEST && read.output_type() == write.output_type()
    });
    if can_answer {
        return Ok(());
    }
    Err(Failure::aborted(format!("{read_name} is not a unary read with the same reply as {write_name}")))
}

/// The method with this full gRPC name.
fn find_method<'a>(files: &'a FileDescriptorSet, name: &str) -> Option<&'a MethodDescriptorProto> {
    let (service_name, method_name) = name.split_once('/')?;
    let (package, service_name) = service_name.rsplit_once('.').unwrap_or(("", service_name));
    let mut services = files.file.iter().filter(|file| file.package() == package).flat_map(|file| &file.service);
    let service = services.find(|service| service.name() == service_name)?;
    service.method.iter().find(|method| method.name() == method_name)
}
