//! The comparisons, in which systems take turns under the same load. Owns their subcommands; each has a file for its
//! rows.

mod etcd;
mod polls;
mod postgres;
mod turns;

use clap::Subcommand;
use telegraft_cli_base::{connect::Timeout, failure::Failure, output::Output};

use crate::cluster::Site;

/// What can be compared.
#[derive(Subcommand, Debug)]
pub enum Comparison {
    /// Put the same load on etcd and on Telegraft, in turns, and print the ratios
    Etcd(etcd::EtcdArgs),
    /// Run the bank on PostgreSQL with two standbys and on Telegraft, in turns, and print the ratios
    Postgres(postgres::PostgresArgs),
    /// Put the same load on builds of the poll module, such as one in each language, in turns, and print the ratios
    Polls(polls::PollsArgs),
}

impl Comparison {
    /// Where it runs.
    pub fn site(&self) -> &Site {
        match self {
            Self::Etcd(args) => &args.turns.site,
            Self::Postgres(args) => &args.turns.site,
            Self::Polls(args) => &args.turns.site,
        }
    }

    /// Runs the comparison, and prints its table and its JSON line.
    pub async fn run(&self, timeout: Timeout, output: Output) -> Result<(), Failure> {
        if self.site().round_trip > 0 && matches!(self, Self::Postgres(_)) {
            return Err(Failure::usage("--round-trip cannot delay the standbys of PostgreSQL"));
        }
        match self {
            Self::Etcd(args) => etcd::run(args, timeout, output).await,
            Self::Postgres(args) => postgres::run(args, timeout, output).await,
            Self::Polls(args) => polls::run(args, timeout, output).await,
        }
    }
}
