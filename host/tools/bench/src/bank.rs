//! The bank's load: its size, its calls of the module (examples/bank/proto/bank.proto), and the checks of replies and
//! sums.
//!
//! A client cannot know a balance, because others deposit too. So each amount is a multiple of its account's number:
//! then each balance must be one, and the reply to a deposit must be at least its amount.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use prost::Message;
use telegraft_cli_base::failure::Failure;

use crate::link::{Call, Level, Link};

/// An amount is its account's number times 1 to so much.
pub const FACTOR_MAX: u32 = 100;
/// Maximum number of accounts, so that an amount fits into PostgreSQL's `int`.
pub const ACCOUNTS_MAX: u32 = 20_000_000;
/// As in the module.
pub const TELLERS_PER_BRANCH: u32 = 10;
/// Number of branches for which clients contend.
pub const SHARED_BRANCHES: u32 = 10;
/// Number of accounts that one call opens.
const OPENED_AT_ONCE: u32 = 10_000;
/// Deadline of a call that reads one page of the books.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(20);
const DEPOSIT: &str = "/bank.v1.Bank/Deposit";

#[derive(Message)]
struct OpenAccountsRequest {
    #[prost(uint32, tag = "1")]
    first: u32,
    #[prost(uint32, tag = "2")]
    count: u32,
}

/// Also decodes a `GetBalanceRequest`, as a deposit of nothing.
#[derive(Message)]
struct DepositRequest {
    #[prost(uint32, tag = "1")]
    account: u32,
    #[prost(uint32, tag = "2")]
    teller: u32,
    #[prost(uint32, tag = "3")]
    amount: u32,
}

#[derive(Message)]
struct AuditReply {
    #[prost(uint64, tag = "1")]
    accounts: u64,
    #[prost(uint64, tag = "2")]
    tellers: u64,
    #[prost(uint64, tag = "3")]
    branches: u64,
    #[prost(uint64, tag = "4")]
    history: u64,
    #[prost(uint64, tag = "5")]
    deposits: u64,
    #[prost(int64, tag = "6")]
    next: i64,
}

/// A bank, and how its clients use it. A message with one number in field 1 is encoded as that number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bank {
    /// The accounts are numbered from 1 to this.
    pub accounts: u32,
    pub clients_max: u32,
    /// Whether clients choose any teller of the shared branches. Otherwise each has a branch of its own.
    pub is_contended: bool,
}

impl Bank {
    /// Number of branches.
    pub fn branches(self) -> u32 {
        if self.is_contended { SHARED_BRANCHES } else { self.clients_max }
    }

    /// The calls that open the branches and the accounts. They may be repeated.
    pub fn opening_calls(self) -> Vec<Call> {
        let branches = (0..self.branches()).map(|branch| Call::new("/bank.v1.Bank/OpenBranch", &branch));
        let accounts = (1..=self.accounts).step_by(OPENED_AT_ONCE as usize).map(|first| {
            let count = OPENED_AT_ONCE.min(self.accounts - first + 1);
            Call::new("/bank.v1.Bank/OpenAccounts", &OpenAccountsRequest { first, count })
        });
        branches.chain(accounts).collect()
    }

    /// A client's deposit to any account.
    pub fn deposit(self, client: usize) -> Call {
        let account = rand::random_range(1..=self.accounts);
        let teller = if self.is_contended {
            rand::random_range(0..SHARED_BRANCHES * TELLERS_PER_BRANCH)
        } else {
            client as u32 * TELLERS_PER_BRANCH
        };
        Call::new(DEPOSIT, &DepositRequest { account, teller, amount: account * rand::random_range(1..=FACTOR_MAX) })
    }

    /// A read of any account's balance.
    pub fn balance(self) -> Call {
        Call::new("/bank.v1.Bank/GetBalance", &rand::random_range(1..=self.accounts))
    }
}

/// What the clients know of their calls, against which the bank's books are checked afterwards.
#[derive(Default)]
pub struct Receipts {
    confirmed: AtomicU64,
    /// Number of deposits without a reply, each of which may have been made.
    unknown: AtomicU64,
    /// What was wrong with the first wrong reply.
    wrong: OnceLock<String>,
}

impl Receipts {
    /// Checks the reply to a deposit or to a read of a balance; `None` if the call has failed.
    pub fn record_reply(&self, call: &Call, reply: Option<&[u8]>) {
        if call.path == DEPOSIT {
            let count = if reply.is_some() { &self.confirmed } else { &self.unknown };
            count.fetch_add(1, Relaxed);
        }
        let Some(reply) = reply else { return };
        let DepositRequest { account, amount, .. } = DepositRequest::decode(&*call.payload).unwrap_or_default();
        let wrong = match u64::decode(reply) {
            Ok(balance) if balance.is_multiple_of(account.into()) && balance >= amount.into() => return,
            Ok(balance) => format!("account {account} cannot have the balance {balance}"),
            Err(error) => error.to_string(),
        };
        self.wrong.get_or_init(|| wrong);
    }

    /// Fails if a reply was wrong, or if the books of this host of Telegraft are.
    pub async fn audit(&self, host: &str) -> Result<(), Failure> {
        if let Some(wrong) = self.wrong.get() {
            return Err(Failure::refused(format!("Telegraft gave a wrong reply: {wrong}")));
        }
        let link = Link::new(host, false, AUDIT_TIMEOUT)?;
        let mut books = Books::default();
        let mut from = 0_i64;
        loop {
            let call = Call { read: Some((Level::Linearizable, 0)), ..Call::new("/bank.v1.Bank/Audit", &from) };
            let page = AuditReply::decode(link.call_with_retries(&call).await?.payload).map_err(anyhow::Error::from)?;
            for (sum, part) in books.sums.iter_mut().zip([page.accounts, page.tellers, page.branches, page.history]) {
                *sum += i128::from(part);
            }
            books.deposits += page.deposits;
            if page.next <= from {
                return books.check("Telegraft", self.confirmed.load(Relaxed), self.unknown.load(Relaxed));
            }
            from = page.next;
        }
    }
}

/// What a system has stored.
#[derive(Default)]
pub struct Books {
    /// The sums of the accounts, the tellers, the branches and the history.
    pub sums: [i128; 4],
    /// Number of rows of the history.
    pub deposits: u64,
}

impl Books {
    /// Fails unless the sums are equal, and the history has the confirmed deposits and at most the `unknown` ones
    /// besides.
    pub fn check(&self, system: &str, confirmed: u64, unknown: u64) -> Result<(), Failure> {
        let Self { sums: [accounts, tellers, branches, history], deposits } = *self;
        if self.sums != [history; 4] {
            return Err(Failure::refused(format!(
                "the balances in {system} do not add up: the accounts have {accounts}, the tellers {tellers}, the branches \
                 {branches}, and the history {history}"
            )));
        }
        if !(confirmed..=confirmed + unknown).contains(&deposits) {
            return Err(Failure::refused(format!(
                "{system} has stored {deposits} deposits, but confirmed {confirmed} and left {unknown} unanswered"
            )));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_balance_is_a_multiple_of_its_account_and_includes_the_deposit() {
        let call = Call::new(DEPOSIT, &DepositRequest { account: 7, teller: 0, amount: 14 });
        for (balance, is_right) in [(14_u64, true), (70, true), (15, false), (7, false), (0, false)] {
            let receipts = Receipts::default();
            receipts.record_reply(&call, Some(&balance.encode_to_vec()));
            assert_eq!(receipts.wrong.get().is_none(), is_right, "{balance}");
        }
    }

    #[test]
    fn the_books_have_equal_sums_and_each_confirmed_deposit() {
        let is_right = |sums, deposits| Books { sums, deposits }.check("it", 10, 1).is_ok();
        assert_eq!([9, 10, 11, 12].map(|deposits| is_right([5; 4], deposits)), [false, true, true, false]);
        assert!(!is_right([5, 5, 4, 5], 10));
    }
}
