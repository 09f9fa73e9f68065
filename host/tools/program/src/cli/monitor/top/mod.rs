//! `telegraft top`: a live table of the cluster's hosts and machines. This file polls the hosts and handles the keys.

mod screen;
mod view;

use std::{
    io::{self, IsTerminal as _},
    time::Duration,
};

use clap::Args;
use serde_json::json;
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::Failure,
    output::Output,
    signals::StopSignals,
};
use telegraft_config::settings::parse_duration;
use telegraft_proto::v1::{GetActivity, HostActivity};

use self::{
    screen::{Key, Screen},
    view::{Order, View},
};
use super::each_host::{EachHost, WhichHosts, first_line, monitor_client, unless_all_failed};

/// Default time limit of a question. A host that hangs delays the table this long.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum interval. Each question makes a host look at all its machines.
const INTERVAL_MIN: Duration = Duration::from_millis(100);

/// `telegraft top`
#[derive(Args, Debug)]
#[command(after_help = "\
Keys:
  e r b l d n   sort the machines by entries, reads, busy, lag, data or name
  q             quit

Columns:
  writes/s, reads/s  clients' calls that the host has answered
  fsync              mean duration of a synced write of the log
  entries/s          log entries that the machine has applied
  busy               part of the time in which the machine was applying entries, on its busiest host
  lag                committed entries that are not applied yet, on the host that is most behind

Machines that are idle, closed and without a problem are left out. Without a terminal, or with --json or --once, one table \
is printed, after one interval.")]
pub struct TopArgs {
    /// Time between two updates
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = parse_duration)]
    interval: Duration,
    /// The column by which machines are sorted
    #[arg(long, value_name = "COLUMN", default_value = "entries")]
    sort: Order,
    /// Print one table and end
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    which: WhichHosts,
}

/// The hosts, each with its previous reply.
type Hosts<'a> = EachHost<'a, Option<HostActivity>>;

/// Shows the table until the user quits, or prints it once.
pub async fn run(target: &Target, args: &TopArgs, output: Output) -> Result<(), Failure> {
    if args.interval < INTERVAL_MIN {
        return Err(Failure::usage("--interval must be at least 100ms"));
    }
    let mut hosts = Hosts::find(target, &args.which).await?;
    let replies = unless_all_failed(fetch_activity(&mut hosts).await)?;
    let mut view = build_view(&mut hosts, replies);
    if args.once || output.json || !io::stdout().is_terminal() || !io::stdin().is_terminal() {
        view = poll_after(&mut hosts, args.interval).await;
        view.sort(args.sort);
        if output.json {
            return output.json(&json!(view));
        }
        output.print(&view.text(output));
        return Ok(());
    }
    let mut signals = StopSignals::new()?;
    let mut order = args.sort;
    let failed = |error| Failure::refused(format!("cannot use the terminal: {error}"));
    let mut screen = Screen::enter().map_err(failed)?;
    loop {
        let mut next_view = std::pin::pin!(poll_after(&mut hosts, args.interval));
        view = loop {
            view.sort(order);
            let keys = format!("sorted by {order}   e entries  r reads  b busy  l lag  d data  n name   q quit");
            screen.show(&view.text(output), &keys).map_err(failed)?;
            tokio::select! {
                view = &mut next_view => break view,
                () = signals.wait() => return Ok(()),
                key = screen.key() => match key {
                    Key::Quit => return Ok(()),
                    Key::Letter(letter) => order = Order::from_key(letter).unwrap_or(order),
                    Key::Other => {}
                },
            }
        };
    }
}

async fn poll_after(all: &mut Hosts<'_>, interval: Duration) -> View {
    tokio::time::sleep(interval).await;
    let replies = fetch_activity(all).await;
    build_view(all, replies)
}

async fn fetch_activity(all: &mut Hosts<'_>) -> Vec<Result<HostActivity, Failure>> {
    let ask = async |connection: &Connection, _: &Option<HostActivity>| {
        Ok(monitor_client(connection).activity(connection.request_within(GetActivity {}, TIMEOUT)).await?.into_inner())
    };
    all.call_all("cannot get the host's activity", ask).await
}

/// Builds the view from the hosts' replies, and keeps each reply for the rates of the next view.
fn build_view(all: &mut Hosts<'_>, replies: Vec<Result<HostActivity, Failure>>) -> View {
    let mut view = View::default();
    for (host, reply) in all.hosts.iter_mut().zip(replies) {
        match &reply {
            Ok(now) => view.add(&host.address, host.state.as_ref(), now),
            Err(failure) => view.add_unreachable(host.id, &host.address, first_line(failure)),
        }
        host.state = reply.ok();
    }
    view
}
