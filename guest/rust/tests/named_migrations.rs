//! Migrations with names run once each, in whichever order branches are merged.

use telegraft_guest::{
    Backfill, Command, Context, Failure, MemoryStore, Migration, ON_ALARM, continue_backfills, downgrade,
    has_backfills, migrate, params,
};

const CREATE: Migration = Migration::new(&["CREATE TABLE services (name TEXT)"]);
const MASSAGE: Migration =
    Migration::new(&["INSERT INTO services VALUES ('massage')"]).down(&["DELETE FROM services WHERE name = 'massage'"]);
const YOGA: Migration =
    Migration::new(&["INSERT INTO services VALUES ('yoga')"]).down(&["DELETE FROM services WHERE name = 'yoga'"]);
const CONTEXT: Context = Context { index: 1, time_us: 5, entropy: (0, 0), caller: None };

fn services(command: &Command<'_>) -> Result<Vec<String>, Failure> {
    let rows: Vec<(String,)> = command.query_as("SELECT name FROM services ORDER BY rowid", params![])?;
    Ok(rows.into_iter().map(|(name,)| name).collect())
}

#[test]
fn a_merged_migration_runs_once_and_is_undone_first() -> Result<(), Failure> {
    let store = MemoryStore::open().unwrap();
    let command = Command::new(&store, &CONTEXT);
    let merged = [CREATE, YOGA.named("yoga"), MASSAGE.named("massage")];
    migrate("other", &command, None, &[Migration::new(&[]).named("yoga")])?;
    migrate("spa", &command, None, &[CREATE, MASSAGE.named("massage")])?;
    for _ in 0..2 {
        migrate("spa", &command, Some(2), &merged)?;
        assert_eq!(services(&command)?, ["massage", "yoga"]);
        downgrade(&command, 2, &merged)?;
        assert_eq!(services(&command)?, ["massage"]);
    }
    Ok(())
}

#[test]
fn a_migration_can_get_its_name_after_it_ran() -> Result<(), Failure> {
    let store = MemoryStore::open().unwrap();
    let command = Command::new(&store, &CONTEXT);
    let nothing = Migration::new(&[]);
    migrate("spa", &command, None, &[CREATE, MASSAGE])?;
    migrate("spa", &command, Some(2), &[CREATE, MASSAGE.named("massage"), nothing.named("nothing")])?;
    let merged = [CREATE, YOGA.named("yoga"), MASSAGE.named("massage"), nothing.named("nothing")];
    migrate("spa", &command, Some(3), &merged)?;
    assert_eq!(services(&command)?, ["massage", "yoga"]);
    Ok(())
}

#[test]
fn a_list_that_does_not_continue_the_machines_is_refused_with_advice() -> Result<(), Failure> {
    let store = MemoryStore::open().unwrap();
    let command = Command::new(&store, &CONTEXT);
    let massage = MASSAGE.named("massage");
    migrate("spa", &command, None, &[CREATE, massage])?;
    for (migrations, words) in [
        ([CREATE, MASSAGE.named("renamed"), YOGA.named("yoga")], "massage has run, and this version does not have it"),
        ([CREATE, YOGA, massage], "migration 2 has no name, and massage has run in its place"),
        ([massage, CREATE.named("create"), YOGA.named("yoga")], "stands before one that has run without a name"),
        ([CREATE, massage, YOGA], "migration 3 needs a name"),
        ([CREATE, massage, YOGA.named("massage")], "two migrations have the name massage"),
    ] {
        let message = migrate("spa", &command, Some(2), &migrations).unwrap_err().message;
        assert!(message.contains(words), "{message}");
    }
    assert_eq!(services(&command)?, ["massage"]);
    Ok(())
}

#[test]
fn the_module_of_another_branch_undoes_no_migration() -> Result<(), Failure> {
    let store = MemoryStore::open().unwrap();
    let command = Command::new(&store, &CONTEXT);
    migrate("spa", &command, None, &[CREATE, MASSAGE.named("massage")])?;
    command.execute("INSERT INTO services VALUES ('yoga')", params![])?;
    for caller in [&command, &Command::new(&store, &CONTEXT).for_module("spa")] {
        let message = downgrade(caller, 1, &[CREATE, YOGA.named("yoga")]).unwrap_err().message;
        assert!(message.contains("massage has run, and this version does not have it"), "{message}");
    }
    assert_eq!(services(&command)?, ["massage", "yoga"]);
    Ok(())
}

#[test]
fn a_migration_whose_name_is_not_recorded_is_undone_by_its_position() -> Result<(), Failure> {
    let store = MemoryStore::open().unwrap();
    let command = Command::new(&store, &CONTEXT);
    migrate("other", &command, None, &[Migration::new(&[]).named("first")])?;
    migrate("spa", &command, None, &[CREATE, MASSAGE])?;
    downgrade(&command, 1, &[CREATE, MASSAGE.named("massage")])?;
    assert!(services(&command)?.is_empty());
    Ok(())
}

#[test]
fn another_module_with_as_many_named_migrations_blocks_no_downgrade() -> Result<(), Failure> {
    let store = MemoryStore::open().unwrap();
    let command = Command::new(&store, &CONTEXT).for_module("spa");
    migrate("other", &command, None, &[Migration::new(&[]).named("first"), Migration::new(&[]).named("second")])?;
    migrate("spa", &command, None, &[CREATE, MASSAGE])?;
    downgrade(&command, 1, &[CREATE, MASSAGE.named("massage")])?;
    assert!(services(&command)?.is_empty());
    Ok(())
}

#[test]
fn the_records_of_another_module_or_branch_block_no_alarm() -> Result<(), Failure> {
    const UPPER: Migration =
        Migration::new(&[]).backfills(&[Backfill::update("upper", "services", "rowid", "name = 1")]);
    let store = MemoryStore::open().unwrap();
    let command = Command::new(&store, &CONTEXT);
    migrate("spa", &command, None, &[CREATE, MASSAGE.named("massage")])?;
    for caller in [&command, &Command::new(&store, &CONTEXT).for_module("spa")] {
        // An empty request is an alarm without a name, which is not that of the backfills.
        assert!(continue_backfills(caller, ON_ALARM, &[], &[CREATE, UPPER.named("upper")]).is_none());
    }
    Ok(())
}

#[test]
fn the_backfills_of_any_named_migration_may_be_unfinished() {
    const UPPER: Migration =
        Migration::new(&[]).backfills(&[Backfill::update("upper", "services", "rowid", "name = 1")]);
    assert!(has_backfills(&[CREATE, UPPER.named("upper"), YOGA.named("yoga")]));
    assert!(!has_backfills(&[CREATE, UPPER, YOGA]));
}
