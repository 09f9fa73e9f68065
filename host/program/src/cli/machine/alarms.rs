//! `telegraft machine alarms`: lists the alarms that a machine's module has set, retries parked ones, and cancels them.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use clap::{Args, Subcommand, builder::NonEmptyStringValueParser};
use comfy_table::Cell;
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::Failure,
    operation::Operation,
    output::{Output, counted, grouped, number, time},
};
use telegraft_directory::MAIN_NAME;
use telegraft_ports::cut;
use telegraft_proto::v1::{Alarm, AlarmList, ChangeAlarm, ListAlarms, alarms_client::AlarmsClient};

use super::lifecycle::confirmed;

/// Maximum number of alarms that one call lists, or changes.
const PAGE: u32 = 1_000;
/// Maximum length of a failure in the table, in bytes. `--json` has all of it.
const FAILURE_BYTES_MAX: usize = 100;

/// `telegraft machine alarms`
#[derive(Args, Debug)]
pub struct AlarmsArgs {
    #[command(subcommand)]
    change: Option<Change>,
    /// List only the alarms that have failed too often
    #[arg(long)]
    parked: bool,
    /// List at most N alarms
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
}

#[derive(Subcommand, Debug)]
enum Change {
    /// Let a parked alarm fire again, now
    Retry(Which),
    /// Remove an alarm, so that it never fires. The module is not told
    Cancel {
        #[command(flatten)]
        which: Which,
        /// Do not ask for confirmation of --parked
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
struct Which {
    /// Name of the alarm
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: Option<String>,
    /// All parked alarms
    #[arg(long)]
    parked: bool,
}

/// Runs `machine alarms`.
pub async fn run(target: &Target, args: &AlarmsArgs, output: Output) -> Result<(), Failure> {
    match &args.change {
        None => print(&list(&target.connect().await?, args).await?, &target.machine, args, output),
        Some(Change::Retry(which)) => change(target, which, false, output).await,
        Some(Change::Cancel { which, yes }) => {
            let question = "This permanently removes all parked alarms of the machine.\nType `cancel`";
            if which.parked && !yes && !confirmed(question, "cancel") {
                return Err(Failure::refused("no alarm was canceled: type `cancel`, or give --yes"));
            }
            change(target, which, true, output).await
        }
    }
}

/// Fetches pages until the list has `--limit` alarms.
async fn list(connection: &Connection, args: &AlarmsArgs) -> Result<AlarmList, Failure> {
    let mut list = AlarmList::default();
    loop {
        let missing = args.limit.saturating_sub(u32::try_from(list.alarms.len()).unwrap_or(u32::MAX));
        let request = connection.request(ListAlarms {
            machine: connection.machine.clone(),
            limit: missing.min(PAGE),
            page_token: list.next_page_token,
            only_parked: args.parked,
        });
        let page = AlarmsClient::new(connection.channel.clone()).list(request).await;
        let mut page = page.map_err(|status| Failure::of_read("listing the alarms", &status))?.into_inner();
        list.alarms.append(&mut page.alarms);
        list = AlarmList { alarms: list.alarms, ..page };
        if list.next_page_token.is_empty() || list.alarms.len() >= args.limit as usize {
            return Ok(list);
        }
    }
}

async fn change(target: &Target, which: &Which, cancel: bool, output: Output) -> Result<(), Failure> {
    let connection = target.connect().await?;
    let (name, mut changed) = (which.name.clone().unwrap_or_default(), 0);
    let doing = if cancel { "canceling alarms" } else { "retrying alarms" };
    let operation = Operation::within(&connection.machine, doing, "machine alarms");
    let index = loop {
        let request =
            connection.request(ChangeAlarm { machine: connection.machine.clone(), name: name.clone(), cancel });
        let reply = match operation.run(AlarmsClient::new(connection.channel.clone()).change(request)).await {
            Err(failure) if changed > 0 => {
                return Err(failure.after(&format!("{} were changed before", counted(changed, "alarm"))));
            }
            reply => reply?,
        };
        changed += reply.changed;
        if reply.changed < u64::from(PAGE) {
            break reply.index;
        }
    };
    if changed == 0 && !which.parked {
        let kind = if cancel { "alarm" } else { "parked alarm" };
        return Err(Failure::refused(format!("the machine has no {kind} {name:?}: see `telegraft machine alarms`")));
    }
    if output.json {
        return output.json(&json!({ "changed": changed, "index": index }));
    }
    output.line(&match (changed, cancel) {
        (0, _) => "no alarm is parked".to_owned(),
        (_, true) => format!("canceled {} at log index {index}", counted(changed, "alarm")),
        (_, false) => format!("made {} due again at log index {index}", counted(changed, "alarm")),
    });
    Ok(())
}

fn print(list: &AlarmList, machine: &str, args: &AlarmsArgs, output: Output) -> Result<(), Failure> {
    let has_more = !list.next_page_token.is_empty();
    if output.json {
        let alarms: Vec<Value> = list.alarms.iter().map(alarm_json).collect();
        return output.json(&json!({
            "index": list.index, "count": list.count, "parked": list.parked, "alarms": alarms, "truncated": has_more,
            "held": list.held,
        }));
    }
    if list.held {
        let machine = if machine.is_empty() { MAIN_NAME } else { machine };
        output.line(&format!(
            "note: the alarms of {machine} are held: none fires until you run\n  telegraft machine calls release --machine {machine}\n"
        ));
    }
    if list.alarms.is_empty() {
        output.line(if args.parked { "no alarm is parked" } else { "the machine has no alarms" });
        return Ok(());
    }
    let mut table = output.table(&["name", "set for", "next attempt", "failures", "last failure"]);
    for alarm in &list.alarms {
        let next = match alarm.due_us {
            0 => output.bad("parked"),
            _ if list.held => output.bad("held"),
            due_us => Cell::new(time(due_us)),
        };
        let shown = cut(&alarm.failure, FAILURE_BYTES_MAX);
        let failure = if shown.len() < alarm.failure.len() { format!("{shown}…") } else { shown.to_owned() };
        table.add_row([
            Cell::new(&alarm.name),
            Cell::new(time(alarm.at_us)),
            next,
            number(alarm.failures),
            Cell::new(failure),
        ]);
    }
    output.print_table(&table);
    let more = if has_more {
        format!("; --limit shows more than these {}", grouped(args.limit.into()))
    } else {
        String::new()
    };
    output.line(&format!("\n{}, {} parked{more}", counted(list.count, "alarm"), grouped(list.parked)));
    Ok(())
}

fn alarm_json(alarm: &Alarm) -> Value {
    let due_us = Some(alarm.due_us).filter(|due_us| *due_us > 0);
    json!({
        "name": alarm.name, "at_us": alarm.at_us, "at": time(alarm.at_us), "due_us": due_us, "due": due_us.map(time),
        "parked": due_us.is_none(), "failures": alarm.failures, "failure": alarm.failure,
        "payload": STANDARD.encode(&alarm.payload),
    })
}
