//! What is wrong with an input, and where.

use std::{error::Error, fmt, io};

/// Maximum number of characters of a value that a message repeats.
const EXCERPT_CHARS_MAX: usize = 60;

/// A row that cannot be read, or a file's head.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BadInput {
    /// The line, from 1.
    pub line: u64,
    /// The place of the value in a record of CSV, from 1.
    pub place: Option<usize>,
    /// The name of its column.
    pub column: Option<String>,
    /// What is wrong.
    pub problem: String,
    /// What to do about it.
    pub advice: String,
}

impl BadInput {
    /// A problem whose position its caller adds.
    pub(crate) fn new(problem: impl Into<String>, advice: impl Into<String>) -> Box<Self> {
        Box::new(Self { problem: problem.into(), advice: advice.into(), ..Self::default() })
    }

    /// Sets the position of the problem. `place` is the value's place in a record of CSV, from 1, and `column` is the
    /// name of its column. Each is `None` if it is unknown, or if the problem is not about one value.
    pub(crate) fn at(mut self: Box<Self>, line: u64, place: Option<usize>, column: Option<&str>) -> Box<Self> {
        self.line = line;
        self.place = place;
        self.column = column.map(str::to_owned);
        self
    }
}

/// The position and the problem, without the advice.
impl fmt::Display for BadInput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}", self.line)?;
        match (self.place, &self.column) {
            (Some(place), Some(name)) => write!(f, ", column {place} ({})", name.escape_debug())?,
            (Some(place), None) => write!(f, ", column {place}")?,
            (None, Some(name)) => write!(f, ", column {}", name.escape_debug())?,
            (None, None) => {}
        }
        write!(f, ": {}", self.problem)
    }
}

/// Why there is no next row.
#[derive(Debug)]
pub enum ReadError {
    /// The row is bad. The following ones can be read.
    Bad(Box<BadInput>),
    /// The stream has failed, or has a line without an end.
    Io(io::Error),
}

impl From<Box<BadInput>> for ReadError {
    fn from(bad: Box<BadInput>) -> Self {
        Self::Bad(bad)
    }
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bad(bad) => bad.fmt(f),
            Self::Io(error) => error.fmt(f),
        }
    }
}

impl Error for ReadError {}

/// The result of reading a part of a row.
pub(crate) type InputResult<T> = Result<T, Box<BadInput>>;

/// A text of the input, for a message: short, in quotes, and without characters that a terminal would obey.
pub(crate) fn excerpt(text: &str) -> String {
    match text.char_indices().nth(EXCERPT_CHARS_MAX).and_then(|(end, _)| text.get(..end)) {
        Some(start) => format!("{start:?}…"),
        None => format!("{text:?}"),
    }
}
