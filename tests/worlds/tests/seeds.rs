//! A seed decides everything that happens in a world.

use std::process::Command;

/// The lines with the digests of two worlds, in which hosts lose their power and are replaced or upgraded. Whether the
/// worlds pass is for `make sim-hosts` to say.
fn digests() -> Vec<String> {
    let mut simulator = Command::new(env!("CARGO_BIN_EXE_sim-hosts"));
    simulator.args(["--seeds=2", "--first=1", "--jobs=1", "--episodes=3", "--faults=power,split"]);
    let ran = simulator.arg("--operations=rename,replace,upgrade").output().unwrap();
    let printed = String::from_utf8_lossy(&ran.stdout);
    let digests: Vec<String> =
        printed.lines().filter_map(|line| Some(line.split_once(": digest ")?.1.to_owned())).collect();
    assert_eq!(digests.len(), 2, "{printed}{}", String::from_utf8_lossy(&ran.stderr));
    digests
}

#[test]
fn the_same_seed_gives_the_same_turns_and_another_one_gives_others() {
    let first = digests();
    let again = digests();
    assert_eq!(first, again);
    assert_ne!(first[0], first[1]);
}
