//! How a follower gets another host's snapshot (`fetch`), and the directory's modules (`fetch_modules`).

pub mod fetch;
pub mod fetch_modules;
