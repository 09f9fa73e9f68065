//! Runs golden scripts. The head of `scripts.rs` describes the commands.

use std::time::Instant;

use telegraft_sqlite::{SqlLimits, Stamp};

use self::{
    language::Tags,
    script::{Block, Command, CommandKind},
    world::{DEFAULT_LIMITS, Entry, Fault, Outcome, Reply, Report, RunMethod, Statement, World},
};

pub mod language;
pub mod print;
pub mod script;
pub mod world;

/// Maximum duration of a statement. Each should reach its step limit long before.
const SECONDS_MAX: u64 = 300;

/// The ways in which a statement can run, by tag.
const RUN_METHODS: [(&str, RunMethod); 3] =
    [("execute", RunMethod::Execute), ("query", RunMethod::Query), ("select", RunMethod::Select)];

/// How a script's entries are distributed over connections and transactions. The script's output must not depend on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Schedule {
    /// On one connection, with a transaction for each entry unless the script has `begin`.
    AsWritten,
    /// On a fresh connection for each transaction.
    Fresh,
    /// In as few transactions as possible.
    Together,
}

pub struct Runner {
    way: Schedule,
    world: World,
    limits: SqlLimits,
    /// The time and entropy that the script has set.
    stamp: Option<Stamp>,
    /// The time and entropy of the newest entry.
    newest: Stamp,
    entries: u64,
    default: Tags,
    /// The statements between `call` and its end.
    call: Option<Vec<Statement>>,
    /// Whether the script itself has begun a transaction.
    has_own_transaction: bool,
    marked_digest: Option<blake3::Hash>,
    /// Whether the script runs only as written.
    pub once: bool,
    /// The digest of the state at the script's end.
    pub digest: Option<blake3::Hash>,
}

type Result<T, E = String> = std::result::Result<T, E>;

impl From<Fault> for String {
    fn from(fault: Fault) -> Self {
        format!("a fault of the host: {}", fault.0)
    }
}

impl Runner {
    pub fn new(way: Schedule) -> Result<Runner> {
        Ok(Runner {
            way,
            world: World::new()?,
            limits: DEFAULT_LIMITS,
            stamp: None,
            newest: Stamp::default(),
            entries: 0,
            default: Tags::default(),
            call: None,
            has_own_transaction: false,
            marked_digest: None,
            once: false,
            digest: None,
        })
    }

    /// Runs a script from its beginning to its end. Returns the output of each block.
    pub fn run(&mut self, blocks: &[Block]) -> Result<Vec<String>> {
        let mut outputs = Vec::new();
        for block in blocks.iter().filter(|block| !block.commands.is_empty()) {
            let mut output = String::new();
            for command in &block.commands {
                let printed = self.command(command).map_err(|why| format!("line {}: {why}", command.line))?;
                if !printed.is_empty() {
                    output.push_str(&printed);
                    output.push('\n');
                }
            }
            outputs.push(if output.is_empty() { "ok\n".to_owned() } else { output });
        }
        if self.call.is_some() || self.has_own_transaction {
            return Err("the script ends within a call or a transaction".to_owned());
        }
        self.commit_implicit_transaction()?;
        self.digest = Some(self.world.digest()?);
        Ok(outputs)
    }

    fn command(&mut self, command: &Command) -> Result<String> {
        let tags = Tags::parse(&command.tags)?;
        let (name, words) = match &command.what {
            CommandKind::Sql(line) => return self.line(line, tags),
            CommandKind::Named(name, words) => (name.as_str(), words),
        };
        match name {
            "limits" => self.set_limits(words)?,
            "stamp" => self.set_stamp(words)?,
            "default" => self.default = Tags::parse(words)?,
            "call" => self.call = Some(Vec::new()),
            "end" | "fail" => return self.end_call(name == "fail", &tags),
            "begin" => {
                self.commit_implicit_transaction()?;
                self.world.begin()?;
                self.has_own_transaction = true;
            }
            "commit" => {
                self.has_own_transaction = false;
                self.world.commit()?;
            }
            "reopen" => {
                self.commit_implicit_transaction()?;
                self.world.reopen()?;
            }
            "data" => return Ok(format!("{} bytes", self.world.data_bytes())),
            "mark" => self.marked_digest = Some(self.world.digest()?),
            "unchanged" => {
                let now = self.world.digest()?;
                return Ok(if self.marked_digest == Some(now) { "unchanged" } else { "changed" }.to_owned());
            }
            "settings" => return Ok(telegraft_sqlite::SETTINGS.to_string()),
            "once" => self.once = true,
            _ => return Err(format!("unknown command {name}")),
        }
        Ok(String::new())
    }

    fn set_limits(&mut self, words: &[String]) -> Result<()> {
        self.limits = DEFAULT_LIMITS;
        for (name, value) in numbers(words)? {
            let field = match name {
                "sql_steps" => &mut self.limits.sql_steps,
                "rows" => &mut self.limits.rows,
                "result_bytes" => &mut self.limits.result_bytes,
                "value_bytes" => &mut self.limits.value_bytes,
                "database_bytes" => &mut self.limits.database_bytes,
                _ => return Err(format!("{name} is no limit")),
            };
            *field = value;
        }
        Ok(())
    }

    fn set_stamp(&mut self, words: &[String]) -> Result<()> {
        if words.is_empty() {
            self.stamp = None;
            return Ok(());
        }
        let mut stamp = self.stamp.unwrap_or_default();
        for (name, value) in numbers(words)? {
            match name {
                "time_us" => stamp.time_us = value,
                "entropy_high" => stamp.entropy.0 = value,
                "entropy_low" => stamp.entropy.1 = value,
                _ => return Err(format!("{name} is no part of a stamp")),
            }
        }
        self.stamp = Some(stamp);
        Ok(())
    }

    /// Ends a transaction that [`Schedule::Together`] has begun.
    fn commit_implicit_transaction(&mut self) -> Result<(), Fault> {
        if self.world.is_open() && !self.has_own_transaction { self.world.commit() } else { Ok(()) }
    }

    fn entry(&mut self, statements: Vec<Statement>, reply: Reply) -> Entry {
        Entry { statements, reply, limits: self.limits, stamp: self.newest }
    }

    fn apply(&mut self, statements: Vec<Statement>, reply: Reply) -> Result<Report> {
        self.entries += 1;
        let i = self.entries;
        let default_stamp = Stamp { time_us: 1_000_000 + i, entropy: (i.wrapping_mul(0x9e37_79b9_7f4a_7c15), i) };
        self.newest = self.stamp.unwrap_or(default_stamp);
        if !self.world.is_open() {
            match self.way {
                Schedule::AsWritten => (),
                Schedule::Fresh => self.world.reopen()?,
                Schedule::Together => self.world.begin()?,
            }
        }
        let entry = self.entry(statements, reply);
        let started_at = Instant::now();
        let report = self.world.apply(entry)?;
        let seconds = started_at.elapsed().as_secs();
        if seconds > SECONDS_MAX { Err(format!("it took {seconds} seconds")) } else { Ok(report) }
    }

    /// Runs one statement, in a call of its own or as a part of the open one.
    fn line(&mut self, line: &str, mut tags: Tags) -> Result<String> {
        if tags.names.iter().all(|tag| !matches!(tag.as_str(), "execute" | "query" | "read" | "select")) {
            tags.names.extend(self.default.names.iter().cloned());
        }
        if let Some(statements) = &mut self.call {
            let (sql, params) = language::statement(line, None)?;
            let named = RUN_METHODS.into_iter().find(|(name, _)| tags.has(name));
            let how = named.map_or_else(|| by_first_word(&sql), |(_, how)| how);
            statements.push(Statement { how, sql, params });
            return Ok(String::new());
        }
        let Some(numbers) = tags.numbers.clone() else { return self.run_once(line, None, &tags) };
        // A connection for each of many statements would take too long.
        let own_transaction = self.way == Schedule::Fresh && !self.world.is_open();
        if own_transaction {
            self.world.reopen()?;
            self.world.begin()?;
        }
        let mut answers: Vec<(String, u64)> = Vec::new();
        for number in numbers {
            let answer = self.run_once(line, Some(number), &tags)?;
            match answers.last_mut() {
                Some((last, count)) if *last == answer => *count += 1,
                _ => answers.push((answer, 1)),
            }
        }
        let lines: Vec<String> =
            answers.into_iter().map(|(answer, count)| format!("{count} times: {answer}")).collect();
        Ok(lines.join("\n"))
    }

    fn run_once(&mut self, line: &str, number: Option<u64>, tags: &Tags) -> Result<String> {
        let (sql, params) = language::statement(line, number)?;
        let has_tag = |name| tags.has(name);
        let mut answers: Vec<(&str, String)> = Vec::new();
        let has_no_method = !has_tag("read") && !RUN_METHODS.into_iter().any(|(name, _)| has_tag(name));
        for (name, how) in RUN_METHODS {
            if has_tag(name) || (has_no_method && by_first_word(&sql) == how) {
                let statement = Statement { how, sql: sql.clone(), params: params.clone() };
                let reply = if has_tag("kept") { Reply::Succeeds } else { Reply::AsTheStatements };
                let report = self.apply(vec![statement], reply)?;
                answers.push((name, describe(&report, tags)));
            }
        }
        if has_tag("read") {
            if !self.has_own_transaction {
                self.commit_implicit_transaction()?;
            }
            let entry = self.entry(vec![Statement { how: RunMethod::Query, sql, params }], Reply::AsTheStatements);
            let (outcomes, steps) = self.world.read(&entry, has_tag("canceled"))?;
            let mut answer = joined(&outcomes, tags);
            if has_tag("steps") {
                answer.push_str(&format!(" ({steps} steps)"));
            }
            answers.push(("read", answer));
        }
        let same = answers.windows(2).all(|pair| pair[0].1 == pair[1].1);
        if same {
            return Ok(answers.pop().map(|(_, answer)| answer).unwrap_or_default());
        }
        Ok(answers.iter().map(|(name, answer)| format!("{name}: {answer}")).collect::<Vec<_>>().join("\n"))
    }

    fn end_call(&mut self, fails: bool, tags: &Tags) -> Result<String> {
        let statements = self.call.take().ok_or("no call was begun")?;
        let reply = if fails { Reply::Fails } else { Reply::Succeeds };
        let report = self.apply(statements, reply)?;
        Ok(describe(&report, tags))
    }
}

fn joined(outcomes: &[Outcome], tags: &Tags) -> String {
    let outcomes = outcomes.iter().map(|outcome| print::outcome(outcome, tags.has("columns")));
    outcomes.collect::<Vec<_>>().join("\n")
}

fn describe(report: &Report, tags: &Tags) -> String {
    let mut answer = joined(&report.outcomes, tags);
    if tags.has("steps") {
        answer.push_str(&format!(" ({} steps)", report.steps));
    }
    let end = print::end(report.end);
    if !end.is_empty() {
        answer.push_str(&format!("\n{end}"));
    }
    if tags.has("effects") {
        answer.push_str(&format!("\n{}", print::effects(report)));
    }
    answer
}

/// How a statement without a tag runs.
fn by_first_word(sql: &str) -> RunMethod {
    let first = sql.trim_start().split(|c: char| !c.is_ascii_alphabetic()).next().unwrap_or_default();
    let is_query = ["SELECT", "VALUES", "WITH"].iter().any(|word| first.eq_ignore_ascii_case(word));
    if is_query { RunMethod::Query } else { RunMethod::Execute }
}

fn numbers(words: &[String]) -> Result<Vec<(&str, u64)>> {
    let number = |word: &'_ String| -> Option<_> {
        let (name, value) = word.split_once('=')?;
        Some((name.len(), value.replace('_', "").parse::<u64>().ok()?))
    };
    let mut pairs = Vec::new();
    for word in words {
        let (name, value) = number(word).ok_or_else(|| format!("{word} is no NAME=NUMBER"))?;
        pairs.push((word.get(..name).unwrap_or_default(), value));
    }
    Ok(pairs)
}
