//! The data folder. Owns whose it is (`identity`), and that only one process uses it (`folder_lock`).

pub mod folder_lock;
pub mod identity;
