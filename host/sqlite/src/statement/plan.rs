//! Shows people the query plan of a statement. No call of a module gets here, so a module still cannot use EXPLAIN.

use super::{context::StatementContext, prepare::PreparedStatement};
use crate::{
    connection::Database,
    cost::tokens::{Token, Tokens},
    errors::SqlEnd,
    policy::Mode,
    value::{Rows, StoreError},
};

/// The words with which a statement that has a plan can begin.
const BEGINNINGS: [&str; 7] = ["select", "values", "with", "insert", "replace", "update", "delete"];

const ADVICE: &str = "of EXPLAIN, only EXPLAIN QUERY PLAN is available, before a SELECT, INSERT, UPDATE or DELETE";

/// The statement whose plan `sql` asks for; `None` if `sql` does not begin with EXPLAIN.
pub(super) fn explained_statement(sql: &str) -> Result<Option<&str>, SqlEnd> {
    let mut tokens = Tokens::new(sql);
    if !tokens.find(|token| *token != Token::Sign(b';')).is_some_and(|token| token.is("explain")) {
        return Ok(None);
    }
    let asks_for_plan = ["query", "plan"].iter().all(|word| tokens.next().is_some_and(|token| token.is(word)));
    let statement = tokens.rest();
    let has_plan = tokens.next().is_some_and(|first| BEGINNINGS.iter().any(|word| first.is(word)));
    if asks_for_plan && has_plan {
        Ok(Some(statement))
    } else {
        Err(SqlEnd::Guest(StoreError::Denied(ADVICE.to_owned())))
    }
}

impl Database {
    /// The rows of SQLite's EXPLAIN QUERY PLAN for a statement that a guest's write may run. Does not run it.
    pub(super) fn query_plan(&mut self, sql: &str) -> Result<Rows, SqlEnd> {
        let listing = self.expand_file_list(sql)?;
        match &listing {
            Some(listing) => self.with_file_list(|database| database.plan_of_expanded(listing.sql())),
            None => self.plan_of_expanded(sql),
        }
    }

    /// Like [`Self::query_plan`], for a statement whose list of files is written out.
    fn plan_of_expanded(&mut self, sql: &str) -> Result<Rows, SqlEnd> {
        let with_searches = self.expand_searches(sql)?;
        let sql = with_searches.as_deref().unwrap_or(sql);
        self.check_as_write(sql)?;
        let limits = StatementContext::borrow_from(self)?.call.limits;
        self.policy.as_host(|| self.rows_as_host(&format!("EXPLAIN QUERY PLAN {sql}"), &[], limits))
    }

    /// Compiles a statement under the rules of a guest's write, which also bound the cost of compiling it.
    fn check_as_write(&mut self, sql: &str) -> Result<(), SqlEnd> {
        let mode = self.policy.mode();
        self.policy.set_mode(Mode::Write);
        let checked = self.compile_uncached(sql);
        self.policy.set_mode(mode);
        checked
    }

    /// The authorizer does not see a cached statement again, so a later read must not find this one in the cache.
    fn compile_uncached(&mut self, sql: &str) -> Result<(), SqlEnd> {
        let mut context = StatementContext::borrow_from(self)?;
        let mut prepared = PreparedStatement::new(&mut context, sql)?;
        prepared.take_out_of_cache(&mut context, sql).map(drop)
    }
}
