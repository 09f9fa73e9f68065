//! The data folder. Owns whose it is (`identity`), that only one process uses it and that this process uses no other
//! (`folder_lock`, `subfolders`), and the command that gives up its data (`advice`).

pub mod advice;
pub mod folder_lock;
pub mod identity;
pub mod subfolders;
