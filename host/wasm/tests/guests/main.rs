//! Tests guests without a machine: real components in real instances, over a small SQLite database. Covers the ends of
//! calls, the functions of the store, WASI, restored instances, and refused components.

mod calls;
mod database;
mod lines;
mod module;
mod proposals;
mod refused;
mod restored;
mod similar_labels;
mod store;
mod wasi;
