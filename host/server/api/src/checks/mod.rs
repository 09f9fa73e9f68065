//! What a client's call passes before a service sees it: the bounds (`admission`), the permission that it needs
//! (`guard`), the machine that it is for (`naming`), and whether a project has opened it to everyone (`visitors`).
//! `client_address` finds its client behind proxies.

pub mod admission;
pub mod client_address;
pub mod guard;
pub mod naming;
pub mod visitors;
