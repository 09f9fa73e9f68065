//! RocksDB's C interface, for the crate `rocksdb`. The build script compiles the library and generates the `unsafe` declarations.

#![deny(unsafe_code)]

// RocksDB calls LZ4, which is linked only if a crate names it.
use lz4_sys as _;

#[allow(unsafe_code, clippy::all, non_camel_case_types, non_snake_case, non_upper_case_globals)]
mod generated {
    include!(concat!(env!("OUT_DIR"), "/bindings.rs"));
}

pub use generated::*;
