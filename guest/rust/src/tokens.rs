//! Secret tokens. In a component this is not a function of `Store`, so that only a module that uses it imports
//! `tokens`.

use crate::Command;

impl Command<'_> {
    /// 32 hexadecimal digits that no caller can guess, for an invitation or a private link. All replicas get the same
    /// token. Store it in a table, and delete its row to end the link.
    pub fn new_secret_token(&self) -> String {
        #[cfg(target_family = "wasm")]
        return crate::bindings::telegraft::machine::tokens::new_secret()
            .expect("only a write can make a secret token");
        #[cfg(not(target_family = "wasm"))]
        {
            let mut random = self.random();
            format!("{:016x}{:016x}", random.draw(), random.draw())
        }
    }
}
