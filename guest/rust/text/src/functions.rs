//! The SQL functions of text indexes. They pass two forms of texts to each other:
//!
//! - A row's *words* have a line for each column, with a space before and after each word.
//! - A *query* has a line for each run of words that a row must have, in the same form. A prefix lacks the last space.
//!
//! So a row matches if each line of the query occurs in its words.

use std::{borrow::Cow, collections::BTreeSet, fmt::Write as _, ops::Range};

use rusqlite::{
    Error, Result,
    functions::Context,
    types::{Value, ValueRef},
};

use crate::{
    keys::{distinct_words, indexed_bytes, json_array},
    long::LIFT,
    rules::Rules,
    words::{split, split_with_variants},
};

/// Bytes of a row's texts that are split into words.
const TEXT_BYTES_MAX: usize = 1 << 20;
/// Number of a search's words that count.
const QUERY_WORDS_MAX: usize = 64;
/// Number of a snippet's words, unless the call says otherwise.
const SNIPPET_WORDS: usize = 16;
/// Bytes that a snippet shows of one word, or of what stands between two.
const STRETCH_BYTES_MAX: usize = 256;
/// The function whose result the triggers add to an index, or remove from it.
pub const KEYS: &str = "text_keys";

/// A function of SQL. It takes any number of arguments, and is deterministic.
pub struct Function {
    /// Its name.
    pub name: &'static str,
    steps: fn(&Call<'_>) -> u64,
    answer: fn(&Call<'_>) -> Result<Value>,
}

/// All functions. Modules call only `text_snippet` themselves.
pub const FUNCTIONS: [Function; 11] = [
    Function { name: KEYS, steps: split_cost, answer: keys },
    Function { name: LIFT, steps: |_| 0, answer: |_| Ok(Value::Null) },
    Function { name: "text_query", steps: split_cost, answer: |call| query(call, 0, Rules::First).map(Value::Text) },
    Function { name: "text_query2", steps: split_cost, answer: |call| query(call, 0, Rules::Latest).map(Value::Text) },
    Function { name: "text_rank", steps: rank_cost, answer: rank },
    Function { name: "text_rank_of", steps: rank_cost, answer: rank },
    Function { name: "text_snippet", steps: snippet_cost, answer: snippet },
    Function { name: "text_snippet_of", steps: snippet_cost, answer: snippet },
    Function { name: "text_terms", steps: split_cost, answer: terms },
    Function { name: "text_words", steps: split_cost, answer: |call| words(call, Rules::First) },
    Function { name: "text_words2", steps: split_cost, answer: |call| words(call, Rules::Latest) },
];

impl Function {
    /// The cost of a call in an engine with these rules, in SQL steps.
    #[must_use]
    pub fn steps(&self, context: &Context<'_>, engine: Rules) -> u64 {
        (self.steps)(&self.call(context, engine))
    }

    /// The result of a call in an engine with these rules.
    ///
    /// # Errors
    ///
    /// If an argument is wrong.
    pub fn answer(&self, context: &Context<'_>, engine: Rules) -> Result<Value> {
        (self.answer)(&self.call(context, engine))
    }

    fn call<'c>(&self, context: &'c Context<'c>, engine: Rules) -> Call<'c> {
        Call { context, engine, is_lifted: self.name.ends_with("_of") }
    }
}

/// The arguments of one call of a SQL function.
struct Call<'c> {
    context: &'c Context<'c>,
    engine: Rules,
    /// Whether this is a `*_of` variant (see `long.rs`). Its logical first argument is passed last, after an additional
    /// argument with the result of [`LIFT`].
    is_lifted: bool,
}

impl Call<'_> {
    /// The number of logical arguments, without that of [`LIFT`].
    fn len(&self) -> usize {
        self.context.len().saturating_sub(self.is_lifted.into())
    }

    /// The position in the SQL call of the logical argument `at`; `None` if it is missing. In a lifted call, argument 0
    /// is the last one, and all others are one position earlier.
    fn argument_position(&self, at: usize) -> Option<usize> {
        (at < self.len()).then(|| at.checked_sub(self.is_lifted.into()).unwrap_or(self.len()))
    }

    fn value(&self, at: usize) -> Option<ValueRef<'_>> {
        self.argument_position(at).map(|place| self.context.get_raw(place))
    }
}

fn argument_bytes<'c>(call: &'c Call<'_>, at: usize) -> &'c [u8] {
    call.value(at).and_then(|value| value.as_bytes().ok()).unwrap_or_default()
}

/// The argument `at` as a count; `None` if it is missing or NULL.
fn argument_count(call: &Call<'_>, at: usize) -> Result<Option<u32>> {
    let Some(place) = call.argument_position(at) else { return Ok(None) };
    call.context.get(place).map_err(|error| match error {
        // A module may store this text, so it must not change with rusqlite's wording.
        Error::InvalidParameterType(_, found) => {
            Error::UserFunctionError(format!("Invalid function parameter type {found} at index {place}").into())
        }
        other => other,
    })
}

/// The SQL steps of a function that splits its arguments into words, in proportion to their bytes.
fn split_cost(call: &Call<'_>) -> u64 {
    let bytes_per_step = if call.engine == Rules::First { 2 } else { 8 };
    (0..call.len()).map(|at| argument_bytes(call, at).len() as u64).sum::<u64>() / bytes_per_step
}

/// The SQL steps of `text_rank`, which scans the row's words once for each line of the query.
fn rank_cost(call: &Call<'_>) -> u64 {
    let bytes_per_step = if call.engine == Rules::First { 64 } else { 512 };
    let words = argument_bytes(call, 0);
    let query = argument_bytes(call, 1);
    let lines = query.split(|byte| *byte == b'\n').count();
    (lines as u64 * words.len() as u64 + query.len() as u64) / bytes_per_step + lines as u64
}

/// The SQL steps of `text_snippet`, which splits its text and scans it for each line of the query. The default limit of
/// steps suffices for 20 snippets of the longest text.
fn snippet_cost(call: &Call<'_>) -> u64 {
    if call.engine == Rules::First {
        return 2 * split_cost(call);
    }
    let lines = query(call, 1, call.engine).map_or(0, |query| query.lines().count());
    let text = argument_bytes(call, 0).len() as u64;
    text / 16 + lines as u64 * text / 256 + argument_bytes(call, 1).len() as u64
}

/// An argument as text. It is empty if it is missing, NULL or a blob.
fn argument_text<'c>(call: &'c Call<'_>, at: usize) -> Cow<'c, str> {
    match call.value(at) {
        Some(ValueRef::Text(text)) => {
            str::from_utf8(text).map_or_else(|_| String::from_utf8_lossy(text), Cow::Borrowed)
        }
        Some(ValueRef::Integer(integer)) => integer.to_string().into(),
        Some(ValueRef::Real(real)) => real.to_string().into(),
        _ => "".into(),
    }
}

/// The longest prefix of `text` that has at most `bytes` bytes and ends at a character boundary.
fn truncated(text: &str, bytes: usize) -> &str {
    &text[..text.floor_char_boundary(bytes)]
}

/// `text_words(column, …)`: the words of a row.
fn words(call: &Call<'_>, rules: Rules) -> Result<Value> {
    let mut words = String::new();
    let mut bytes_left = TEXT_BYTES_MAX;
    for at in 0..call.len() {
        words.push_str(if at == 0 { " " } else { "\n " });
        let text = argument_text(call, at);
        split_with_variants(truncated(&text, bytes_left), rules, |word| words.extend([&word.text, " "]));
        bytes_left = bytes_left.saturating_sub(text.len());
    }
    if call.engine == Rules::Latest {
        words.truncate(indexed_bytes(&words));
    }
    Ok(Value::Text(words))
}

/// `text_keys(words)`: each word once, as a JSON array.
fn keys(call: &Call<'_>) -> Result<Value> {
    Ok(Value::Text(json_array(&Vec::from_iter(distinct_words(&argument_text(call, 0))))))
}

/// `text_query(search, mode)`: converts a user's search to a query. The search is the argument `at`, and the mode the
/// next.
fn query(call: &Call<'_>, at: usize, rules: Rules) -> Result<String> {
    let mode = argument_text(call, at + 1);
    if !matches!(&*mode, "" | "words" | "prefix" | "phrase") {
        return Err(Error::UserFunctionError("the mode of a search is 'words', 'prefix' or 'phrase'".into()));
    }
    let mut query = String::new();
    let mut count = 0;
    split(truncated(&argument_text(call, at), TEXT_BYTES_MAX), rules, |word| {
        count += 1;
        // A word continues the previous line if a row must have both in sequence. Otherwise it begins a new line.
        let separator = match count {
            1 => " ",
            _ if word.is_joined || mode == "phrase" => "",
            _ => "\n ",
        };
        if count <= QUERY_WORDS_MAX {
            query.extend([separator, &word.text, " "]);
        }
    });
    if mode == "prefix" {
        query.pop();
    }
    Ok(query)
}

/// `text_terms(query)`: for each word of a query, the first and the last key of the index that it stands for, as a JSON
/// object.
fn terms(call: &Call<'_>) -> Result<Value> {
    let query = argument_text(call, 0);
    let range = |word: &str| match word.strip_suffix(' ') {
        Some(whole) => format!("\"{whole}\":\"{whole}\""),
        None => format!("\"{word}\":\"{word}{}\"", char::MAX),
    };
    let words = query.split_inclusive(' ').filter(|word| !word.trim_ascii().is_empty());
    Ok(Value::Text(format!("{{{}}}", words.take(QUERY_WORDS_MAX).map(range).collect::<Vec<_>>().join(","))))
}

/// `text_rank(words, query)`: NULL unless the row matches. Like BM25, a repetition counts less each time, and less in a
/// long text. It uses no statistics of the table, which would tell of rows that the caller may not see.
fn rank(call: &Call<'_>) -> Result<Value> {
    let words = argument_text(call, 0);
    let query = argument_text(call, 1);
    let mut rank = 0.0;
    for run in query.lines() {
        let mut score = 0.0;
        for (place, column) in words.split('\n').enumerate().filter(|(_, column)| column.len() >= run.len()) {
            let count = column.matches(run).count() as f64;
            score += count / (count + 0.5 + column.len() as f64 / 200.0) / (1 + place) as f64;
        }
        if score == 0.0 {
            return Ok(Value::Null);
        }
        rank += score;
    }
    Ok(Value::Real(rank))
}

/// `text_snippet(text, search, mode, words)`: an excerpt of about `words` words around the first match, as a JSON
/// array. Its pieces alternate between other text and matches, beginning with other text: `["…the ", "cat", " sat"]`.
fn snippet(call: &Call<'_>) -> Result<Value> {
    let text = argument_text(call, 0);
    let query = query(call, 1, call.engine)?;
    let word_count = argument_count(call, 3)?;
    let word_count = word_count.map_or(SNIPPET_WORDS, |word_count| word_count.max(1) as usize);
    let text = truncated(&text, TEXT_BYTES_MAX);
    let places = mark_matches(text, &query, call.engine);
    let bytes_max = if call.engine == Rules::First { usize::MAX } else { STRETCH_BYTES_MAX };
    let first_match = places.iter().position(|(_, is_found)| *is_found).unwrap_or(0);
    // A quarter of the shown words precede the first match, or more if the match is near the end of the text.
    let from = first_match.saturating_sub(word_count / 4).min(places.len().saturating_sub(word_count));
    let shown = &places[from..places.len().min(from + word_count)];
    let is_cut = from + shown.len() < places.len();

    // `at` is the offset up to which the text has been copied. An excerpt from the first word on includes what precedes
    // it.
    let mut at = match shown.first() {
        Some((place, _)) if from > 0 => place.start,
        _ => 0,
    };
    let mut pieces = vec![String::from(if from > 0 { "…" } else { "" })];
    let mut was_found = false;
    for (place, is_found) in shown {
        // One character may have several words, which then have the same place.
        let start = place.start.max(at);
        let end = place.end.max(at);
        if was_found && !is_found {
            pieces.push(String::new());
        }
        append(&mut pieces, &text[at..start], bytes_max);
        if *is_found && !was_found {
            pieces.push(String::new());
        }
        append(&mut pieces, &text[start..end], bytes_max);
        at = end;
        was_found = *is_found;
    }
    pieces.extend(was_found.then(String::new));
    append(&mut pieces, if is_cut { "…" } else { &text[at..] }, bytes_max);
    Ok(Value::Text(format!("[\"{}\"]", pieces.join("\",\""))))
}

/// The byte range of each word of a text, and whether the word is part of a match of some line of the query.
fn mark_matches(text: &str, query: &str, rules: Rules) -> Vec<(Range<usize>, bool)> {
    let mut words = String::from(" ");
    let mut starts = Vec::new();
    let mut places = Vec::new();
    split_with_variants(text, rules, |word| {
        starts.push(words.len());
        places.push((word.place.clone(), false));
        words.extend([&word.text, " "]);
    });
    for run in query.lines().collect::<BTreeSet<_>>() {
        // The last space of a match is the first one of the next.
        let part = run.trim_end_matches(' ');
        let is_whole = run.ends_with(' ');
        for (at, _) in
            words.match_indices(part).filter(|(at, _)| !is_whole || words[at + part.len()..].starts_with(' '))
        {
            let within =
                starts.partition_point(|start| *start < at)..starts.partition_point(|start| *start < at + part.len());
            places[within].iter_mut().for_each(|(_, is_found)| *is_found = true);
        }
    }
    // Variants (a word without its apostrophes, such as "dont") follow the first empty word. If a variant matches, the
    // words within its range ("don" and "t") are marked.
    let variants = places.split_off(places.iter().position(|(place, _)| place.is_empty()).unwrap_or(places.len()));
    for (variant, _) in variants.iter().filter(|(_, is_found)| *is_found) {
        let [first, end] = [variant.start, variant.end].map(|at| places.partition_point(|(place, _)| place.start < at));
        places[first..end].iter_mut().for_each(|(_, is_found)| *is_found = true);
    }
    places
}

/// Appends `text` to the last piece, escaped for JSON. A text of more than `bytes_max` is cut, and ends with an
/// ellipsis.
fn append(pieces: &mut [String], text: &str, bytes_max: usize) {
    let Some(piece) = pieces.last_mut() else { return };
    for character in truncated(text, bytes_max).chars().chain((text.len() > bytes_max).then_some('…')) {
        match character {
            '"' | '\\' | ..' ' => drop(write!(piece, "\\u{:04x}", u32::from(character))),
            _ => piece.push(character),
        }
    }
}
