//! Secret tokens: what follows from an entry's entropy, and what a module sees of that.

use telegraft_fixtures::BOARD;
use telegraft_proto::internal::Command;

use crate::probe::{Rig, call};

/// The first token of an entry with the entropy 1 and 2.
const TOKEN: &str = "0d026221d18be9441983812ea55f50d9";
/// The library's first random number for the hash of that entropy. The entropy itself would give 11889338546037428710.
const NUMBER: &str = "12532105772812790664";

#[test]
fn a_token_follows_from_entropy_that_the_module_never_sees() {
    let mut rig = Rig::empty();
    rig.install(BOARD, false);
    let body = Some(call("board.v1.Board/Share", ""));
    let reply = rig.command(Command { entropy_high: 1, entropy_low: 2, body, ..Command::default() }).unwrap();
    let text = String::from_utf8_lossy(&reply);
    assert!(text.ends_with(&format!("{TOKEN} {NUMBER}")), "{text}");
}
