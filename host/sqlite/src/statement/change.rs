//! Tells statements that change rows from all others.

use super::{context::StatementContext, file_list::FileListStatement, prepare::PreparedStatement};
use crate::{
    connection::Database,
    cost::tokens::{Token, Tokens},
    errors::SqlEnd,
    value::StoreError,
};

/// The words with which such a statement can begin.
const BEGINNINGS: [&str; 5] = ["insert", "replace", "update", "delete", "with"];

impl Database {
    /// Compiles a statement for the guest's call, with its triggers and foreign keys, and does not run it.
    ///
    /// # Errors
    ///
    /// Unless it is an INSERT, UPDATE or DELETE that a guest may run, and has this number of parameters.
    pub fn check_change(&mut self, sql: &str, parameters: usize) -> Result<(), SqlEnd> {
        let not_a_change = || {
            let why = "the statement must be an INSERT, UPDATE or DELETE; only a module's migration changes the schema";
            SqlEnd::Guest(StoreError::Denied(why.to_owned()))
        };
        let first = Tokens::new(sql).find(|token| *token != Token::Sign(b';'));
        if !first.is_some_and(|first| BEGINNINGS.iter().any(|word| first.is(word))) {
            return Err(not_a_change());
        }
        let listing = self.expand_file_list(sql)?;
        let (parameter_count, is_read_only) = match &listing {
            Some(listing) => self.with_file_list(|database| database.compile_change(listing.sql()))?,
            None => self.compile_change(sql)?,
        };
        if is_read_only && !matches!(listing, Some(FileListStatement::Deletion(_))) {
            Err(not_a_change())
        } else if parameter_count == parameters {
            Ok(())
        } else {
            let why = format!("the statement has {parameter_count} parameters, {parameters} were given");
            Err(SqlEnd::Guest(StoreError::Invalid(why)))
        }
    }

    /// Compiles a statement. Returns the number of its parameters, and whether it only reads.
    fn compile_change(&mut self, sql: &str) -> Result<(usize, bool), SqlEnd> {
        let expanded = self.expand_searches(sql)?;
        let mut prepared =
            PreparedStatement::new(&mut StatementContext::borrow_from(self)?, expanded.as_deref().unwrap_or(sql))?;
        Ok((prepared.statement().parameter_count(), prepared.kind.read_only))
    }
}
