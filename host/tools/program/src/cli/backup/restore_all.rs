//! Carries out the restore of a whole cluster: first access control and the records that machines need, then the
//! machines, several at a time, and then the other records. An interrupted restore prints a command that continues it,
//! and that command leaves alone the machines that are already restored.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use comfy_table::Cell;
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::Connection,
    error_details::Reason,
    failure::Failure,
    machines,
    output::{Output, counted, format_count},
    signals::StopSignals,
    streams::stderr_line,
};
use telegraft_directory::{ACCESS_REQUIRED_KEY, ClusterFeature, MAIN_GROUP, MAIN_NAME, records::counts};
use telegraft_proto::{
    Selector,
    internal::ClusterRecords,
    v1::{ListCalls, ListModules, MachineInfo, RestoreIntent, calls_client::CallsClient},
};
use telegraft_restore::{
    alignment::origin_id_of,
    arrival::{ArrivingMachine, ClusterBeforeRestore},
    plan::{Plan, PlannedMachine, Source},
    points::Point,
    records, replay,
    scratch::{scratch_folder, write_backup},
};
use telegraft_wasm::Compiler;

use super::{
    choice::{init_command, restore_command},
    closing,
    failures::{escape_line, restore_failure, unusable_backup_failure, warn},
    moment, projects,
    records::{NO_RECORDS_NOTE, RecordsReport, describe_counts},
    restore_machine::{
        LogContinuation, ReplayedState, RestoreTarget, drop_leftover, restore_backup, restore_replayed, run_replay,
    },
    unfinished,
};
use crate::cli::{
    held_machines::{AlarmHold, GroupRanges, HeldMachines, print_new_machines_notice},
    lifecycle,
    many::{Outcomes, Selection, abbreviate_names},
};

/// Number of machines that are restored at a time. Each replay needs space for three copies of its data.
const AT_ONCE: usize = 4;
/// How long to keep retrying at a host that receives too many uploads.
const BUSY_TIMEOUT: Duration = Duration::from_secs(600);
/// Pause between two such attempts.
const BUSY_PAUSE: Duration = Duration::from_secs(1);

/// What is restored, and how.
#[derive(Clone, Copy, Default)]
pub struct RestoreOptions<'a> {
    /// `PREFIX*` if the plan has only some machines; otherwise empty.
    pub selector: &'a str,
    /// Whether the machines are restored.
    pub machines: bool,
    /// Whether the cluster's records are restored.
    pub records: bool,
    /// Whether machines and records that the cluster already has are replaced.
    pub replace: bool,
    /// Whether the user has confirmed the replacement in advance.
    pub yes: bool,
    /// Whether a machine is replaced even without a majority.
    pub force: bool,
    /// Whether alarms wait for the release.
    pub hold: AlarmHold,
    /// The value of `--continue`: the cluster's newest group before a restore with `--replace` began with the machines.
    /// Machines with newer groups were restored or created since, and are not replaced again.
    pub continues: Option<u64>,
}

impl RestoreOptions<'_> {
    /// The advice for a restore that has not ended.
    pub fn how_to_continue(&self, plan: &Plan) -> String {
        format!("To continue, run `{}`", self.command_to_continue(plan))
    }

    /// The command that continues a restore.
    pub fn command_to_continue(&self, plan: &Plan) -> String {
        let selector = format!(" --machine '{}'", self.selector);
        let continues = format!(" --continue {}", self.continues.unwrap_or(0));
        let flags = [
            (self.machines, " --all"),
            (!self.selector.is_empty(), &selector),
            (self.records && plan.records.is_some(), " --records"),
            (self.replace, " --replace"),
            (self.continues.is_some(), &continues),
            (self.force, " --force"),
            (true, self.hold.flag()),
        ];
        let flags: String = flags.iter().filter(|(is_given, _)| *is_given).map(|(_, flag)| *flag).collect();
        restore_command(plan, &flags)
    }
}

/// A machine that this command has restored.
struct RestoredMachine {
    machine: MachineInfo,
    /// The log index of the restored state.
    index: u64,
}

/// What the steps of a restore have in common.
#[derive(Clone, Copy)]
struct RestoreSteps<'a> {
    connection: &'a Connection,
    plan: &'a Plan,
    compiler: &'a Compiler,
    options: RestoreOptions<'a>,
}

/// What a restore has done.
pub struct RestoreReport<'p> {
    plan: &'p Plan,
    options: RestoreOptions<'p>,
    /// The machines that were restored, and those that have failed.
    outcomes: Outcomes<RestoredMachine>,
    /// What the cluster had before.
    before: ClusterBeforeRestore,
    /// What the restored machines disagree about with those that stay, for programs.
    disagreements: Vec<Value>,
    /// The machines whose modules are not those of their projects, for programs; `None` if that is unknown.
    mismatches: Option<Vec<Value>>,
    /// Whether the cluster holds new machines afterwards.
    holds_new_machines: bool,
    /// `None` unless records were restored.
    records: Option<RecordsReport>,
    /// Why the records that need the machines, such as templates and webhooks, were not restored.
    late_records_failure: Option<Failure>,
    /// Names the planned machines that the cluster still awaits, if any.
    incomplete: Option<Failure>,
}

/// Whether a cluster's machines include the `main` with which it began, and that has never had a module.
pub async fn has_empty_main(connection: &Connection, all: &[MachineInfo]) -> bool {
    let request = connection.request(ListModules { machine: MAIN_NAME.to_owned() });
    all.iter().any(|machine| machine.name == MAIN_NAME && machine.group == MAIN_GROUP)
        && connection.modules().list(request).await.is_ok_and(|listed| listed.get_ref().modules.is_empty())
}

/// Asks what a cluster has before a restore.
async fn inspect_cluster(connection: &Connection, plan: &Plan) -> Result<ClusterBeforeRestore, Failure> {
    // A majority confirms the list, because a host that is behind may list a machine that was just replaced.
    let all = machines::freshest_list(connection, "").await?;
    let has_empty_main = has_empty_main(connection, &all).await;
    let is_being_filled = has_empty_main && machines::cluster_facts(connection).await?.holds_new_machines;
    Ok(ClusterBeforeRestore::new(plan, all, has_empty_main, is_being_filled))
}

/// Restores the machines and records of a plan, as far as `options` asks for them. If machines are restored, the plan
/// must be [aligned](moment::align). The result may include machines that have failed.
///
/// # Errors
///
/// Fails if something goes wrong before the first machine is tried, or if the command is interrupted. The message says
/// how to continue.
pub async fn run<'p>(
    connection: &Connection,
    plan: &'p Plan,
    compiler: &Compiler,
    mut options: RestoreOptions<'p>,
) -> Result<RestoreReport<'p>, Failure> {
    let with_advice = |failure: Failure, options: &RestoreOptions<'_>| {
        if failure.has_reason(Reason::NoCluster) {
            failure.with_note(&format!(
                "To create a cluster from the backup, run `{}`",
                init_command(plan, options.hold.flag())
            ))
        } else {
            failure.with_note(&options.how_to_continue(plan))
        }
    };
    let before = inspect_cluster(connection, plan).await.map_err(|failure| with_advice(failure, &options))?;
    let wanted: Vec<&PlannedMachine> = plan
        .machines
        .iter()
        .filter(|one| options.machines && !before.keeps(&one.name, options.replace, options.continues))
        .collect();
    if !options.records && !wanted.is_empty() && records::closing_records(plan).is_some() {
        let closing_command = RestoreOptions { records: true, ..options }.command_to_continue(plan);
        closing::refuse_if_exposed(connection, &closing_command).await?;
    }
    let replaced: Vec<&str> =
        wanted.iter().map(|one| &*one.name).filter(|name| before.existing.contains_key(*name)).collect();
    if options.continues.is_none() && !replaced.is_empty() {
        unfinished::refuse_repeated_replacement(connection, plan, &replaced, options.records).await?;
    }
    let arriving = |one: &&'p PlannedMachine| ArrivingMachine {
        name: &one.name,
        replaces: &one.name,
        origin: origin_id_of(one),
        timeline: &one.timeline,
    };
    let disagreements = moment::compare(connection, &wanted.iter().map(arriving).collect::<Vec<_>>()).await;
    confirm(replaced, options).await?;

    let record_steps = if options.records { records::restore_steps(plan) } else { None };
    let mut report = RecordsReport::default();
    // The records that machines need come first. A continued restore has replaced these already.
    if let Some([first, _]) = &record_steps {
        let replace = options.replace && options.continues.is_none();
        report.send(connection, first, replace).await.map_err(|failure| with_advice(failure, &options))?;
    }
    let mut has_closed = false;
    if record_steps.is_some()
        && let Some(closing_records) = records::closing_records(plan)
    {
        let closed = closing::close_if_open(connection, &closing_records, options.replace, &mut report).await;
        has_closed = closed.map_err(|failure| with_advice(failure, &options))?;
    }
    let mut signals = StopSignals::without_hangup()?;
    // An earlier attempt may have left interim machines with groups after this one. In a cluster that `init --from` has
    // created, these are all groups after that of the first `main`.
    let is_filling_new_cluster = before.is_being_filled && !options.replace;
    let leftovers_after = options.continues.or(is_filling_new_cluster.then_some(MAIN_GROUP));
    if options.replace && options.machines {
        options.continues = options.continues.or(Some(before.last_group));
        stderr_line(format_args!(
            "note: if this is interrupted, continue with `{}`",
            options.command_to_continue(plan)
        ));
    }
    let restore = async {
        let restore_steps = RestoreSteps { connection, plan, compiler, options };
        restore_steps.record(&wanted, record_steps.is_some()).await?;
        let outcomes = restore_steps.restore_machines(wanted, &before, leftovers_after).await;
        let rest = match &record_steps {
            Some([_, last]) => restore_steps.restore_late_records(last.clone(), &outcomes, &mut report).await.err(),
            None => None,
        };
        Ok::<_, Failure>((outcomes, rest))
    };
    let (mut outcomes, mut rest) = tokio::select! {
        restored = restore => restored.map_err(|failure| with_advice(failure, &options))?,
        // The caller handles these signals too, but only this function knows the command that continues.
        () = signals.wait() => return Err(with_advice(Failure::refused("interrupted"), &options)),
    };
    let mut incomplete = None;
    if options.machines {
        let is_kept = |name: &str| before.keeps(name, options.replace, options.continues);
        incomplete = unfinished::check_complete(connection, plan, is_kept).await;
        // With --partial, the machines whose backups do not lead to the point count as failed.
        let lost = plan.lost.iter().map(|(name, why)| (name.clone(), Failure::refused(restore_failure(why).message)));
        outcomes.failed.extend(lost);
    }
    let holds_new_machines = machines::cluster_facts(connection).await.is_ok_and(|cluster| cluster.holds_new_machines);
    let names: Vec<&str> = plan.machines.iter().map(|one| &*one.name).collect();
    let among = Selector(if options.selector.is_empty() { "*" } else { options.selector });
    let mismatches = projects::compare(connection, &names, among).await;
    if record_steps.is_some() {
        // The caller may have no permission after this, unless it has the restore's own token.
        if rest.is_none() {
            let restore_steps = RestoreSteps { connection, plan, compiler, options };
            rest = restore_steps.finish_records(has_closed, &mut report).await.err();
        }
        closing::revoke_token(connection).await;
    }
    let records = record_steps.map(|_| report);
    Ok(RestoreReport {
        plan,
        options,
        outcomes,
        before,
        disagreements,
        mismatches,
        holds_new_machines,
        records,
        late_records_failure: rest,
        incomplete,
    })
}

/// With `--replace`, has the user confirm that the machines `replaced` and the cluster's records are overwritten.
async fn confirm(replaced: Vec<&str>, options: RestoreOptions<'_>) -> Result<(), Failure> {
    let machines = (!replaced.is_empty()).then(|| {
        let count = counted(replaced.len() as u64, "machine");
        let names = abbreviate_names(replaced.into_iter());
        format!("This permanently removes the present data of {count}: {names}.\n")
    });
    let records =
        options.records.then(|| "This overwrites the tokens and other records that the backup has too.\n".to_owned());
    let question: String = machines.into_iter().chain(records).collect();
    if !options.replace
        || options.yes
        || question.is_empty()
        || lifecycle::ask_to_confirm_async(format!("{question}Type `all`"), "all".to_owned()).await
    {
        return Ok(());
    }
    Err(Failure::refused("nothing was replaced: type `all`, or give --yes"))
}

impl RestoreSteps<'_> {
    /// Has the cluster await the `wanted` machines, those that cannot be restored, and with `records` the records.
    async fn record(self, wanted: &[&PlannedMachine], records: bool) -> Result<(), Failure> {
        let Self { connection, plan, options, .. } = self;
        if options.machines {
            let mut names: Vec<String> = wanted.iter().map(|machine| machine.name.clone()).collect();
            names.extend(unfinished::lost_names(connection, plan).await?);
            let command = options.command_to_continue(plan);
            let intent = RestoreIntent { command, names, records, replaces_through: options.continues.unwrap_or(0) };
            unfinished::record(connection, intent).await?.warn_if_impossible();
        }
        Ok(())
    }

    /// Restores the `wanted` machines, `main` first. With `leftovers_after`, first drops the interim machines with
    /// newer groups, which an earlier attempt has left.
    async fn restore_machines(
        self,
        wanted: Vec<&PlannedMachine>,
        before: &ClusterBeforeRestore,
        leftovers_after: Option<u64>,
    ) -> Outcomes<RestoredMachine> {
        let connection = self.connection;
        let wanted: BTreeMap<&str, &PlannedMachine> =
            wanted.into_iter().map(|planned| (&*planned.name, planned)).collect();
        let mut names: Vec<String> = wanted.keys().map(|name| (*name).to_owned()).collect();
        names.sort_by_key(|name| name != MAIN_NAME);
        let restore = async |machine_connection: Connection| {
            let name = &machine_connection.machine;
            let replace = if before.existing.contains_key(name) {
                Some(LogContinuation::AfterReplaced)
            } else if before.has_empty_main && name == MAIN_NAME {
                // Every cluster has a `main`, so even an unused one must be replaced.
                Some(LogContinuation::AfterBackup)
            } else {
                None
            };
            if replace.is_some()
                && let Some(after) = leftovers_after
            {
                drop_leftover(connection, name, after).await?;
            }
            self.restore_one(wanted[name.as_str()], replace).await
        };
        Selection::from_names(connection.to_machine(""), "*", names)
            .at_once(AT_ONCE)
            .run_each("restoring", restore)
            .await
    }

    /// Restores the records that need the machines, such as templates and webhooks. Fails without restoring them if a
    /// machine has failed.
    async fn restore_late_records(
        self,
        mut last: ClusterRecords,
        outcomes: &Outcomes<RestoredMachine>,
        report: &mut RecordsReport,
    ) -> Result<(), Failure> {
        let Self { connection, plan, options, .. } = self;
        if !outcomes.failed.is_empty() && !counts(&last).is_empty() {
            return Err(Failure::refused(format!(
                "templates and webhooks wait for the machines that have failed. To do without these machines, run `{}`",
                restore_command(plan, " --records")
            )));
        }
        // A copy must not send events to the endpoints of its original. Without the feature `Holds`, the webhook of a
        // prefix waits only while `main` is held, which a `main` that was just restored is.
        let has_new_main = outcomes.done.iter().any(|(name, _)| name == MAIN_NAME);
        let would_send_at_once = last.webhooks.iter().any(records::is_of_prefix)
            && !has_new_main
            && !ClusterFeature::Holds.is_enabled_at(machines::cluster_facts(connection).await?.feature_level)
            && !main_is_held(connection).await;
        if would_send_at_once && options.machines {
            let reason = format!(
                "main is not known to be held, so new machines would send to its endpoint at once. If the original no longer runs, \
                 add it with `{}`",
                restore_command(plan, " --records")
            );
            report.leave_out_webhooks_of_prefixes(&mut last, &reason);
        } else if would_send_at_once {
            stderr_line(
                "warning: unless main is held, the webhooks of prefixes send the events of machines that were not restored at once. \
                 If this cluster is a copy, remove them: see `telegraft webhook list`",
            );
        }
        if options.machines && matches!(plan.repeat_choice.at, Some(Point::Time(_))) {
            projects::fit_records_to_machines(connection, &mut last).await?;
        }
        report.send(connection, &last, options.replace).await?;
        self.warn_of_machines_that_writes_would_create(&last).await
    }

    /// Tells the cluster that its records are restored, and restores the keys of access control. They must come in this
    /// order, because those keys may refuse the caller. If the restore `has_closed` the cluster, that key is done.
    async fn finish_records(self, has_closed: bool, report: &mut RecordsReport) -> Result<(), Failure> {
        let Self { connection, plan, options, .. } = self;
        if report.refused().is_empty() {
            unfinished::report_restored_records(connection).await?;
        }
        let mut access_keys = records::access_configuration(plan);
        if has_closed {
            access_keys.configuration.retain(|key| key.name != ACCESS_REQUIRED_KEY);
        }
        let sent = report.send(connection, &access_keys, options.replace).await;
        if sent.is_err() {
            // A cluster that lacks these keys must not look complete. The user learns of the first failure only.
            let intent = RestoreIntent {
                command: options.command_to_continue(plan),
                names: Vec::new(),
                records: true,
                replaces_through: options.continues.unwrap_or(0),
            };
            let _ = unfinished::record(connection, intent).await;
        }
        sent
    }

    /// Warns if the cluster lacks a machine of the backup, and a restored template would let a write create an empty
    /// machine with that name.
    async fn warn_of_machines_that_writes_would_create(self, restored: &ClusterRecords) -> Result<(), Failure> {
        let mut missing: BTreeSet<&str> =
            self.plan.all_names().filter(|name| records::template_creates(restored, name)).collect();
        if !missing.is_empty() {
            for machine in machines::local_list(self.connection, "").await? {
                missing.remove(machine.name.as_str());
            }
            let awaited = unfinished::awaited_names(self.connection).await;
            missing.retain(|name| !awaited.contains(*name));
        }
        if !missing.is_empty() {
            stderr_line(format_args!(
                "warning: the cluster lacks {} of the backup, and a restored template lets the next write create an empty one with \
                 the same name: {}. To prevent that, run `telegraft template set 'PREFIX*' --no-create-on-write`",
                counted(missing.len() as u64, "machine"),
                escape_line(abbreviate_names(missing.iter().copied()))
            ));
        }
        Ok(())
    }

    /// Restores one machine. Begins again while the host is overloaded by uploads.
    async fn restore_one(
        self,
        machine: &PlannedMachine,
        replace: Option<LogContinuation>,
    ) -> Result<RestoredMachine, Failure> {
        let Self { connection, plan, compiler, options } = self;
        let RestoreOptions { force, hold, .. } = options;
        let PlannedMachine { name, replicas, origin, former_names, .. } = machine;
        // While machines are replaced one after the other, those that are not replaced yet must not call the restored
        // ones.
        let holds_incoming = options.replace && plan.machines.len() > 1;
        let wanted = RestoreTarget {
            name,
            replicas: *replicas,
            hold,
            shows_progress: false,
            origin,
            former_names,
            holds_incoming,
        };
        let at_planned_index = |restored| RestoredMachine { machine: restored, index: machine.index };
        let started_at = Instant::now();
        loop {
            let folder = scratch_folder().map_err(restore_failure)?;
            let restored = match (&machine.source, &plan.file) {
                (Source::File(saved), Some(file)) => {
                    let mut content = file.content_of(Some(saved));
                    // The common moment is after this machine's backup, so the log in the file is replayed up to there.
                    if machine.index > saved.index {
                        let state = replay::replay_from_file(
                            file,
                            saved,
                            machine.index,
                            compiler.clone(),
                            folder.path(),
                            false,
                        )
                        .await
                        .map_err(|why| unusable_backup_failure(&why))?;
                        if let Some(warning) = state.unconfirmed_warning() {
                            warn(&warning);
                        }
                        (content, _) = write_backup(state, &folder, 0).await.map_err(restore_failure)?;
                    }
                    restore_backup(connection, content, wanted, replace, force).await.map(at_planned_index)
                }
                (Source::File(_), None) => Err(Failure::refused("the backup is not open")),
                (Source::Archive(replay), _) => {
                    let alone = match replay.backup_alone(machine.index).await {
                        Ok(Some(content)) => Some(restore_backup(connection, content, wanted, replace, force).await),
                        Ok(None) => None,
                        Err(error) => Some(Err(restore_failure(error))),
                    };
                    match alone {
                        Some(Ok(restored)) => Ok(at_planned_index(restored)),
                        Some(Err(failure)) if !replay.needs_other_backup().await => Err(failure),
                        // The replay begins with an older backup if its own cannot be used.
                        _ => {
                            let state = run_replay(replay.clone(), compiler.clone(), &folder, false).await?;
                            let state = ReplayedState { state, folder: &folder, newest_index: machine.index };
                            restore_replayed(connection, state, wanted, replace.is_some(), force)
                                .await
                                .map(|replayed| RestoredMachine { machine: replayed.machine, index: replayed.at.index })
                        }
                    }
                }
            };
            match restored {
                Err(failure) if failure.has_reason(Reason::Overloaded) && started_at.elapsed() < BUSY_TIMEOUT => {
                    tokio::time::sleep(BUSY_PAUSE).await;
                }
                ended => return ended,
            }
        }
    }
}

/// Whether `main` waits for a release. False if it does not answer.
async fn main_is_held(connection: &Connection) -> bool {
    let request = connection.request(ListCalls { machine: MAIN_NAME.to_owned(), limit: 1, ..ListCalls::default() });
    CallsClient::new(connection.channel.clone()).list(request).await.is_ok_and(|list| list.get_ref().held)
}

impl RestoreReport<'_> {
    /// Prints the report, and ends the command. `result` has the other keys of its JSON. With `in_detail`, the text has
    /// a line for each machine.
    ///
    /// # Errors
    ///
    /// Names the machines and the records that were not restored.
    pub fn report(self, result: Value, in_detail: bool, output: Output) -> Result<(), Failure> {
        if output.json {
            output.json(&self.add_to_json(result))?;
        } else {
            self.print(in_detail, output);
        }
        let Self { plan, options, outcomes, records, late_records_failure: rest, incomplete, .. } = self;
        let refused = records.map(|report| report.refused()).unwrap_or_default();
        // Another attempt cannot help the machines that the plan has given up, but it may help all other failures.
        let can_continue = rest.is_some() || !refused.is_empty() || outcomes.failed.len() > plan.lost.len();
        let refused = (!refused.is_empty())
            .then(|| Failure::refused(format!("these records were not restored:\n  {}", refused.join("\n  "))));
        let mut failures = outcomes.into_result().err().into_iter().chain(refused).chain(rest).chain(incomplete);
        let Some(mut failure) = failures.next() else { return Ok(()) };
        failures.for_each(|other| failure.message += &format!("\n\n{}", other.message));
        Err(if can_continue { failure.with_note(&options.how_to_continue(plan)) } else { failure })
    }

    /// The machines that were restored.
    pub fn machines(&self) -> Vec<MachineInfo> {
        self.outcomes.done.iter().map(|(_, restored)| restored.machine.clone()).collect()
    }

    /// Whether the restore leaves the cluster's own machine with this name as it is.
    fn keeps(&self, name: &str) -> bool {
        self.before.keeps(name, self.options.replace, self.options.continues)
    }

    /// Adds the report's keys to the object `result`. `disagreements` lists those among the restored machines, and then
    /// those between them and the machines that stay. `held` is true, with the command that releases the machines, if
    /// this command or the interrupted one that it continues has restored any machine.
    fn add_to_json(&self, mut result: Value) -> Value {
        let Outcomes { done, failed, .. } = &self.outcomes;
        let replaced: Vec<_> =
            done.iter().map(|(name, _)| name).filter(|name| self.before.existing.contains_key(*name)).collect();
        let kept = self.before.existing.keys().filter(|name| self.options.machines && self.keeps(name));
        result["machines"] = done.iter().map(|(_, restored)| lifecycle::machine_json(&restored.machine)).collect();
        result["replaced"] = json!(replaced);
        result["kept"] = kept.map(String::as_str).collect();
        result["failed"] =
            failed.iter().map(|(name, why)| json!({ "machine": name, "error": why.details.to_json() })).collect();
        result["records"] = self.records.as_ref().map(RecordsReport::json).into();
        result["possibly_old"] = self.plan.file.as_ref().is_some_and(|file| file.contents.is_possibly_old()).into();
        result["disagreements"] = self.plan.disagreements.iter().chain(&self.disagreements).cloned().collect();
        result["differing_modules"] = json!(self.mismatches);
        result["held"] = false.into();
        result["holds_new_machines"] = self.holds_new_machines.into();
        match self.groups() {
            Some(groups) => self.options.hold.add_to_json(self.held(&groups).add_to_json(result)),
            None => result,
        }
    }

    /// The groups of the machines that this command has restored, and those of the interrupted command that it
    /// continues. `None` if there are none.
    fn groups(&self) -> Option<GroupRanges> {
        let is_earlier = |group: &u64| self.options.continues.is_some_and(|last| *group > last);
        let earlier = self.before.existing.values().copied().filter(is_earlier);
        let all: BTreeSet<u64> =
            self.outcomes.done.iter().map(|(_, restored)| restored.machine.group).chain(earlier).collect();
        (!all.is_empty()).then(|| all.into())
    }

    /// The machines that the user must release. All machines may be released only if the cluster has nothing but this
    /// copy: other machines may be copies that must stay held.
    fn held<'s>(&'s self, groups: &'s GroupRanges) -> HeldMachines<'s> {
        match self.options.selector {
            "" if !self.options.replace && self.holds_new_machines && !self.before.has_others => HeldMachines::All,
            "" => HeldMachines::InGroups("*", groups),
            prefix => HeldMachines::InGroups(prefix, groups),
        }
    }

    /// Prints the report for people: the machines, the cluster's records, and how to release what is held. Without
    /// `in_detail`, a count takes the place of the table of machines.
    fn print(&self, in_detail: bool, output: Output) {
        let Self { plan, options, outcomes, before, .. } = self;
        if !in_detail {
            let machines = counted(outcomes.done.len() as u64, "machine");
            output.line(&format!("restored {machines}; hosts that join get the missing replicas"));
        } else if options.machines {
            self.print_machines(output);
            // In a copy of a cluster, these are the machines of an earlier attempt.
            if !options.replace && !before.existing.is_empty() && !self.holds_new_machines {
                output.line(
                    "to replace a machine that exists, use --into NAME --replace; for all of them, --all --replace",
                );
            }
        }
        match (&self.records, plan.records.as_ref().map(counts)) {
            (_, None) => output.line(NO_RECORDS_NOTE),
            (_, Some(counts)) if counts.is_empty() => output.line("the cluster had no tokens or other records"),
            (Some(report), _) => report.print(output),
            (None, Some(counts)) => output.line(&format!(
                "the backup also has {}. To add those that this cluster lacks, run\n  {}",
                describe_counts(&counts),
                restore_command(plan, " --records")
            )),
        }
        let groups = self.groups();
        let held = groups.as_ref().map(|groups| self.held(groups));
        if let Some(held) = held {
            held.print(output);
            options.hold.print(output);
        }
        if self.holds_new_machines && !matches!(held, Some(HeldMachines::All)) {
            print_new_machines_notice(output);
        }
    }

    /// Prints a table that says for each planned machine whether it was restored, replaced or kept, or has failed.
    fn print_machines(&self, output: Output) {
        let done: BTreeMap<&str, u64> =
            self.outcomes.done.iter().map(|(name, restored)| (&**name, restored.index)).collect();
        let mut table = output.table(&["machine", "replicas", "result"]);
        for PlannedMachine { name, replicas, .. } in &self.plan.machines {
            let result = match (done.get(&**name).copied().map(format_count), self.before.existing.contains_key(name)) {
                (Some(index), true) => output.good(format!("replaced, at index {index}")),
                (Some(index), false) => output.good(format!("restored at index {index}")),
                (None, true) if !self.options.replace => output.bad("not restored: it exists"),
                (None, true) if self.keeps(name) => output.good("restored before"),
                (None, _) => output.bad("failed"),
            };
            let replicas = if name == MAIN_NAME { "all hosts".to_owned() } else { replicas.to_string() };
            table.add_row([Cell::new(escape_line(name)), Cell::new(replicas), result]);
        }
        output.print_table(&table);
        output.line("");
    }
}
