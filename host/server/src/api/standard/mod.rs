//! gRPC's standard services, `health` and `reflection`, and the `descriptors` of the services that every host has.

pub mod descriptors;
pub mod health;
pub mod reflection;
