//! What the commands of the `telegraft` program and its load generator are built on.
//!
//! | modules | own |
//! |---|---|
//! | [`output`], [`safe_text`], [`streams`] | what a command prints |
//! | [`failure`], [`error_details`], [`advice`] | its failures, and its exit code |
//! | [`older_hosts`] | the facts that hosts of earlier releases send only as text |
//! | [`files`], [`signals`] | its files, and the signals that end it |
//! | [`cluster_options`], [`profile`] | which cluster it calls, and with which credentials |
//! | [`connect`], [`secure`], [`token`] | its connections to hosts, their TLS, and who it is |
//! | [`operation`], [`cluster`], [`machines`], [`modules`], [`switch`], [`descriptors`] | calls that several commands make |
//! | `core_modules` | the component of a file that has a core Wasm module |
//! | `go_random` | fresh numbers from Go's `math/rand` in each call |
//! | `stack_layout` | the refusal of a module whose stack can overflow into its data |
//! | [`module_streams`] | the call of a module's stream |
//! | [`local`], [`cert_folder`] | a cluster of child processes, and certificates |

#![forbid(unsafe_code)]

pub mod advice;
pub mod cert_folder;
pub mod cluster;
pub mod cluster_options;
pub mod connect;
mod core_modules;
pub mod descriptors;
pub mod error_details;
pub mod failure;
pub mod files;
mod go_random;
pub mod local;
pub mod machines;
pub mod module_streams;
pub mod modules;
pub mod older_hosts;
pub mod operation;
pub mod output;
pub mod profile;
pub mod safe_text;
pub mod secure;
pub mod signals;
mod stack_layout;
pub mod streams;
pub mod switch;
pub mod token;
