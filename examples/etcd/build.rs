//! Generates Rust code from the services that the module implements, and from the cursor of its watches.

fn main() -> Result<(), telegraft_guest_build::Error> {
    telegraft_guest_build::Builder::new().compile(&["proto/etcd.proto", "proto/cursor.proto"])
}
