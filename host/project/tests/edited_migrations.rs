//! Which edits of migrations stop a deployment.

use telegraft_project::{Plan, Trial};
use telegraft_proto::v1::{DeployProject, DryRunReport, EditedMigration, edited_migration::Kind};

fn edit(kind: Kind) -> EditedMigration {
    EditedMigration { number: 2, name: "massage".into(), kind: kind.into(), ..EditedMigration::default() }
}

fn with_edited_migration(kind: Kind) -> DryRunReport {
    DryRunReport { edited_migration: Some(edit(kind)), ..DryRunReport::default() }
}

/// The obstacles of a plan for two machines, of which the first has no edit, and the second has this report.
fn obstacles(report: DryRunReport, request: &DeployProject) -> String {
    let mut trial = Trial::default();
    trial.machines = vec!["t/a".into(), "t/b".into()];
    trial.reports = vec![DryRunReport::default(), report];
    let mut plan = Plan::default();
    plan.trials.push(trial);
    plan.evaluate_trials(request);
    plan.obstacles.concat()
}

#[test]
fn an_edit_that_only_a_later_machine_reports_stops_the_deployment() {
    let refusal = obstacles(with_edited_migration(Kind::Displaced), &DeployProject::default());
    assert!(refusal.starts_with("t/b: migration \"massage\"") && refusal.contains("run twice"), "{refusal}");
}

#[test]
fn edited_parameters_stop_a_deployment() {
    let report = DryRunReport { edited_parameters: Some(edit(Kind::Unspecified)), ..DryRunReport::default() };
    let refusal = obstacles(report, &DeployProject::default());
    assert!(refusal.starts_with("t/b: ") && refusal.contains("was edited after it ran"), "{refusal}");
}

#[test]
fn only_a_plain_edit_can_be_allowed() {
    let by_flag = DeployProject { allow_edited_migrations: true, ..DeployProject::default() };
    let by_wildcard = DeployProject { allowed_losses: vec!["*".into()], ..DeployProject::default() };
    for request in [by_flag, by_wildcard] {
        let stops = |kind| !obstacles(with_edited_migration(kind), &request).is_empty();
        let kinds = [Kind::Unspecified, Kind::Displaced, Kind::Missing, Kind::OtherSchema];
        assert_eq!(kinds.map(stops), [false, true, true, true]);
    }
}

#[test]
fn a_downgrade_of_the_wrong_migration_always_stops_the_deployment() {
    let request = DeployProject { allow_edited_migrations: true, ..DeployProject::default() };
    let refusal = obstacles(with_edited_migration(Kind::Undone), &request);
    assert!(refusal.starts_with("t/b: ") && refusal.contains("would be undone"), "{refusal}");
}
