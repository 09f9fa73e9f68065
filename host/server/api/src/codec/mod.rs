//! Messages in the bodies of requests and replies. Owns their framing (`frames`, `unary`), their `compression`, the
//! `metadata` of modules' calls, and the threads for work on large messages (`offload`).

pub mod compression;
pub mod frames;
pub mod metadata;
pub mod offload;
pub mod single_message;
pub mod unary;
