//! Messages in the bodies of requests and replies. Owns their framing (`frames`, `unary`), their `compression`, and the threads
//! for work on large ones (`aside`).

pub mod aside;
pub mod compression;
pub mod frames;
pub mod metadata;
pub mod unary;
