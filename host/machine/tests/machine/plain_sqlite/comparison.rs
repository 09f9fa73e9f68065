//! Runs a script in a machine and in plain SQLite, and compares them.
//!
//! The machine runs each call first. If it refuses the call for a limit that plain SQLite lacks, the refusal must be
//! justified, and plain SQLite skips the call. So whatever a refused call leaves behind shows as a difference in rows.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use rusqlite::Connection;
use telegraft_machine::Limits;
use telegraft_ports::{Outcome, cause::Limit};

use super::{
    answer::{Answer, CallEnd, CallResult, describe_rows},
    contents::{Contents, find_damage},
    difference::Difference,
    follower::follow,
    guest::{METHOD, decode_outcome, encode_payload},
    keys::{KeyGauge, find_stored_long_key},
    leader::{Leader, check_audits},
    plain::{self, Transaction},
    script::{Call, CallKind, Ending, Obstacle, Script, Step, dice_of},
    tally::Tally,
};
use crate::probe;

/// No call reaches these limits, except that on values. It is the lowest possible, because long values take time.
const LIMITS: Limits = Limits { value_bytes: Limits::MIN.value_bytes, result_bytes: 8 << 20, ..Limits::MAX };

/// Returns the first difference.
pub fn compare(script: &Script, tally: &mut Tally) -> Result<(), Difference> {
    let run = AssertUnwindSafe(|| Comparison::start(script, tally)?.run(script));
    catch_unwind(run).unwrap_or_else(|_| Err(Difference::new("the run panics", "  see the message above")))
}

struct Comparison<'a> {
    leader: Leader,
    plain: Connection,
    gauge: KeyGauge,
    tally: &'a mut Tally,
}

impl<'a> Comparison<'a> {
    fn start(script: &Script, tally: &'a mut Tally) -> Result<Comparison<'a>, Difference> {
        tally.count(if script.reuses_instances { "seed: reuses instances" } else { "seed: has fresh instances" });
        let plain = plain::open(&LIMITS);
        let gauge = KeyGauge::install(&plain);
        let leader = Leader::start(LIMITS, script.reuses_instances)?;
        Ok(Comparison { leader, plain, gauge, tally })
    }

    fn run(mut self, script: &Script) -> Result<(), Difference> {
        for step in &script.steps {
            match step {
                Step::Call(call) => self.compare_call(call)?,
                Step::Commit => self.compare_contents()?,
            }
        }
        self.compare_contents()?;
        check_audits(&mut self.leader.rig)?;
        follow(&self.leader, &mut dice_of(!script.seed), self.tally)
    }

    fn compare_call(&mut self, call: &Call) -> Result<(), Difference> {
        let limits = self.limits_for(call.obstacle)?;
        let Some(outcome) = self.run_within(limits, call)? else { return Ok(()) };
        let found = decode_outcome(call, &outcome);
        match &found {
            Ok(answers) => answers.iter().for_each(|answer| self.tally.count(format!("statement: {}", answer.kind()))),
            Err(end) => self.tally.count(format!("call ended: {end:?}")),
        }
        if found.as_ref().is_err_and(|end| self.justifies(call, limits, end)) {
            return Ok(());
        }
        let expected = self.run_in_plain_sqlite(call, limits);
        match (found, expected) {
            (Ok(found), Ok(expected)) => compare_answers(call, &found, &expected),
            (Err(found), Err(expected)) if found == expected => Ok(()),
            (found, expected) => {
                let [found, expected] =
                    [found, expected].map(|result| result.map_or_else(|end| format!("{end:?}"), |_| "a reply".into()));
                let kind = format!("a call ends in {found} instead of {expected}");
                Err(Difference::between(kind, format!("{found} {}", probe::message(&outcome)), expected))
            }
        }
    }

    fn limits_for(&mut self, obstacle: Option<Obstacle>) -> Result<Limits, Difference> {
        Ok(match obstacle {
            None | Some(Obstacle::StatementMemory) => LIMITS,
            Some(Obstacle::SqlSteps(sql_steps)) => Limits { sql_steps, ..LIMITS },
            Some(Obstacle::Rows(rows)) => Limits { rows, ..LIMITS },
            Some(Obstacle::ResultBytes(result_bytes)) => Limits { result_bytes, ..LIMITS },
            Some(Obstacle::ModuleMemory(memory_bytes)) => Limits { memory_bytes, ..LIMITS },
            Some(Obstacle::DataGrowth(bytes)) => {
                self.leader.commit()?;
                Limits { database_bytes: self.leader.rig.reader.data_bytes() + bytes, ..LIMITS }
            }
        })
    }

    /// Runs a call in the machine, which has these limits meanwhile. `None` if the call was canceled.
    fn run_within(&mut self, limits: Limits, call: &Call) -> Result<Option<Outcome>, Difference> {
        if limits == LIMITS {
            return self.run_in_machine(call);
        }
        self.leader.apply(probe::set(limits.into()))?.expect("the limits are lowered");
        let outcome = self.run_in_machine(call)?;
        self.leader.apply(probe::set(LIMITS.into()))?.expect("the limits are raised");
        Ok(outcome)
    }

    fn run_in_machine(&mut self, call: &Call) -> Result<Option<Outcome>, Difference> {
        let payload = encode_payload(call);
        match call.kind {
            CallKind::Write => self.leader.apply(probe::call(METHOD, payload)).map(Some),
            CallKind::ShortRead if self.leader.has_open_transaction() => {
                let outcome = self.leader.read_in_transaction(&payload)?;
                self.tally.count(if outcome.is_some() { "read: short" } else { "read: too long to be short" });
                // An abandoned read is not repeated, so that the next writes find the transaction as the read left it.
                Ok(outcome)
            }
            CallKind::Read | CallKind::ShortRead => self.leader.read(&payload).map(Some),
            CallKind::CanceledRead { delay_us } => {
                let outcome = self.leader.read_and_cancel(&payload, Duration::from_micros(delay_us))?;
                if outcome.is_none() {
                    self.tally.count("read: canceled");
                }
                Ok(outcome)
            }
        }
    }

    /// Whether the call may end in this way because of a limit that plain SQLite does not have. The limits on rows and
    /// result bytes are not among these, because [`Transaction`] applies them exactly.
    fn justifies(&self, call: &Call, limits: Limits, end: &CallEnd) -> bool {
        match (end, call.obstacle) {
            (CallEnd::LongKey, _) => self.makes_long_key(call, limits),
            (CallEnd::Limit(Limit::SqlSteps), Some(Obstacle::SqlSteps(_)))
            | (CallEnd::Limit(Limit::DatabaseBytes), Some(Obstacle::DataGrowth(_)))
            | (CallEnd::Limit(Limit::MemoryBytes), Some(Obstacle::ModuleMemory(_)))
            | (CallEnd::StatementMemory, Some(Obstacle::StatementMemory)) => true,
            _ => false,
        }
    }

    fn makes_long_key(&self, call: &Call, limits: Limits) -> bool {
        let mut transaction = Transaction::begin(&self.plain, limits);
        for statement in &call.statements {
            if self.gauge.makes_long_key(&self.plain, &mut transaction, statement) {
                return true;
            }
            if transaction.run(statement).is_err() {
                break;
            }
        }
        false
    }

    fn run_in_plain_sqlite(&self, call: &Call, limits: Limits) -> CallResult {
        let mut transaction = Transaction::begin(&self.plain, limits);
        let answers =
            call.statements.iter().map(|statement| transaction.run(statement)).collect::<Result<Vec<_>, _>>()?;
        match call.ending {
            Ending::Reply => transaction.commit().map(|()| answers),
            Ending::Failure => Err(CallEnd::ModuleFailure),
            Ending::Trap => Err(CallEnd::Trap),
        }
    }

    fn compare_contents(&mut self) -> Result<(), Difference> {
        self.leader.commit()?;
        let database = self.leader.open_database();
        if let Some(finding) = find_damage(&database) {
            let expected = find_damage(&self.plain).unwrap_or_else(|| "ok".to_owned());
            return Err(Difference::between("integrity_check finds damage", finding, expected));
        }
        let found = Contents::read(&database).unwrap();
        compare_tables(&found, &Contents::read(&self.plain).unwrap())?;
        if let Some(key) = find_stored_long_key(&self.plain) {
            return Err(Difference::new("a long key is stored", format!("  {key}")));
        }
        let counted_bytes = self.leader.rig.reader.data_bytes();
        if counted_bytes != found.data_bytes {
            return Err(Difference::between("the machine miscounts its data", counted_bytes, found.data_bytes));
        }
        self.tally.count("rows compared");
        Ok(())
    }
}

fn compare_answers(call: &Call, found: &[Answer], expected: &[Answer]) -> Result<(), Difference> {
    for ((statement, found), expected) in call.statements.iter().zip(found).zip(expected) {
        if !found.agrees_with(expected) {
            let kind = format!("a statement has another answer: {} for {}", found.kind(), expected.kind());
            return Err(Difference::between(kind, found, expected).at(statement));
        }
    }
    Ok(())
}

fn compare_tables(found: &Contents, expected: &Contents) -> Result<(), Difference> {
    let mut names = found.tables.keys().chain(expected.tables.keys());
    let Some(name) = names.find(|name| found.tables.get(*name) != expected.tables.get(*name)) else { return Ok(()) };
    let describe = |contents: &Contents| contents.tables.get(name).map_or_else(|| "nothing".to_owned(), describe_rows);
    Err(Difference::between("a table has other rows", describe(found), describe(expected)).at(name))
}
