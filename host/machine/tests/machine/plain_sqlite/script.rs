//! The calls of a seed. A script does not depend on what its calls return, so any part of it is a script too.

use std::fmt;

use super::{grammar::Grammar, statement::Statement};
use crate::live_reads::Dice;

/// A script ends with the first step that brings it to so many statements.
const STATEMENTS_PER_SEED: u64 = 300;

/// One of so many seeds has a write that needs too much memory. Each takes as long as hundreds of other statements.
const SEEDS_PER_MEMORY_WRITE: u64 = 16;

#[derive(Clone)]
pub struct Script {
    pub seed: u64,
    /// Whether the machine reuses instances of the module, and so runs the audited entries twice.
    pub reuses_instances: bool,
    pub steps: Vec<Step>,
}

#[derive(Clone)]
pub enum Step {
    Call(Call),
    /// Commits the machine's transaction, and compares all rows.
    Commit,
}

#[derive(Clone)]
pub struct Call {
    pub kind: CallKind,
    pub statements: Vec<Statement>,
    pub ending: Ending,
    pub obstacle: Option<Obstacle>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    Write,
    /// A read on a reading connection, after a commit.
    Read,
    /// A read within the writer's open transaction.
    ShortRead,
    /// A read whose last statement never ends. The delay only varies the place at which it is canceled.
    CanceledRead {
        delay_us: u64,
    },
}

/// What the module does after its statements. `guest.wat` knows these numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    Reply = 0,
    Failure = 1,
    Trap = 2,
}

/// A limit that one call may reach. All but the last one are lowered for that call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    SqlSteps(u64),
    Rows(u64),
    ResultBytes(u64),
    /// The data may grow by so many bytes.
    DataGrowth(u64),
    /// The module's memory may have so many bytes.
    ModuleMemory(u64),
    /// A statement of the call needs more memory than any statement may have, if it changes a row.
    StatementMemory,
}

impl Script {
    pub fn draw(grammar: &Grammar, seed: u64) -> Script {
        let mut dice = dice_of(seed);
        let mut author = Author { grammar: grammar.reweighted(&mut dice), dice };
        let mut script = Script { seed, reuses_instances: author.dice.below(4) == 0, steps: Vec::new() };
        for rule in ["schema", "first_indexes", "first_rows"] {
            let calls =
                author.statements(rule).into_iter().map(|statement| Call::new(CallKind::Write, vec![statement]));
            script.steps.extend(calls.map(Step::Call));
        }
        while script.statement_count() < STATEMENTS_PER_SEED {
            script.steps.push(author.step());
        }
        if seed % SEEDS_PER_MEMORY_WRITE == 1 {
            let call = author.call(CallKind::Write, "memory_write");
            let position = script.steps.len() - author.dice.below(20);
            script.steps.insert(position, Step::Call(Call { obstacle: Some(Obstacle::StatementMemory), ..call }));
        }
        script.steps.push(Step::Call(author.call(CallKind::Read, "last_read")));
        script
    }

    pub fn statement_count(&self) -> u64 {
        let counts = self.steps.iter().map(|step| match step {
            Step::Call(call) => call.statements.len() as u64,
            Step::Commit => 0,
        });
        counts.sum()
    }
}

/// The seed is spread over all bits, because the dice would begin alike for neighboring seeds.
pub fn dice_of(seed: u64) -> Dice {
    Dice(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29))
}

impl Call {
    fn new(kind: CallKind, statements: Vec<Statement>) -> Call {
        Call { kind, statements, ending: Ending::Reply, obstacle: None }
    }
}

/// Draws the steps of one script.
struct Author {
    grammar: Grammar,
    dice: Dice,
}

impl Author {
    fn statements(&mut self, rule: &str) -> Vec<Statement> {
        let text = self.grammar.draw(rule, &mut self.dice);
        text.split(";;").filter(|notation| !notation.trim().is_empty()).map(Statement::parse).collect()
    }

    fn call(&mut self, kind: CallKind, rule: &str) -> Call {
        Call::new(kind, self.statements(rule))
    }

    fn step(&mut self) -> Step {
        Step::Call(match self.dice.below(100) {
            0..8 => return Step::Commit,
            8..12 => Call { obstacle: self.obstacle(), ..self.call(CallKind::Read, "read") },
            12..22 => Call { obstacle: self.obstacle(), ..self.call(CallKind::ShortRead, "read") },
            22 => {
                let delay_us = self.magnitude(0, 10);
                self.call(CallKind::CanceledRead { delay_us }, "endless_read")
            }
            _ => Call { obstacle: self.obstacle(), ending: self.ending(), ..self.call(CallKind::Write, "write") },
        })
    }

    fn ending(&mut self) -> Ending {
        match self.dice.below(40) {
            0 => Ending::Failure,
            1 => Ending::Trap,
            _ => Ending::Reply,
        }
    }

    fn obstacle(&mut self) -> Option<Obstacle> {
        match self.dice.below(50) {
            0..4 => Some(Obstacle::SqlSteps(self.magnitude(6, 16))),
            4 => Some(Obstacle::Rows(self.magnitude(0, 2))),
            5 => Some(Obstacle::ResultBytes(self.magnitude(4, 14))),
            6..8 => Some(Obstacle::DataGrowth(self.magnitude(0, 14))),
            8 => Some(Obstacle::ModuleMemory(self.magnitude(16, 18))),
            _ => None,
        }
    }

    /// A number between two powers of two. Each power in between is equally likely.
    fn magnitude(&mut self, from_exponent: usize, to_exponent: usize) -> u64 {
        let power = 1_usize << (from_exponent + self.dice.below(to_exponent - from_exponent));
        (power + self.dice.below(power)) as u64
    }
}

impl fmt::Display for Script {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.reuses_instances {
            writeln!(f, "-- with reused instances")?;
        }
        self.steps.iter().try_for_each(|step| match step {
            Step::Call(call) => write!(f, "{call}"),
            Step::Commit => writeln!(f, "-- commit"),
        })
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "-- {:?}", self.kind)?;
        if let Some(obstacle) = self.obstacle {
            write!(f, ", with {obstacle:?}")?;
        }
        if self.ending != Ending::Reply {
            write!(f, ", ends in a {:?}", self.ending)?;
        }
        writeln!(f)?;
        self.statements.iter().try_for_each(|statement| writeln!(f, "{statement};"))
    }
}
