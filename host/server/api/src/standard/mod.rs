//! gRPC's standard services: `health` and `reflection`.

pub mod health;
pub mod reflection;
