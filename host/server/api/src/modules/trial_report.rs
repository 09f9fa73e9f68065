//! Converts the machine's reports of trials to messages for clients.

use bytes::Bytes;
use telegraft_machine::trial::{self, Answer, Change, Difference, DryRun, Rehearsal, RehearsalStage, ReplayCost};
use telegraft_proto::v1::{
    ComparedEffects, DryRunReport, RehearsalCost, RehearsalDifference, RehearsalEvent, RehearsalProgress,
    RehearsalReport, RehearsedAnswer, RehearsedModule, SchemaChange, TableChange, rehearsal_event::Event,
};
use telegraft_server_base::telemetry::histogram::micros;
use telegraft_server_cluster::{activations::requests::module_info, modules::trials::Report};

/// Converts the report of a dry run.
pub fn dry_run_report(report: DryRun) -> DryRunReport {
    let DryRun {
        inspection,
        activation,
        index,
        database_bytes,
        copy_time,
        compile_time,
        edited,
        edited_parameters,
        data_losses,
        value_changes,
        pending_work,
        lacks_active_migration,
        predecessor: _,
    } = report;
    let (refused, refused_code) = match activation.refused {
        Some(rejection) => (rejection.message(), rejection.code() as i32),
        None => (String::new(), 0),
    };
    DryRunReport {
        breaking_changes: Vec::new(),
        may_break_clients: false,
        loss_refusal: String::new(),
        digest: inspection.digest.to_string(),
        name: inspection.name,
        version: inspection.version,
        schema: inspection.schema,
        from_schema: activation.from_schema,
        init_runs: activation.init_runs,
        refused,
        refused_code,
        schema_changes: activation.schema_changes.into_iter().map(schema_change).collect(),
        table_changes: activation
            .table_changes
            .into_iter()
            .map(|(table, changes)| TableChange {
                table,
                inserted: changes.inserted,
                updated: changes.updated,
                deleted: changes.deleted,
            })
            .collect(),
        fuel: activation.cost.fuel,
        sql_steps: activation.cost.sql_steps,
        init_us: micros(activation.cost.time),
        wait_us: micros(activation.wait),
        copy_us: micros(copy_time),
        compile_us: micros(compile_time),
        index,
        database_bytes,
        service: inspection.service.into(),
        edited_migration: edited,
        edited_parameters,
        data_losses,
        value_changes,
        pending_work,
        migrations: activation.migrations,
        has_data_checks: true,
        lacks_active_migration,
    }
}

/// Converts a change of a schema object to the API's form, in which the kind of change is a word.
fn schema_change(change: trial::SchemaChange) -> SchemaChange {
    let name = match change.change {
        Change::Created => "created",
        Change::Dropped => "dropped",
        Change::Changed => "changed",
    };
    SchemaChange {
        change: name.to_owned(),
        kind: change.kind,
        name: change.name,
        before: change.before,
        after: change.after,
    }
}

/// Converts one report of a rehearsal: its progress, or its result.
pub fn rehearsal_message(report: Report) -> RehearsalEvent {
    let event = match report {
        Report::Event(event) => rehearsal_event(event),
        Report::Done(rehearsal) => Event::Report(rehearsal_report(*rehearsal)),
    };
    RehearsalEvent { event: Some(event) }
}

/// Converts an event of a running rehearsal to the message that is streamed to the client.
fn rehearsal_event(event: trial::RehearsalEvent) -> Event {
    match event {
        trial::RehearsalEvent::Progress { stage, done, total } => {
            let stage = match stage {
                RehearsalStage::Compiling => "compiling",
                RehearsalStage::Rebuilding => "rebuilding the state",
                RehearsalStage::Copying => "copying the state",
                RehearsalStage::Replaying => "replaying",
            };
            Event::Progress(RehearsalProgress { stage: stage.to_owned(), done, total })
        }
        trial::RehearsalEvent::Module(active) => Event::Module(RehearsedModule {
            module: Some(module_info(&active.record, true)),
            service: active.service.bytes.clone().into(),
        }),
        trial::RehearsalEvent::Difference(difference) => {
            let Difference { index, method, payload, before, after } = *difference;
            let before = Some(answer(before));
            let after = Some(answer(after));
            Event::Difference(RehearsalDifference { index, method, payload, before, after })
        }
    }
}

fn answer(answer: Answer) -> RehearsedAnswer {
    let Answer { outcome, reply_bytes, cost } = answer;
    let (code, message, reply) = match outcome {
        Ok(reply) => (0, String::new(), reply),
        Err(rejection) => (rejection.code() as i32, rejection.message(), Bytes::new()),
    };
    let time_ns = u64::try_from(cost.time.as_nanos()).unwrap_or(u64::MAX);
    RehearsedAnswer { code, message, reply, reply_bytes, fuel: cost.fuel, sql_steps: cost.sql_steps, time_ns }
}

/// Converts a finished rehearsal to the API's form. `before` is the replay with the original modules, and `after` that
/// with the new one.
fn rehearsal_report(report: Rehearsal) -> RehearsalReport {
    RehearsalReport {
        activation: Some(dry_run_report(report.activation)),
        commands: report.commands,
        first_index: report.first_index,
        last_index: report.last_index,
        differing: report.differing,
        before: Some(rehearsal_cost(report.cost_before)),
        after: Some(rehearsal_cost(report.cost_after)),
        module_before: Some(module_info(&report.before, true)),
        service_before: report.service_before.into(),
        notes: report.notes,
        effects: Some(ComparedEffects {
            differences: report.effect_differences,
            oversized_entries: report.oversized_entries,
        }),
    }
}

fn rehearsal_cost(cost: ReplayCost) -> RehearsalCost {
    RehearsalCost {
        replies: cost.replies,
        rejections: cost.rejections,
        traps: cost.traps,
        exhausted: cost.exhausted,
        fuel: cost.fuel,
        fuel_max: cost.fuel_max,
        sql_steps: cost.sql_steps,
        time_ns: cost.time_ns,
        time_ns_max: cost.time_ns_max,
    }
}
