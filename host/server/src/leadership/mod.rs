//! Which host leads a group, apart from Raft's elections. Owns transfers of leadership (`transfer`), the choice of the next
//! leader (`successor`), how much this host leads and whether it should (`leading`), and how leaders are spread over the
//! hosts (`balance`).

pub mod balance;
pub mod leading;
pub mod successor;
pub mod transfer;
