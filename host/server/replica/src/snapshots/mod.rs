//! How a follower gets another host's snapshot (`fetch`), and the directory's modules (`fetch_modules`).

pub mod fetch;
mod fetch_modules;
