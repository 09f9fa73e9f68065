//! Calls in a world: runs the [tellers](telegraft_tests::tellers), if it has that load.

use std::{rc::Rc, sync::Arc, time::Duration};

use anyhow::Result;
use fastrand::Rng;
use telegraft_tests::tellers::Tellers;

use super::{
    clients::connect,
    hosts::{ADMIN_TOKEN, Hosts},
    operator::Operator,
    stage::Stage,
};

const SERVER: &str = "127.0.2.2:80";
const MODULE_FILE: &str = "teller.wasm";
/// Longest pause between two writes of a client. It lets the machines become quiescent, so that they cost few turns.
const THINK: Duration = Duration::from_secs(8);
/// Longest time from a rush of writes to what disturbs their calls.
const RUSH: Duration = Duration::from_millis(10);

#[derive(Clone)]
pub struct Money {
    stage: Rc<Stage>,
    tellers: Option<Rc<Tellers>>,
}

impl Money {
    /// Creates the machines, and starts their clients and their server.
    pub async fn start(stage: &Rc<Stage>, hosts: &Hosts, operator: &Operator, is_wanted: bool) -> Result<Self> {
        if !is_wanted {
            return Ok(Self { stage: stage.clone(), tellers: None });
        }

        let client = connect(stage, &hosts.members(), ADMIN_TOKEN)?;
        let mut tellers = Tellers::listen(SERVER.parse()?, &client, stage.draw(Rng::fork)).await?;
        for command in tellers.commands(MODULE_FILE) {
            operator.at(1, &command.join(" ")).await?;
        }
        tellers.start(THINK, Arc::new(stage.journal())).await?;
        Ok(Self { stage: stage.clone(), tellers: Some(Rc::new(tellers)) })
    }

    /// Returns when many calls are on their way.
    pub async fn rush(&self) {
        if let Some(tellers) = &self.tellers {
            self.stage.draw(|rng| tellers.rush(RUSH, rng)).await;
        }
    }

    /// Stops the clients, waits for the results of all calls, and checks them.
    pub async fn finish(&self) -> Result<()> {
        let Some(tellers) = &self.tellers else { return Ok(()) };
        tellers.stop();
        let checked = self.stage.until("calls do not end", async || tellers.books().await).await?.check()?;
        self.stage.note(format_args!("the tellers' books are right: {checked:?}"));
        Ok(())
    }
}
