//! What must hold when all calls have ended: the total is the same, each call has one result that tells the truth, the
//! calls of a name were applied in their order, and the server has seen each request with one key of its own.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{AddAssign, RangeInclusive},
};

use anyhow::{Context as _, Result, bail, ensure};
use prost::Message as _;
use telegraft_client::Code;
use telegraft_proto::teller::{CreditReply, Ended, Totals};

use super::server::{Keys, call_name};

/// Number of machines.
pub const TELLERS: usize = 3;
/// The machines begin with the first of these names. The very first always has the same machine.
pub const NAMES: [&str; TELLERS + 1] = ["teller/a", "teller/b", "teller/c", "teller/d"];
/// The difference between the machines' first balances. It is far more than they transfer, so a balance tells the
/// machine.
const OPENING_STEP: i64 = 1 << 40;

/// The first balance of a machine.
pub fn opening(teller: usize) -> i64 {
    teller as i64 * OPENING_STEP
}

/// The first balance of the machine that has this one.
fn opening_of(balance: i64) -> i64 {
    (balance + OPENING_STEP / 2).div_euclid(OPENING_STEP) * OPENING_STEP
}

/// What the calls of a write are.
#[derive(Clone, Debug)]
pub enum Kind {
    Transfer { to: &'static str, reject: bool },
    Request { label: String },
}

/// A write that was acknowledged.
#[derive(Clone, Debug)]
pub struct Order {
    /// The origin of its machine.
    pub origin: String,
    /// The numbers of its calls.
    pub calls: RangeInclusive<u64>,
    pub kind: Kind,
}

/// The state of one machine.
#[derive(Clone, Debug)]
pub struct Account {
    /// Its name at the end.
    pub name: &'static str,
    pub totals: Totals,
    pub results: Vec<Ended>,
}

/// What the machines, their clients and the server know.
#[derive(Clone, Debug)]
pub struct Books {
    /// By the origins of their machines.
    pub(super) accounts: BTreeMap<String, Account>,
    pub(super) orders: Vec<Order>,
    pub(super) keys: Keys,
}

/// The numbers of calls that were checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Checked {
    /// Transfers that were credited.
    pub credited: usize,
    /// Transfers that were rejected or found no machine.
    pub refunded: usize,
    /// HTTP calls.
    pub requests: usize,
}

impl AddAssign for Checked {
    fn add_assign(&mut self, more: Self) {
        self.credited += more.credited;
        self.refunded += more.refunded;
        self.requests += more.requests;
    }
}

/// How a call may end. No fault is a reason for another result.
#[derive(Debug)]
enum Outcome {
    /// By the machine with this first balance, at this index.
    Credited(i64, u64),
    Rejected,
    NoMachine,
    /// With the name of the call.
    Responded(String),
}

impl Outcome {
    fn of(ended: &Ended) -> Result<Self> {
        Ok(match (Code::from(ended.code.cast_signed()), ended.status, ended.may_have_arrived) {
            (Code::Ok, 0, _) => {
                let CreditReply { balance, index, .. } = CreditReply::decode(&ended.body[..])?;
                Self::Credited(opening_of(balance), index)
            }
            (Code::Ok, 200, _) => Self::Responded(String::from_utf8_lossy(&ended.body).into_owned()),
            (Code::FailedPrecondition, _, false) => Self::Rejected,
            (Code::NotFound, _, false) => Self::NoMachine,
            _ => bail!("a passing condition has ended a call: {ended:?}"),
        })
    }
}

/// The outcome of each call, by its machine's origin and its number.
type Outcomes<'a> = BTreeMap<(&'a str, u64), Outcome>;

impl Books {
    /// Checks everything.
    ///
    /// # Errors
    ///
    /// Says what does not hold.
    pub fn check(&self) -> Result<Checked> {
        let outcomes = self.outcomes()?;
        let credited = self.money_is_kept(&outcomes)?;
        self.orders_are_carried_out(&outcomes)?;
        let requests = self.requests_have_one_key(&outcomes)?;
        Ok(Checked { credited, refunded: outcomes.len() - credited - requests, requests })
    }

    fn outcomes(&self) -> Result<Outcomes<'_>> {
        let mut outcomes = Outcomes::new();
        for (origin, Account { name, totals, results }) in &self.accounts {
            for ended in results {
                let earlier = outcomes.insert((origin, ended.call), Outcome::of(ended).context(*name)?);
                ensure!(earlier.is_none(), "a result has arrived twice at {name}: {earlier:?}, and then {ended:?}");
            }
            ensure!(
                results.len() as u64 == totals.calls,
                "{name} has {} results of {} calls",
                results.len(),
                totals.calls
            );
        }
        Ok(outcomes)
    }

    /// Returns the number of credits.
    fn money_is_kept(&self, outcomes: &Outcomes<'_>) -> Result<usize> {
        let mut change = -(0..TELLERS).map(opening).sum::<i64>();
        let mut counts = Vec::new();
        for Account { name, totals, .. } in self.accounts.values() {
            let is_own =
                |outcome: &&Outcome| matches!(outcome, Outcome::Credited(by, _) if *by == opening_of(totals.balance));
            change += totals.balance;
            counts.push((name, totals.credits, outcomes.values().filter(is_own).count()));
        }
        let shown = format!("the machines, their credits, and those that their senders know of: {counts:?}");
        ensure!(change == 0, "the total has changed by {change:+}; {shown}");
        ensure!(
            counts.iter().all(|(_, credits, known)| *credits == *known as u64),
            "credits are not as replied; {shown}"
        );
        Ok(counts.iter().map(|(.., known)| known).sum())
    }

    fn orders_are_carried_out(&self, outcomes: &Outcomes<'_>) -> Result<()> {
        // For a sender, a name and a receiver: the index of each call's credit.
        let mut credits = BTreeMap::<_, BTreeMap<u64, u64>>::new();
        for order @ Order { origin, calls, kind } in &self.orders {
            for call in calls.clone() {
                let outcome = outcomes.get(&(origin, call)).with_context(|| format!("a write is lost: {order:?}"))?;
                let fits = match (kind, outcome) {
                    (Kind::Transfer { to, reject: false }, Outcome::Credited(by, index)) => {
                        credits.entry((origin, to, by)).or_default().insert(call, *index);
                        (*to == NAMES[0]) == (*by == opening(0))
                    }
                    (Kind::Transfer { reject, .. }, Outcome::Rejected) => *reject,
                    (Kind::Transfer { to, .. }, Outcome::NoMachine) => *to != NAMES[0],
                    (Kind::Request { label }, Outcome::Responded(name)) => *name == call_name(label, call),
                    _ => false,
                };
                ensure!(fits, "the call {call} of {order:?} has a wrong result: {outcome:?}");
            }
        }
        for ((origin, to, _), indexes) in credits {
            let is_in_order = indexes.values().is_sorted_by(|earlier, later| earlier < later);
            ensure!(is_in_order, "calls of {to} by {origin} were applied out of order, at these indexes: {indexes:?}");
        }
        Ok(())
    }

    /// Returns the number of requests.
    fn requests_have_one_key(&self, outcomes: &Outcomes<'_>) -> Result<usize> {
        let mut owners = BTreeMap::new();
        for (name, keys) in &self.keys {
            ensure!(keys.len() == 1 && !keys.contains(""), "the server has seen {name} with the keys {keys:?}");
            if let Some(other) = owners.insert(keys, name) {
                bail!("the server has seen {name} and {other} with the same key");
            }
        }
        let mut unanswered: BTreeSet<&String> = self.keys.keys().collect();
        for outcome in outcomes.values() {
            if let Outcome::Responded(name) = outcome {
                ensure!(unanswered.remove(name), "two calls have the response to {name}");
            }
        }
        ensure!(unanswered.is_empty(), "the server has seen calls that no machine has made: {unanswered:?}");
        Ok(self.keys.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The second machine has made two transfers of 5 to the first one, one to a name without a machine, and two
    /// requests.
    fn books() -> Books {
        let credit = |call, index| {
            let reply = CreditReply { balance: 5, index, ..CreditReply::default() };
            Ended { call, body: reply.encode_to_vec().into(), ..Ended::default() }
        };
        let response = |call| Ended { call, status: 200, body: call_name("x", call).into(), ..Ended::default() };
        let missed = Ended { call: 3, code: Code::NotFound as u32, ..Ended::default() };
        let account = |teller: usize, change, credits, results: Vec<Ended>| {
            let balance = opening(teller) + change;
            let calls = results.len() as u64;
            let totals = Totals { balance, calls, credits, ..Totals::default() };
            (teller.to_string(), Account { name: NAMES[teller], totals, results })
        };
        let results = vec![credit(1, 7), credit(2, 8), missed, response(5), response(4)];
        let order = |calls, kind| Order { origin: "1".to_owned(), calls, kind };
        Books {
            accounts: [account(0, 10, 2, Vec::new()), account(1, -10, 0, results), account(2, 0, 0, Vec::new())].into(),
            orders: vec![
                order(1..=2, Kind::Transfer { to: NAMES[0], reject: false }),
                order(3..=3, Kind::Transfer { to: NAMES[3], reject: false }),
                order(4..=5, Kind::Request { label: "x".to_owned() }),
            ],
            keys: [4, 5].map(|call| (call_name("x", call), [format!("key {call}")].into())).into(),
        }
    }

    fn sender(books: &mut Books) -> &mut Account {
        books.accounts.get_mut("1").unwrap()
    }

    fn see(books: &mut Books, call: u64, keys: &[&str]) {
        books.keys.insert(call_name("x", call), keys.iter().map(|key| (*key).to_owned()).collect());
    }

    #[test]
    fn each_broken_promise_is_found() {
        assert_eq!(books().check().unwrap(), Checked { credited: 2, refunded: 1, requests: 2 });
        let finds = |text: &str, spoil: fn(&mut Books)| {
            let mut books = books();
            spoil(&mut books);
            let found = format!("{:#}", books.check().unwrap_err());
            assert!(found.contains(text), "{found}");
        };
        finds("has changed by +5", |books| sender(books).totals.balance += 5);
        finds("not as replied", |books| sender(books).totals.credits = 1);
        finds("arrived twice", |books| sender(books).results.extend_from_within(..1));
        finds("4 results of 5 calls", |books| sender(books).results.truncate(4));
        finds("a passing condition", |books| sender(books).results[2].may_have_arrived = true);
        finds("a write is lost", |books| books.orders[2].calls = 4..=6);
        finds("a wrong result", |books| books.orders[1].kind = Kind::Transfer { to: NAMES[0], reject: false });
        finds("out of order", |books| (sender(books).results[0].call, sender(books).results[1].call) = (2, 1));
        finds("with the keys", |books| see(books, 4, &["key 4", "another"]));
        finds("the same key", |books| see(books, 4, &["key 5"]));
        finds("no machine has made", |books| see(books, 6, &["key 6"]));
    }
}
