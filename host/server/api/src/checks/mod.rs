//! What a client's call passes before a service sees it: the bounds (`admission`), the permission that it needs
//! (`guard`), and the machine that it is for (`naming`).

pub mod admission;
pub mod guard;
pub mod naming;
