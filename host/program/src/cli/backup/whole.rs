//! Carries out the restore of a whole cluster: first the records that machines need, then the machines, several at a time, and
//! then the other records. Each step is safe to repeat, so the same command continues an interrupted one.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use comfy_table::Cell;
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::Connection,
    failure::Failure,
    machines,
    output::{Output, counted, grouped},
    streams::stderr_line,
};
use telegraft_directory::{MAIN_GROUP, MAIN_NAME, records::counts};
use telegraft_proto::{
    internal::ClusterRecords,
    v1::{ListCalls, ListModules, MachineInfo, calls_client::CallsClient},
};
use telegraft_wasm::Compiler;

use super::{
    file::plain,
    plan::{Plan, Planned, Source},
    put::{Continues, Wanted, put, put_replayed},
    records::{self, NOT_SAVED, Report},
};
use crate::cli::{
    held::{AlarmHold, Held},
    lifecycle,
    many::{Outcomes, Selection, some_of},
    module::compiler::temporary_compiler,
};

/// Number of machines that are restored at a time. Each replay needs space for three copies of its data.
const AT_ONCE: usize = 4;
/// How long, and at which interval, to ask again a host that receives too many uploads.
const BUSY_PATIENCE: Duration = Duration::from_secs(600);
const BUSY_PAUSE: Duration = Duration::from_secs(1);

/// What is restored, and how.
#[derive(Clone, Copy, Default)]
pub struct Options<'a> {
    /// `PREFIX*` if the plan has only some machines; otherwise empty.
    pub selector: &'a str,
    /// Whether the machines are restored.
    pub machines: bool,
    /// Whether the records are.
    pub records: bool,
    /// Whether those that the cluster has are replaced.
    pub replace: bool,
    /// Whether the user has confirmed that.
    pub yes: bool,
    /// Whether a machine is replaced even without a majority.
    pub force: bool,
    /// Whether alarms wait for the release.
    pub hold: AlarmHold,
}

impl Options<'_> {
    /// The advice for a restore that has not ended.
    pub fn how_to_continue(&self, plan: &Plan) -> String {
        let selector = format!(" --machine '{}'", self.selector);
        let flags = [
            (self.machines, " --all"),
            (!self.selector.is_empty(), &selector),
            (self.records && plan.records.is_some(), " --records"),
            (self.replace, " --replace"),
            (self.force, " --force"),
            (true, self.hold.flag()),
        ];
        let flags: String = flags.iter().filter(|(is_given, _)| *is_given).map(|(_, flag)| *flag).collect();
        format!("To continue, run `{}`", plan.command(&flags))
    }
}

/// What a restore has done.
pub struct Restored<'p> {
    plan: &'p Plan,
    options: Options<'p>,
    /// The machines that were restored, each with the index of its state, and those that have failed.
    outcomes: Outcomes<(MachineInfo, u64)>,
    /// The planned machines that the cluster had, with data of their own.
    existing: BTreeSet<String>,
    /// `None` unless records were restored.
    records: Option<Report>,
    /// Why the records that need the machines were not.
    rest: Option<Failure>,
}

/// Restores what the plan has.
///
/// # Errors
///
/// If no machine was tried, or the command was interrupted. Says how to continue.
pub async fn run<'p>(connection: &Connection, plan: &'p Plan, options: Options<'p>) -> Result<Restored<'p>, Failure> {
    let advised = |failure: Failure| match failure.details["reason"] == "NO_CLUSTER" {
        true => failure
            .after(&format!("To create a cluster from the backup, run `{}`", plan.init_command(options.hold.flag()))),
        false => failure.after(&options.how_to_continue(plan)),
    };
    let (existing, has_empty_main) = existing(connection, plan).await.map_err(advised)?;
    confirm(&existing, options)?;
    let restored = tokio::select! {
        restored = restore(connection, plan, options, (existing, has_empty_main)) => restored,
        // So that the temporary copies of the data are removed.
        Ok(()) = tokio::signal::ctrl_c() => Err(Failure::refused("interrupted")),
    };
    restored.map_err(|failure| failure.after(&options.how_to_continue(plan)))
}

/// The planned machines that the cluster has, and whether it has the `main` of a new cluster. That one does not count, because
/// it can have no data before its first module.
async fn existing(connection: &Connection, plan: &Plan) -> Result<(BTreeSet<String>, bool), Failure> {
    let all = machines::all(connection, "").await?;
    let mut has_empty_main = all.iter().any(|machine| machine.name == MAIN_NAME && machine.group == MAIN_GROUP);
    if has_empty_main {
        let machine = MAIN_NAME.to_owned();
        let listed = connection.modules().list(connection.request(ListModules { machine })).await;
        has_empty_main = listed.is_ok_and(|listed| listed.get_ref().modules.is_empty());
    }
    let planned: BTreeSet<&str> = plan.machines.iter().map(|machine| &*machine.name).collect();
    let counts = |name: &String| planned.contains(&**name) && !(has_empty_main && name == MAIN_NAME);
    Ok((all.into_iter().map(|machine| machine.name).filter(counts).collect(), has_empty_main))
}

fn confirm(existing: &BTreeSet<String>, options: Options<'_>) -> Result<(), Failure> {
    let machines = (options.machines && !existing.is_empty()).then(|| {
        let (count, names) = (counted(existing.len() as u64, "machine"), some_of(existing.iter().map(String::as_str)));
        format!("This permanently removes the present data of {count}: {names}.\n")
    });
    let records =
        options.records.then(|| "This overwrites the tokens and other records that the backup has too.\n".to_owned());
    let question: String = machines.into_iter().chain(records).collect();
    if !options.replace
        || options.yes
        || question.is_empty()
        || lifecycle::confirmed(&format!("{question}Type `all`"), "all")
    {
        return Ok(());
    }
    Err(Failure::refused("nothing was replaced: type `all`, or give --yes"))
}

async fn restore<'p>(
    connection: &Connection,
    plan: &'p Plan,
    options: Options<'p>,
    (existing, has_empty_main): (BTreeSet<String>, bool),
) -> Result<Restored<'p>, Failure> {
    let steps = plan.records.clone().filter(|_| options.records).map(|mut saved| {
        records::fit_webhooks(
            &mut saved,
            &plan.machines.iter().map(|one| (one.group, (&*one.name, one.index))).collect(),
        );
        records::in_two_steps(saved)
    });
    let mut report = Report::default();
    if let Some([first, _]) = &steps {
        report.send(connection, first, options.replace).await?;
    }
    let is_wanted = |machine: &&Planned| options.machines && (options.replace || !existing.contains(&machine.name));
    let wanted: BTreeMap<&str, &Planned> =
        plan.machines.iter().filter(is_wanted).map(|one| (&*one.name, one)).collect();
    let mut names: Vec<String> = wanted.keys().map(|name| (*name).to_owned()).collect();
    names.sort_by_key(|name| name != MAIN_NAME);
    // All replays share it, so that each module is compiled once.
    let (_cache, compiler) = temporary_compiler()?;
    let one = async |own: Connection| {
        let replace = match existing.contains(&own.machine) {
            true => Some(Continues::AfterReplaced),
            false => (has_empty_main && own.machine == MAIN_NAME).then_some(Continues::AfterBackup),
        };
        restore_one(connection, (plan, wanted[&*own.machine]), (options, replace), &compiler).await
    };
    let selection = Selection::named(connection.to_machine(""), "*", names).at_once(AT_ONCE);
    let (mut outcomes, mut rest) = (selection.each("restoring", one).await, None);
    match &steps {
        Some([_, last]) if outcomes.failed.is_empty() => {
            let has_new_main = outcomes.done.iter().any(|(name, _)| name == MAIN_NAME);
            rest = send_last(connection, (plan, options), (last.clone(), has_new_main), &mut report).await.err();
        }
        Some([_, last]) if !counts(last).is_empty() => {
            rest = Some(Failure::refused(format!(
                "templates and webhooks wait for the machines that have failed. To do without these machines, run `{}`",
                plan.command(" --records")
            )));
        }
        _ => {}
    }
    let lost = plan.lost.iter().filter(|_| options.machines);
    outcomes.failed.extend(lost.map(|(name, why)| (name.clone(), Failure::refused(&*why.message))));
    Ok(Restored { plan, options, outcomes, existing, records: steps.map(|_| report), rest })
}

/// Restores the records that need the machines. `has_new_main` is set if this command has restored `main`.
async fn send_last(
    connection: &Connection,
    (plan, options): (&Plan, Options<'_>),
    (mut last, has_new_main): (ClusterRecords, bool),
    report: &mut Report,
) -> Result<(), Failure> {
    // For the machines that were not restored, only a held `main` keeps a prefix's webhook from the original's endpoint.
    let is_unguarded =
        last.webhooks.iter().any(records::is_of_prefix) && !has_new_main && !main_is_held(connection).await;
    if is_unguarded && options.machines {
        let reason = format!(
            "main is not known to be held, so new machines would send to its endpoint at once. If the original no longer runs, \
             add it with `{}`",
            plan.command(" --records")
        );
        report.leave_out_webhooks_of_prefixes(&mut last, &reason);
    } else if is_unguarded {
        stderr_line(
            "warning: unless main is held, the webhooks of prefixes send the events of machines that were not restored at once. \
             If this cluster is a copy, remove them: see `telegraft webhook list`",
        );
    }
    report.send(connection, &last, options.replace).await?;
    let mut missing: BTreeSet<&str> = plan.all_names().filter(|name| records::creates(&last, name)).collect();
    if !missing.is_empty() {
        for machine in machines::all(connection, "").await? {
            missing.remove(machine.name.as_str());
        }
    }
    if !missing.is_empty() {
        stderr_line(format_args!(
            "warning: the cluster lacks {} of the backup, and a restored template lets the next write create an empty one with \
             the same name: {}. To prevent that, run `telegraft template set 'PREFIX*' --no-create-on-write`",
            counted(missing.len() as u64, "machine"),
            plain(some_of(missing.iter().copied()))
        ));
    }
    Ok(())
}

/// Whether `main` waits for a release. False if it does not tell.
async fn main_is_held(connection: &Connection) -> bool {
    let request = connection.request(ListCalls { machine: MAIN_NAME.to_owned(), limit: 1, ..ListCalls::default() });
    CallsClient::new(connection.channel.clone()).list(request).await.is_ok_and(|list| list.get_ref().held)
}

/// Restores one machine. Returns it with the index of its state.
async fn restore_one(
    connection: &Connection,
    (plan, machine): (&Plan, &Planned),
    (Options { force, hold, .. }, replace): (Options<'_>, Option<Continues>),
    compiler: &Compiler,
) -> Result<(MachineInfo, u64), Failure> {
    let wanted = Wanted { name: &machine.name, replicas: machine.replicas, hold, shows_progress: false };
    let begun = Instant::now();
    loop {
        let restored = match (&machine.source, &plan.file) {
            (Source::File(saved), Some(file)) => put(connection, file.content_of(Some(saved)), wanted, replace, force)
                .await
                .map(|new| (new, saved.index)),
            (Source::File(_), None) => Err(Failure::refused("the backup is not open")),
            (Source::Archive(replay), _) => match replay.backup_alone(machine.index).await? {
                Some(content) => put(connection, content, wanted, replace, force).await.map(|new| (new, machine.index)),
                None => {
                    let from = (replay.clone(), compiler.clone(), machine.index);
                    put_replayed(connection, from, wanted, replace.is_some(), force)
                        .await
                        .map(|(new, at, _)| (new, at.index))
                }
            },
        };
        match restored {
            Err(failure) if failure.details["reason"] == "OVERLOADED" && begun.elapsed() < BUSY_PATIENCE => {
                tokio::time::sleep(BUSY_PAUSE).await;
            }
            ended => return ended,
        }
    }
}

impl Restored<'_> {
    /// Prints the report, and ends the command. `result` has the other keys of its JSON. For people, it has a line for each
    /// machine if `in_detail`.
    ///
    /// # Errors
    ///
    /// Names the machines and the records that were not restored.
    pub fn report(self, result: Value, in_detail: bool, output: Output) -> Result<(), Failure> {
        if output.json {
            output.json(&self.added_to(result))?;
        } else {
            self.print(in_detail, output);
        }
        let Self { plan, options, outcomes, records, rest, .. } = self;
        let refused = records.map(|report| report.refused()).unwrap_or_default();
        let can_continue = rest.is_some() || !refused.is_empty() || outcomes.failed.len() > plan.lost.len();
        let refused = (!refused.is_empty())
            .then(|| Failure::refused(format!("these records were not restored:\n  {}", refused.join("\n  "))));
        let mut failures = outcomes.conclude().err().into_iter().chain(refused).chain(rest);
        let Some(mut failure) = failures.next() else { return Ok(()) };
        failures.for_each(|other| failure.message += &format!("\n\n{}", other.message));
        Err(if can_continue { failure.after(&options.how_to_continue(plan)) } else { failure })
    }

    fn added_to(&self, mut result: Value) -> Value {
        let Outcomes { done, failed, .. } = &self.outcomes;
        let replaced: Vec<_> = done.iter().map(|(name, _)| name).filter(|name| self.existing.contains(*name)).collect();
        let kept = self.existing.iter().filter(|_| self.options.machines && !self.options.replace);
        result["machines"] = done.iter().map(|(_, (machine, _))| lifecycle::json_of(machine)).collect();
        (result["replaced"], result["kept"]) = (json!(replaced), kept.map(String::as_str).collect());
        result["failed"] = failed.iter().map(|(name, why)| json!({ "machine": name, "error": why.details })).collect();
        result["records"] = self.records.as_ref().map(Report::json).into();
        result["possibly_old"] = self.plan.file.as_ref().is_some_and(|file| file.contents.is_possibly_old()).into();
        result["held"] = false.into();
        if done.is_empty() { result } else { self.options.hold.added_to(Held::Restored.added_to(result)) }
    }

    fn print(&self, in_detail: bool, output: Output) {
        let Self { plan, options, outcomes, existing, .. } = self;
        if !in_detail {
            let machines = counted(outcomes.done.len() as u64, "machine");
            output.line(&format!("restored {machines}; hosts that join get the missing replicas"));
        } else if options.machines {
            self.print_machines(output);
            if !options.replace && !existing.is_empty() {
                output.line(
                    "to replace a machine that exists, use --into NAME --replace; for all of them, --all --replace",
                );
            }
        }
        match (&self.records, plan.records.as_ref().map(counts)) {
            (_, None) => output.line(NOT_SAVED),
            (_, Some(counts)) if counts.is_empty() => output.line("the cluster had no tokens or other records"),
            (Some(report), _) => report.print(output),
            (None, Some(counts)) => output.line(&format!(
                "the backup also has {}. To add those that this cluster lacks, run\n  {}",
                records::listed(&counts),
                plan.command(" --records")
            )),
        }
        if !outcomes.done.is_empty() {
            Held::Restored.print(output);
            options.hold.print(output);
        }
    }

    fn print_machines(&self, output: Output) {
        let done: BTreeMap<&str, u64> = self.outcomes.done.iter().map(|(name, (_, index))| (&**name, *index)).collect();
        let mut table = output.table(&["machine", "replicas", "result"]);
        for Planned { name, replicas, .. } in &self.plan.machines {
            let result = match (done.get(&**name).copied().map(grouped), self.existing.contains(name)) {
                (Some(index), true) => output.good(format!("replaced, at index {index}")),
                (Some(index), false) => output.good(format!("restored at index {index}")),
                (None, true) if !self.options.replace => output.bad("not restored: it exists"),
                (None, _) => output.bad("failed"),
            };
            let replicas = if name == MAIN_NAME { "all hosts".to_owned() } else { replicas.to_string() };
            table.add_row([Cell::new(plain(name)), Cell::new(replicas), result]);
        }
        output.print_table(&table);
        output.line("");
    }
}
