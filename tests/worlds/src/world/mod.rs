//! One world, inside of the simulation: it creates a cluster, plays its episodes while clients call, and checks the outcome.
//! This is ordinary code for tokio. Its clock, its sockets and its child processes are simulated under it.
//!
//! | file | owns |
//! |---|---|
//! | `stage.rs` | what all parts share: random numbers, the journal, waiting |
//! | `wires.rs` | the links between hosts |
//! | `hosts.rs` | their processes and disks |
//! | `operator.rs` | the commands that are run |
//! | `clients.rs` | the calls, and their history |
//! | `signals.rs` | alarms, a subscription and a webhook |
//! | `money.rs` | machines that call each other and an HTTP server |
//! | `tenants.rs` | machines that first writes create |
//! | `rollouts.rs` | the changes of their modules |
//! | `imports.rs` | rows that the operator imports |
//! | `cast.rs` | the hosts and the machine of an episode |
//! | `faults.rs`, `operations.rs` | the two halves of an episode |

mod cast;
mod clients;
mod faults;
mod hosts;
mod imports;
mod money;
mod operations;
mod operator;
mod rollouts;
mod signals;
mod stage;
mod tenants;
mod wires;

use std::{fs, rc::Rc, time::Duration};

use anyhow::{Context as _, Result, anyhow};
use tokio::task::LocalSet;

use self::{
    clients::Clients, faults::Faults, hosts::Hosts, money::Money, operations::Operations, operator::Operator,
    rollouts::Rollouts, signals::Signals, stage::Stage,
};
pub use self::{hosts::COMPILED, rollouts::ENDED, stage::JOURNAL, tenants::CREATED};
use crate::plan::{Fault, Plan, name};

/// More simulated time than any episode needs.
const EPISODE_TIME_MAX: Duration = Duration::from_secs(300);

/// Runs the world of the plan's first seed.
pub fn run(plan: &Plan) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, async {
        let (stage, mut failures) = Stage::new(plan.first.unwrap_or_default());
        tokio::select! {
            biased;
            Some(failure) = failures.recv() => Err(failure),
            result = play(plan, stage) => result,
            () = tokio::time::sleep(EPISODE_TIME_MAX * (plan.episodes + 1)) => Err(anyhow!("the world does not end")),
        }
    })
}

async fn play(plan: &Plan, stage: Rc<Stage>) -> Result<()> {
    fs::write("kv.wasm", telegraft_modules::KV)?;
    fs::write("beacon.wasm", telegraft_modules::BEACON)?;
    let hosts = Hosts::start(&stage, plan).await?;
    let operator = Operator::new(&stage, &hosts, plan.program()?);
    operator.create_cluster().await.context("creating the cluster")?;
    let clients = Clients::new(&stage, &hosts);
    let money = Money::start(&stage, &hosts, &operator, !plan.no_calls).await.context("creating the tellers")?;
    let operations = Operations::prepare(&stage, &hosts, &operator, &clients, &money).await;
    let operations = operations.context("creating the machines")?;
    let signals = Signals::start(&stage, &hosts, &operator).await?;
    let faults = Faults::new(&stage, &hosts, &clients, &money);
    for _ in 0..plan.episodes {
        let (operation, fault) = (stage.pick(&plan.operations()), stage.pick(plan.faults()));
        let episode = format!("{} with the fault {}", name(&operation), name(&fault));
        stage.note(format_args!("EPISODE: {episode}"));
        let played = async {
            let cast = operations.cast();
            let copy = operations.set_up(operation, &cast).await?;
            let (began, rest) = tokio::join!(faults.begin(fault, &cast.victims), operations.begin(operation, &cast));
            let rest = began.and(rest)?.or(copy);
            if fault == Fault::Afterward && rest.is_none() {
                operations.survive_a_loss(cast.terminal).await?;
            }
            stage.pause(500..2_000).await;
            faults.end()?;
            operations.end(rest).await
        };
        played.await.context(episode)?;
    }
    if plan.episodes == 0 && !plan.no_rollouts {
        Rollouts::compile(&operator).await?;
    }
    operations.rollouts.check(None).await?;
    clients.finish(&operations.existing()).await?;
    signals.finish().await?;
    money.finish().await?;
    operator.until_healthy().await?;
    hosts.check_output()
}
