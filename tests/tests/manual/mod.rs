//! Keeps the manual true: runs the commands of its first pages, and generates its reference from the program.

mod chat;
mod reference;
mod tour;
