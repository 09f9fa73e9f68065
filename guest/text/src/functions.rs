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

use crate::words::split;

/// Bytes of a row's texts that are split into words.
const TEXT_BYTES_MAX: usize = 1 << 20;
/// Number of a search's words that count.
const QUERY_WORDS_MAX: usize = 64;
/// Number of a snippet's words, unless the call says otherwise.
const SNIPPET_WORDS: usize = 16;
/// Bytes that are split for one step, and bytes that are searched for one step.
const SPLIT_BYTES_PER_STEP: u64 = 2;
const SEARCHED_BYTES_PER_STEP: u64 = 64;

/// A function of SQL. It takes any number of arguments, and is deterministic.
pub struct Function {
    /// Its name.
    pub name: &'static str,
    /// The cost of a call, in SQL steps.
    pub steps: fn(&Context<'_>) -> u64,
    /// Its result.
    pub answer: fn(&Context<'_>) -> Result<Value>,
}

/// All functions. Modules call only `text_snippet` themselves.
pub const FUNCTIONS: [Function; 6] = [
    Function { name: "text_keys", steps: splitting, answer: keys },
    Function { name: "text_query", steps: splitting, answer: |call| query(call, 0).map(Value::Text) },
    Function { name: "text_rank", steps: searching, answer: rank },
    Function { name: "text_snippet", steps: |call| 2 * splitting(call), answer: snippet },
    Function { name: "text_terms", steps: splitting, answer: terms },
    Function { name: "text_words", steps: splitting, answer: words },
];

fn bytes<'c>(call: &'c Context<'_>, at: usize) -> &'c [u8] {
    if at < call.len() { call.get_raw(at).as_bytes().unwrap_or_default() } else { &[] }
}

fn splitting(call: &Context<'_>) -> u64 {
    (0..call.len()).map(|at| bytes(call, at).len() as u64).sum::<u64>() / SPLIT_BYTES_PER_STEP
}

fn searching(call: &Context<'_>) -> u64 {
    let (words, query) = (bytes(call, 0), bytes(call, 1));
    let lines = query.split(|byte| *byte == b'\n').count();
    (lines as u64 * words.len() as u64 + query.len() as u64) / SEARCHED_BYTES_PER_STEP + lines as u64
}

/// An argument as text. It is empty if it is missing, NULL or a blob.
fn text<'c>(call: &'c Context<'_>, at: usize) -> Cow<'c, str> {
    match (at < call.len()).then(|| call.get_raw(at)) {
        Some(ValueRef::Text(text)) => {
            str::from_utf8(text).map_or_else(|_| String::from_utf8_lossy(text), Cow::Borrowed)
        }
        Some(ValueRef::Integer(integer)) => integer.to_string().into(),
        Some(ValueRef::Real(real)) => real.to_string().into(),
        _ => "".into(),
    }
}

fn head(text: &str, bytes: usize) -> &str {
    &text[..text.floor_char_boundary(bytes)]
}

/// `text_words(column, …)`: the words of a row.
fn words(call: &Context<'_>) -> Result<Value> {
    let (mut words, mut left) = (String::new(), TEXT_BYTES_MAX);
    for at in 0..call.len() {
        words.push_str(if at == 0 { " " } else { "\n " });
        let text = text(call, at);
        split(head(&text, left), |word| words.extend([&word.text, " "]));
        left = left.saturating_sub(text.len());
    }
    Ok(Value::Text(words))
}

/// `text_keys(words)`: each word once, as a JSON array. No word has a character that JSON escapes.
fn keys(call: &Context<'_>) -> Result<Value> {
    let words = text(call, 0);
    let distinct: BTreeSet<&str> = words.split_ascii_whitespace().collect();
    let joined = Vec::from_iter(distinct).join("\",\"");
    Ok(Value::Text(if joined.is_empty() { "[]".to_owned() } else { format!("[\"{joined}\"]") }))
}

/// `text_query(search, mode)`: the query for these two arguments, of which the first is at this place.
fn query(call: &Context<'_>, at: usize) -> Result<String> {
    let mode = text(call, at + 1);
    if !matches!(&*mode, "" | "words" | "prefix" | "phrase") {
        return Err(Error::UserFunctionError("the mode of a search is 'words', 'prefix' or 'phrase'".into()));
    }
    let (mut query, mut count) = (String::new(), 0);
    split(head(&text(call, at), TEXT_BYTES_MAX), |word| {
        count += 1;
        let before = match count {
            1 => " ",
            _ if word.is_joined || mode == "phrase" => "",
            _ => "\n ",
        };
        if count <= QUERY_WORDS_MAX {
            query.extend([before, &word.text, " "]);
        }
    });
    if mode == "prefix" {
        query.pop();
    }
    Ok(query)
}

/// `text_terms(query)`: for each word of a query, the first and the last key of the index that it stands for, as a JSON object.
fn terms(call: &Context<'_>) -> Result<Value> {
    let query = text(call, 0);
    let range = |word: &str| match word.strip_suffix(' ') {
        Some(whole) => format!("\"{whole}\":\"{whole}\""),
        None => format!("\"{word}\":\"{word}{}\"", char::MAX),
    };
    let words = query.split_inclusive(' ').filter(|word| !word.trim_ascii().is_empty());
    Ok(Value::Text(format!("{{{}}}", words.take(QUERY_WORDS_MAX).map(range).collect::<Vec<_>>().join(","))))
}

/// `text_rank(words, query)`: NULL unless the row matches. Like BM25, a repetition counts less each time, and less in a long
/// text. It uses no statistics of the table, which would tell of rows that the caller may not see.
fn rank(call: &Context<'_>) -> Result<Value> {
    let (words, query, mut rank) = (text(call, 0), text(call, 1), 0.0);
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

/// `text_snippet(text, search, mode, words)`: a JSON array with pieces of the text, of which every second was found.
fn snippet(call: &Context<'_>) -> Result<Value> {
    let (text, query) = (text(call, 0), query(call, 1)?);
    let wanted: Option<u32> = if call.len() > 3 { call.get(3)? } else { None };
    let wanted = wanted.map_or(SNIPPET_WORDS, |wanted| wanted.max(1) as usize);
    let text = head(&text, TEXT_BYTES_MAX);
    let places = found_in(text, &query);
    let first = places.iter().position(|(_, is_found)| *is_found).unwrap_or(0);
    let from = first.saturating_sub(wanted / 4).min(places.len().saturating_sub(wanted));
    let shown = &places[from..places.len().min(from + wanted)];
    let is_cut = from + shown.len() < places.len();

    let mut at = shown.first().filter(|_| from > 0).map_or(0, |(place, _)| place.start);
    let (mut pieces, mut was_found) = (vec![String::from(if from > 0 { "…" } else { "" })], false);
    for (place, is_found) in shown {
        // One character may have several words, which then have the same place.
        let (start, end) = (place.start.max(at), place.end.max(at));
        if was_found && !is_found {
            pieces.push(String::new());
        }
        append(&mut pieces, &text[at..start]);
        if *is_found && !was_found {
            pieces.push(String::new());
        }
        append(&mut pieces, &text[start..end]);
        (at, was_found) = (end, *is_found);
    }
    pieces.extend(was_found.then(String::new));
    append(&mut pieces, if is_cut { "…" } else { &text[at..] });
    Ok(Value::Text(format!("[\"{}\"]", pieces.join("\",\""))))
}

/// The place of each word of a text, and whether it is a part of a query's line.
fn found_in(text: &str, query: &str) -> Vec<(Range<usize>, bool)> {
    let (mut words, mut starts, mut places) = (String::from(" "), Vec::new(), Vec::new());
    split(text, |word| {
        starts.push(words.len());
        places.push((word.place.clone(), false));
        words.extend([&word.text, " "]);
    });
    for run in query.lines().collect::<BTreeSet<_>>() {
        // The last space of a match is the first one of the next.
        let (part, is_whole) = (run.trim_end_matches(' '), run.ends_with(' '));
        for (at, _) in
            words.match_indices(part).filter(|(at, _)| !is_whole || words[at + part.len()..].starts_with(' '))
        {
            let within =
                starts.partition_point(|start| *start < at)..starts.partition_point(|start| *start < at + part.len());
            places[within].iter_mut().for_each(|(_, is_found)| *is_found = true);
        }
    }
    places
}

/// Adds a text to the last piece, as JSON has it.
fn append(pieces: &mut [String], text: &str) {
    let Some(piece) = pieces.last_mut() else { return };
    for character in text.chars() {
        match character {
            '"' | '\\' | ..' ' => drop(write!(piece, "\\u{:04x}", u32::from(character))),
            _ => piece.push(character),
        }
    }
}
