//! Migrations that do not continue those that a machine has run, as texts for people.

use telegraft_proto::v1::{DryRunReport, EditedMigration, edited_migration::Kind};

use crate::{
    text::{counted, printable},
    value_changes::describe_other_schema,
};

/// The edited migration of a report, whether its statements or only their parameters differ.
pub(crate) fn edit_of(report: &DryRunReport) -> Option<&EditedMigration> {
    report.edited_migration.as_ref().or(report.edited_parameters.as_ref())
}

/// Says which migration was edited, removed or displaced after it ran, if one was, and what to do.
#[must_use]
pub fn describe_edited_migration(report: &DryRunReport) -> Option<String> {
    let edited = edit_of(report)?;
    let [was, is] = [&edited.was, &edited.is].map(|sql| match &**sql {
        "" => "(no further statement)".to_owned(),
        sql => printable(&sql.split_whitespace().collect::<Vec<_>>().join(" ")),
    });
    let label = if edited.name.is_empty() { edited.number.to_string() } else { format!("{:?}", edited.name) };
    let migration = format!("migration {label} of {}", printable(&report.name));
    Some(match edited.kind() {
        Kind::Unspecified => format!(
            "{migration} was edited after it ran, and a machine never runs it again. Put the change into a new \
             migration\n  was: {was}\n  is:  {is}"
        ),
        Kind::Missing => format!(
            "{migration} has run, and this version does not have it. Merge the branch that has it, restore its name, or \
             first roll back to a version from before it"
        ),
        Kind::Undone => format!(
            "{migration} would be undone, although this version needs it. A downgrade undoes what the machine has run \
             last, and the machine has run its migrations in another order, as after a merge. Deploy the earlier code \
             with the present list of migrations instead"
        ),
        Kind::OtherSchema => describe_other_schema(&migration, edited),
        Kind::Displaced => format!(
            "{migration} is new, but stands before one that has run, as after a merge. It would never run, and the other \
             would run twice. Move it to the end of the list. Migrations with names need no fixed position\n  \
             has run: {was}\n  is new:  {is}"
        ),
    })
}

/// Says that the machine has run more migrations than the module has, if so.
#[must_use]
pub fn describe_newer_data(report: &DryRunReport) -> Option<String> {
    let applied = report.from_schema.filter(|applied| *applied > report.schema)?;
    Some(format!(
        "the data has had {}, and this version of {} has only {}, as after a change of the branch",
        counted(applied.into(), "migration"),
        printable(&report.name),
        report.schema
    ))
}
