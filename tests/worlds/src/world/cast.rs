//! The hosts and the machine that an episode is about. Drawn blindly, a fault would seldom hit where the operation is
//! weakest.

use telegraft_linearizability::names::{NAMES, Name};

use super::stage::Stage;

pub struct Cast {
    /// The machine.
    pub name: Name,
    /// All members, in the order in which a fault takes them.
    pub victims: Vec<u8>,
    /// The host at which the operator's command runs.
    pub terminal: u8,
    /// Another host, for an operation that needs one.
    pub subject: u8,
}

impl Cast {
    /// Draws a cast. Mostly, the machine's voters are the first victims, and the operator works at the last one.
    pub fn draw(stage: &Stage, mut members: Vec<u8>, votes: impl Fn(u8, Name) -> bool) -> Self {
        let name = stage.draw(|rng| rng.usize(..NAMES.len()));
        stage.draw(|rng| rng.shuffle(&mut members));
        if !stage.one_in(4) {
            members.sort_by_key(|host| !votes(*host, name));
        }
        let terminal = if stage.one_in(3) { stage.pick(&members) } else { members[members.len() - 1] };
        let others: Vec<u8> = members.iter().copied().filter(|host| *host != terminal).collect();
        Self { name, terminal, subject: stage.pick(&others), victims: members }
    }
}
