//! Compares states with plain copies, which SQLite makes without any of their code.

mod damage;
mod live;
mod model;
mod pins;
