//! The bank in PostgreSQL (`bank.sql`): the scripts with which pgbench makes and checks the calls of [`crate::bank`],
//! and the figures from pgbench's log.

use std::{
    fs::{self, File},
    io::{self, BufRead as _, BufReader},
    ops::Range,
    path::{Path, PathBuf},
    time::{Duration, Instant, SystemTime},
};

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use telegraft_cli_base::failure::Failure;

use crate::{
    bank::{Bank, Books, FACTOR_MAX, SHARED_BRANCHES, TELLERS_PER_BRANCH},
    cluster::Site,
    plan::Plan,
    postgres::{Postgres, Process, Programs},
    processes::usage_between,
    progress::progress,
    report::{self, merge},
    tally::Tally,
};

/// Time limit for all clients to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(120);
/// Size of about four lines of pgbench's log. A connection's first call is slow, because it compiles the function.
const FIRST_CALLS_BYTES: u64 = 128;
/// Pause between two looks at pgbench and the servers.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How the names of pgbench's logs begin. Each of its threads writes one.
const LOG_PREFIX: &str = "calls";
/// The end of both scripts.
const CHECK: &str = r"\if :balance % :account <> 0 OR :balance < :amount
SELECT wrong_reply(:account, :balance);
\endif
";
/// The fields of [`Books`].
const AUDIT: &str = "SELECT (SELECT sum(balance) FROM accounts), (SELECT sum(balance) FROM tellers), \
                     (SELECT sum(balance) FROM branches), coalesce(sum(amount), 0), count(*) FROM history";

/// A running PostgreSQL with the bank.
pub struct StoredBank {
    postgres: Postgres,
    threads: u16,
    /// Number of deposits that pgbench has made.
    confirmed: u64,
}

impl StoredBank {
    /// Starts so many servers, and waits until all have the bank.
    pub async fn open(site: &Site, programs: &Programs, size: usize, bank: Bank) -> Result<Self, Failure> {
        let mut postgres = Postgres::start(site, programs, size, bank.clients_max).await?;
        let accounts = bank.accounts;
        let branches = bank.branches();
        let tellers = branches * TELLERS_PER_BRANCH;
        let sizes = format!("\\set accounts {accounts}\n\\set branches {branches}\n\\set tellers {tellers}\n");
        postgres.write("bank.sql", &(sizes + include_str!("bank.sql")))?;
        postgres.psql(&["--file=bank.sql"]).await?;
        postgres.until_replayed().await?;

        let account = format!("\\set account random(1, {accounts})");
        let teller = if bank.is_contended {
            format!("random(0, {})", SHARED_BRANCHES * TELLERS_PER_BRANCH - 1)
        } else {
            format!(":client_id * {TELLERS_PER_BRANCH}")
        };
        let deposit = format!(
            "{account}\n\\set teller {teller}\n\\set amount :account * random(1, {FACTOR_MAX})\n\
             SELECT deposit(:account, :teller, :amount) AS balance \\gset\n{CHECK}"
        );
        postgres.write("deposit.sql", &deposit)?;
        let read =
            format!("{account}\n\\set amount 0\nSELECT balance FROM accounts WHERE id = :account \\gset\n{CHECK}");
        postgres.write("read.sql", &read)?;
        Ok(Self { postgres, threads: site.threads, confirmed: 0 })
    }

    /// Runs a closed loop, in which each client has a connection. Returns its figures. Fails if a call does.
    pub async fn load(&mut self, plan: Plan) -> Result<Value, Failure> {
        let options = format!(
            "--no-vacuum --protocol=prepared --client={} --jobs={} --time={} --log --log-prefix={LOG_PREFIX} \
             --file=deposit.sql@{} --file=read.sql@{}",
            plan.clients,
            self.threads,
            (CONNECT_TIMEOUT + plan.warmup + plan.measured).as_secs(),
            100 - plan.reads_percent,
            plan.reads_percent,
        );
        let mut pgbench = self.postgres.spawn("pgbench", "pgbench", &options.split(' ').collect::<Vec<_>>())?;
        self.until_connected(&mut pgbench, plan.clients).await?;
        self.watch(&mut pgbench, plan.warmup, "warming up").await?;
        let begin = since_epoch();
        let before = self.postgres.usage();
        self.watch(&mut pgbench, plan.measured, "").await?;
        let end = since_epoch();
        let after = self.postgres.usage();
        // The signal of pgbench's own timer: its clients finish their calls, and it completes its logs.
        pgbench.signal(Signal::SIGALRM);
        pgbench.output().await?;
        self.postgres.check()?;

        let mut log = Log::new(begin..end);
        log.take_from(self.postgres.folder())
            .map_err(|error| Failure::refused(format!("cannot read the log of pgbench: {error}")))?;
        self.confirmed += log.deposits;
        let calls = log.tally.all().len();
        let seconds = end.saturating_sub(begin).as_secs_f64();
        let mut figures = json!({ "clients": plan.clients });
        merge(&mut figures, report::client_figures(&log.tally, seconds));
        merge(&mut figures, report::costs(&usage_between(&before, &after), None, calls, seconds));
        Ok(figures)
    }

    /// Waits until the clients have made their first calls. None calls before all are connected.
    async fn until_connected(&self, pgbench: &mut Process, clients: usize) -> Result<(), Failure> {
        while !pgbench.has_ended()? {
            let logs = logs_in(self.postgres.folder()).map_err(anyhow::Error::from)?;
            let bytes: u64 = logs.iter().filter_map(|log| fs::metadata(log).ok()).map(|log| log.len()).sum();
            if bytes >= FIRST_CALLS_BYTES * clients as u64 {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(Failure::refused(format!("PostgreSQL answered hardly any calls within {} s", CONNECT_TIMEOUT.as_secs())))
    }

    /// Shows the progress for some time. Fails as soon as pgbench or a server does.
    async fn watch(&mut self, pgbench: &mut Process, time: Duration, what: &'static str) -> Result<(), Failure> {
        let started_at = Instant::now();
        let bar = progress(time.as_secs(), "s").with_message(what);
        let until = started_at + time;
        while Instant::now() < until {
            self.postgres.check()?;
            pgbench.has_ended()?;
            bar.set_position(started_at.elapsed().as_secs());
            tokio::time::sleep_until(until.min(Instant::now() + POLL_INTERVAL).into()).await;
        }
        Ok(())
    }

    /// Fails if the books are wrong.
    pub async fn audit(&self) -> Result<(), Failure> {
        let row = self.postgres.psql(&["--command", AUDIT]).await?;
        let numbers: Option<Vec<i128>> = row.trim().split('|').map(|number| number.parse().ok()).collect();
        let Some(&[accounts, tellers, branches, history, deposits]) = numbers.as_deref() else {
            return Err(Failure::refused(format!("cannot read the sums of PostgreSQL: {row}")));
        };
        let books = Books { sums: [accounts, tellers, branches, history], deposits: deposits as u64 };
        books.check("PostgreSQL", self.confirmed, 0)
    }
}

fn since_epoch() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

fn logs_in(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(folder)?.collect::<io::Result<Vec<_>>>()?;
    let logs = entries.iter().filter(|entry| entry.file_name().to_string_lossy().starts_with(LOG_PREFIX));
    Ok(logs.map(fs::DirEntry::path).collect())
}

/// What pgbench has logged. Times count from the Unix epoch.
struct Log {
    measured: Range<Duration>,
    /// The calls that ended in the measured time.
    tally: Tally,
    /// Number of all deposits.
    deposits: u64,
}

impl Log {
    fn new(measured: Range<Duration>) -> Self {
        Self { measured, tally: Tally::new(Instant::now()), deposits: 0 }
    }

    /// Reads the logs in a folder, and removes them.
    fn take_from(&mut self, folder: &Path) -> io::Result<()> {
        for file in logs_in(folder)? {
            for line in BufReader::new(File::open(&file)?).lines() {
                let line = line?;
                self.add(&line).ok_or_else(|| io::Error::other(format!("this is not an answered call: {line}")))?;
            }
            fs::remove_file(file)?;
        }
        Ok(())
    }

    /// A line has the client, its count of calls, the latency in microseconds, the script's number, and the time of the
    /// reply in seconds and microseconds ("Per-Transaction Logging" in pgbench's manual).
    fn add(&mut self, line: &str) -> Option<()> {
        let fields: Vec<u64> = line.split(' ').map(|field| field.parse().ok()).collect::<Option<_>>()?;
        let [_, _, latency_us, script, seconds, micros] = fields[..] else { return None };
        let latency = Duration::from_micros(latency_us);
        let is_read = script == 1;
        let ended = Duration::from_secs(seconds) + Duration::from_micros(micros);
        self.deposits += u64::from(!is_read);
        if self.measured.contains(&ended) {
            let now = Instant::now();
            self.tally.record_answer(is_read, now, now + latency);
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_deposits_are_counted_and_only_calls_in_the_measured_time_are_timed() {
        let mut log = Log::new(Duration::from_secs(100)..Duration::from_secs(102));
        for line in ["0 1 500000 0 101 0", "1 1 900 1 101 999999", "0 2 700 0 102 1"] {
            log.add(line).unwrap();
        }
        assert_eq!((log.deposits, log.tally.writes.len(), log.tally.reads.len()), (2, 1, 1));
        assert_eq!(log.add("0 3 failed 0 102 5"), None);
    }
}
