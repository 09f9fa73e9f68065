//! Generates Rust code from the services that the module implements. One call compiles all files, so that a message
//! that they share is one type.

fn main() -> Result<(), telegraft_guest_build::Error> {
    // First, because the module has the descriptors of the last call.
    telegraft_guest_build::compile("proto/names.proto")?;
    telegraft_guest_build::Builder::new().compile(&["proto/mirror.proto", "proto/stock.proto"])
}
