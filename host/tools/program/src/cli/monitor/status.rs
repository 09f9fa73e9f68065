//! `telegraft status`: shows all hosts of the cluster, and whether the cluster is healthy.
//!
//! Everything that it says to be wrong is a condition. The hosts report most of them, and the command finds the rest by
//! comparing their replies. Its lines and its exit code follow from that one list.
//!
//! | file | owns |
//! |---|---|
//! | `replies` | finding and asking the hosts |
//! | `finding`, `reported` | one condition; those that the hosts report |
//! | `hosts`, `members`, `machine` | the conditions that only the command can find |
//! | `verdict` | the list of all conditions, and the exit code |
//! | `lines`, `table`, `json` | the conditions in words; the output for people, and for programs |
//! | `backups`, `margin`, `memory`, `controllers`, `may_stop` | one further topic each |

mod backups;
mod controllers;
mod finding;
mod hosts;
mod json;
mod lines;
mod machine;
mod margin;
mod may_stop;
mod members;
mod memory;
mod replies;
mod reported;
mod table;
#[cfg(test)]
mod tests;
mod verdict;

use std::time::{Duration, Instant};

use clap::Args;
use futures::future::join_all;
use telegraft_cli_base::{connect::Target, failure::Failure, operation::Operation, output::Output};
use telegraft_conditions::{Subject, kinds::command::DIGEST_FAILED};
use telegraft_directory::MAIN_NAME;

use self::{
    finding::Finding,
    replies::{HostReply, add_digests, answers, ask_all},
    verdict::Verdict,
};

/// How long the hosts are asked again while all problems may pass by themselves. For example, a machine that was
/// created a moment ago still lacks voters.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// Pause between two such rounds.
const SETTLE_PAUSE: Duration = Duration::from_millis(200);

/// `telegraft status`
#[derive(Args, Debug)]
#[command(after_help = "\
Columns:
  commit    newest log entry that is known to be committed
  applied   newest entry that the host has applied
  lag       committed entries that the host has yet to apply
  verified  newest log entry at which replicas were compared and the host agreed with a majority

Exits with 0 if every host that should serve does, every replica that should vote does, and no condition is an error. A drained \
host may be stopped.")]
pub struct StatusArgs {
    /// Hosts to ask, separated by commas; the others are found through them [default: --host]
    #[arg(long, value_name = "ADDR,…", value_delimiter = ',')]
    hosts: Vec<String>,
    /// Also compute and compare the digest of each host's data: reads all machines, or only that of --machine
    #[arg(long)]
    digest: bool,
    /// Also show what holds each host's memory
    #[arg(long)]
    memory: bool,
    /// Also list each host's background jobs, with their last success and their last error
    #[arg(long)]
    controllers: bool,
    /// Only check whether any one host, or the host with this id, may stop now; exits with 0 if so
    #[arg(long, value_name = "ID", conflicts_with_all = ["digest", "memory", "controllers"], value_parser = clap::value_parser!(u64).range(1..))]
    may_stop: Option<Option<u64>>,
}

/// Asks the given hosts and their peers, and prints their replies.
pub async fn run(target: &Target, args: &StatusArgs, output: Output) -> Result<(), Failure> {
    let addresses = if args.hosts.is_empty() { &target.hosts } else { &args.hosts };
    if let Some(leaving) = args.may_stop {
        return may_stop::run(target, addresses, leaving, output).await;
    }
    let machine = if target.machine.is_empty() { MAIN_NAME } else { &target.machine };
    let started_at = Instant::now();
    let (mut replies, mut verdict) = loop {
        let replies = ask_all(addresses, target.timeout).await?;
        let verdict = Verdict::from_replies(&replies, machine);
        if !verdict.may_pass_soon() || started_at.elapsed() >= SETTLE_TIME {
            break (replies, verdict);
        }
        tokio::time::sleep(SETTLE_PAUSE).await;
    };
    if args.digest {
        verdict = judge_with_digests(&mut replies, target, machine).await;
    }
    if output.json {
        let mut document = json::as_json(&replies, &verdict);
        if args.controllers {
            document["controllers"] = controllers::to_json(&answers(&replies));
        }
        output.json(&document)?;
    } else {
        table::print(&replies, &verdict, args.digest, output);
        if args.memory {
            memory::print(&answers(&replies), output);
        }
        if args.controllers {
            controllers::print(&answers(&replies), output);
        }
    }
    match verdict.exit() {
        None => Ok(()),
        Some(kind) => Err(Failure::silent(kind)),
    }
}

/// Asks the hosts that have answered for their digests, and judges the new replies.
async fn judge_with_digests(replies: &mut [HostReply], target: &Target, machine: &str) -> Verdict {
    let digest_calls = join_all(replies.iter_mut().map(|reply| add_digests(reply, target)));
    let results = Operation::repeatable("computing the digests").wait(digest_calls).await;
    let mut verdict = Verdict::from_replies(replies, machine);
    for (reply, result) in replies.iter().zip(results) {
        if let (Ok(status), Err(why)) = (&reply.answer, result) {
            verdict.findings.push(Finding::new(&DIGEST_FAILED, Subject::Peer(status.host_id), why));
        }
    }
    verdict
}
