//! The bank module: `bank.v1.Bank` as a replicated state machine. `telegraft bench postgres` compares its deposit with
//! a stored function.
//!
//! A deposit changes four tables, and has no `BEGIN`, no lock and no retry: a machine applies one write at a time, and
//! undoes all changes of a write that fails.

#![deny(unsafe_code)]

/// Messages and methods of the service, generated from its .proto file.
pub mod proto {
    telegraft_guest::include_proto!("bank.v1");
}

use proto::{
    AuditReply, AuditRequest, Balance, DepositRequest, GetBalanceRequest, OpenAccountsRequest, OpenBranchRequest,
    Opened,
};
use telegraft_guest::{Command, Failure, Migration, Query, params};

/// The bank module.
pub struct BankModule;

telegraft_guest::module!(BankModule {
    name: "bank",
    version: "0.1.0",
    migrations: MIGRATIONS,
    services: [proto::BankService],
});

/// One migration for each schema version, oldest first.
const MIGRATIONS: &[Migration] = &[Migration::new(&[
    "CREATE TABLE branches (id INTEGER PRIMARY KEY, balance INTEGER NOT NULL) STRICT",
    "CREATE TABLE tellers (id INTEGER PRIMARY KEY, balance INTEGER NOT NULL) STRICT",
    "CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER NOT NULL, filler TEXT NOT NULL) STRICT",
    "CREATE TABLE history (id INTEGER PRIMARY KEY, account INTEGER NOT NULL, teller INTEGER NOT NULL, \
     branch INTEGER NOT NULL, amount INTEGER NOT NULL, time_us INTEGER NOT NULL) STRICT",
])];

const TELLERS_PER_BRANCH: u64 = 10;
/// Stands for a customer's name and address, so that an account has about 100 bytes.
const FILLER_BYTES: usize = 84;
/// Maximum number of accounts that one call opens. Other writes wait while it runs.
const OPENED_MAX: u32 = 10_000;
/// Number of ids on a page of the audit. A call has a limit of SQL steps, so a large table is read in parts.
const PAGE_IDS: i64 = 20_000;

impl proto::Bank for BankModule {
    fn open_branch(cx: &Command<'_>, request: OpenBranchRequest) -> Result<Opened, Failure> {
        let branch = u64::from(request.branch);
        cx.execute("INSERT INTO branches VALUES (?1, 0) ON CONFLICT DO NOTHING", params![branch])?;
        for teller in branch * TELLERS_PER_BRANCH..(branch + 1) * TELLERS_PER_BRANCH {
            cx.execute("INSERT INTO tellers VALUES (?1, 0) ON CONFLICT DO NOTHING", params![teller])?;
        }
        Ok(Opened {})
    }

    fn open_accounts(cx: &Command<'_>, request: OpenAccountsRequest) -> Result<Opened, Failure> {
        let OpenAccountsRequest { first, count } = request;
        if !(1..=OPENED_MAX).contains(&count) {
            return Err(Failure::invalid_argument(format!("count must be 1 to {OPENED_MAX}")));
        }
        let last = first.checked_add(count - 1).ok_or_else(|| Failure::out_of_range("the numbers are too large"))?;
        // One statement for all rows costs less than a call of the host for each.
        cx.execute(
            "WITH RECURSIVE numbers (id) AS (SELECT ?1 UNION ALL SELECT id + 1 FROM numbers WHERE id < ?2) \
             INSERT OR IGNORE INTO accounts SELECT id, 0, ?3 FROM numbers",
            params![first, last, " ".repeat(FILLER_BYTES)],
        )?;
        Ok(Opened {})
    }

    fn deposit(cx: &Command<'_>, request: DepositRequest) -> Result<Balance, Failure> {
        let DepositRequest { account, teller, amount } = request;
        if amount == 0 {
            return Err(Failure::invalid_argument("amount must be at least 1"));
        }
        cx.execute("UPDATE accounts SET balance = balance + ?1 WHERE id = ?2", params![amount, account])?;
        let balance = balance_of(cx, account)?;
        if cx.execute("UPDATE tellers SET balance = balance + ?1 WHERE id = ?2", params![amount, teller])? == 0 {
            // This also undoes the change of the account.
            return Err(Failure::not_found("no such teller"));
        }
        let branch = u64::from(teller) / TELLERS_PER_BRANCH;
        cx.execute("UPDATE branches SET balance = balance + ?1 WHERE id = ?2", params![amount, branch])?;
        cx.execute(
            "INSERT INTO history (account, teller, branch, amount, time_us) VALUES (?1, ?2, ?3, ?4, ?5)",
            params![account, teller, branch, amount, cx.now_us()],
        )?;
        Ok(balance)
    }

    fn get_balance(cx: &Query<'_>, request: GetBalanceRequest) -> Result<Balance, Failure> {
        balance_of(cx, request.account)
    }

    fn audit(cx: &Query<'_>, request: AuditRequest) -> Result<AuditReply, Failure> {
        let accounts = add_up(cx, "accounts", "balance", request.from)?;
        let tellers = add_up(cx, "tellers", "balance", request.from)?;
        let branches = add_up(cx, "branches", "balance", request.from)?;
        let history = add_up(cx, "history", "amount", request.from)?;
        Ok(AuditReply {
            accounts: accounts.sum,
            tellers: tellers.sum,
            branches: branches.sum,
            history: history.sum,
            deposits: history.count,
            next: [accounts.next, tellers.next, branches.next, history.next].into_iter().flatten().min().unwrap_or(0),
        })
    }
}

/// The balance of an account; NOT_FOUND if it does not exist. Writes can call this too, and see their own changes.
fn balance_of(cx: &Query<'_>, account: u32) -> Result<Balance, Failure> {
    let amount = cx.query_value("SELECT balance FROM accounts WHERE id = ?1", params![account])?;
    Ok(Balance { amount: amount.ok_or_else(|| Failure::not_found("no such account"))? })
}

telegraft_guest::row! {
    struct Subtotal {
        count: u64,
        sum: u64,
        next: Option<i64>,
    }
}

/// Adds up a column on the page that begins at the id `from`, and finds the first id behind that page. The names are
/// `'static` because they become part of the statement: what a client sends belongs in parameters.
fn add_up(cx: &Query<'_>, table: &'static str, column: &'static str, from: i64) -> Result<Subtotal, Failure> {
    let sql = format!(
        "SELECT count(*) AS count, coalesce(sum({column}), 0) AS sum, (SELECT min(id) FROM {table} WHERE id >= ?2) AS next \
         FROM {table} WHERE id >= ?1 AND id < ?2"
    );
    cx.query_one(&sql, params![from, from.saturating_add(PAGE_IDS)])
}
