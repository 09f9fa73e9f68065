//! Lets the reads of one state [share](crate::shared) their statements. Each read is charged and noted as if it had run
//! them.

use crate::{
    connection::Database,
    errors::SqlEnd,
    marks::ReadMarks,
    shared::{SharedResults, StatementUsage, statement_key},
    value::{Rows, Value},
};

impl Database {
    /// Runs equal statements only once, until [`Self::end_sharing`]. All calls until then must be in one read
    /// transaction, and have the same stamp and limits. Does nothing on a connection that can write.
    pub fn begin_sharing(&mut self) {
        self.shared_results = (!self.writable).then(SharedResults::new);
    }

    /// The number of statements since [`Self::begin_sharing`] that did not have to run, and their steps.
    pub fn shared_statements(&self) -> (u64, u64) {
        self.shared_results.as_ref().map_or((0, 0), |shared| (shared.hits, shared.steps))
    }

    /// Drops the shared results.
    pub fn end_sharing(&mut self) {
        self.shared_results = None;
    }

    /// Returns the rows that an equal statement had, or else runs this one.
    pub(super) fn query_shared(&mut self, sql: &str, params: &[Value]) -> Result<Rows, SqlEnd> {
        let Some(key) = statement_key(sql, params) else { return self.query_unshared(sql, params) };
        if let (Some(shared), Some(call)) = (&mut self.shared_results, &mut self.call)
            && let Some((rows, usage)) = shared.get(&key, call.steps_left)
        {
            call.steps_left -= usage.steps;
            self.read_marks.iter_mut().for_each(|call_marks| call_marks.add_all(&usage.used));
            return Ok(rows.clone());
        }
        let steps_before = self.steps_left();
        let random_position = self.policy.call.entry.random_position();
        // The statement's own marks are collected apart from the call's, because the other reads need only those.
        let earlier_marks = self.read_marks.replace(ReadMarks::default());
        let ended = self.query_unshared(sql, params);
        let used = std::mem::replace(&mut self.read_marks, earlier_marks).unwrap_or_default();
        self.read_marks.iter_mut().for_each(|call_marks| call_marks.add_all(&used));
        let rows = ended?;
        let steps = steps_before.saturating_sub(self.steps_left());
        // A statement that has drawn random numbers cannot be shared.
        if self.policy.call.entry.random_position() == random_position
            && let Some(shared) = &mut self.shared_results
        {
            shared.keep(key, &rows, StatementUsage { steps, steps_before, used });
        }
        Ok(rows)
    }
}

#[cfg(test)]
mod tests {
    use telegraft_ports::{Cancellation, Limits};

    use super::*;
    use crate::{limits::SqlLimits, marks::Mark, stamp::Stamp};

    type Statement = (&'static str, Vec<Value>);

    /// The results of a call's statements, its steps and its marks.
    fn call(database: &mut Database, all: &[Statement], sql_steps: u64) -> (Vec<Option<Rows>>, u64, Vec<Mark>) {
        let limits = SqlLimits { sql_steps, ..SqlLimits::from(Limits::DEFAULT) };
        database.begin_tracking_reads();
        database.enter_query(&limits, &Stamp::default(), &Cancellation::default());
        let results = all.iter().map(|(sql, params)| database.query(sql, params).ok()).collect();
        (results, database.leave_guest().sql_steps, database.end_tracking_reads())
    }

    /// Checks that sharing changes nothing in two such calls. Returns the number of shared statements.
    fn shared_of(all: &[Statement], sql_steps: u64) -> u64 {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("machine.db");
        let writer = Database::open_writer(&path).unwrap();
        writer.host().execute_batch("CREATE TABLE t (k, v); INSERT INTO t VALUES (1, 'a'), (2, 'b')").unwrap();
        let mut database = Database::open_reader(&path).unwrap();
        database.begin_read().unwrap();
        database.refresh_schema().unwrap();
        let alone = call(&mut database, all, sql_steps);
        assert!(alone.0[0].is_some());
        database.begin_sharing();
        for _ in 0..2 {
            assert_eq!(call(&mut database, all, sql_steps), alone);
        }
        database.shared_statements().0
    }

    #[test]
    fn only_statements_with_the_same_parameters_are_shared() {
        let text = |text: &str| Value::Text(text.to_owned());
        let all = [
            [Value::Integer(1), Value::Null],
            [Value::Integer(2), Value::Null],
            [Value::Real(1.0), Value::Null],
            [Value::Real(0.0), Value::Null],
            [Value::Real(-0.0), Value::Null],
            [text("a"), text("b")],
            [text("ab"), text("")],
            [text("ab"), Value::Blob(Vec::new())],
        ];
        let all = all.map(|params| ("SELECT ?1, ?2, max(v) FROM t WHERE k = ?1", params.to_vec()));
        assert_eq!(shared_of(&all, 1 << 20), 8);
    }

    #[test]
    fn random_numbers_failures_and_large_results_are_not_shared() {
        let large =
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n LIMIT 90) SELECT zeroblob(50000) FROM n";
        let all = ["SELECT random()", "SELECT random()", "SELECT randomblob(32)", "SELECT json(v) FROM t", large];
        assert_eq!(shared_of(&all.map(|sql| (sql, Vec::new())), 1 << 30), 0);
    }

    #[test]
    fn shared_statements_use_up_the_steps_of_each_call() {
        let all: Vec<Statement> = vec![("SELECT v FROM t", Vec::new()); 200];
        assert!((2..200).contains(&shared_of(&all, 500)));
    }
}
