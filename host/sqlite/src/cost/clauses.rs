//! Splits a SELECT into its clauses, their items, CTEs and conditions, as far as the cost of compiling needs it
//! ([`super::expansion`]). Text that SQLite refuses may be split in any way.

use std::mem;

use super::tokens::Part;

/// The kind of clause that an item belongs to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Clause {
    Columns,
    Values,
    By,
    Tables,
    /// A join condition. After a comma the next table follows.
    On,
    Other,
}

/// The keywords that begin clauses.
const CLAUSES: &[(&str, Clause)] = &[
    ("select", Clause::Columns),
    ("returning", Clause::Columns),
    ("values", Clause::Values),
    ("from", Clause::Tables),
    ("join", Clause::Tables),
    ("into", Clause::Tables),
    ("update", Clause::Tables),
    ("on", Clause::On),
    ("using", Clause::On),
    ("set", Clause::Other),
    ("where", Clause::Other),
    ("group", Clause::By),
    ("having", Clause::Other),
    ("order", Clause::By),
    ("limit", Clause::Other),
];

/// Splits the parts of a SELECT into items, at its keywords and commas. The first item belongs to `clause`.
pub(super) fn split_items<'p>(parts: &[&'p Part<'p>], mut clause: Clause) -> Vec<(Clause, Vec<&'p Part<'p>>)> {
    let mut clause_items = Vec::new();
    let mut item = Vec::new();
    let mut has_seen_tables = clause == Clause::Tables;
    for part in parts {
        // The FROM in IS DISTINCT FROM does not begin a clause.
        let is_operator = part.is("from") && item.last().is_some_and(|last: &&Part<'_>| last.is("distinct"));
        let next = match CLAUSES.iter().find(|(word, _)| part.is(word)) {
            // In CREATE INDEX … ON, a table follows.
            Some((_, Clause::On)) if !has_seen_tables => Clause::Tables,
            Some((_, next)) if !is_operator => *next,
            None if part.is_sign(b',') && clause == Clause::On => Clause::Tables,
            None if part.is_sign(b',') => clause,
            _ => {
                item.push(*part);
                continue;
            }
        };
        add_item(clause, mem::take(&mut item), &mut clause_items);
        clause = next;
        has_seen_tables |= clause == Clause::Tables;
    }
    add_item(clause, item, &mut clause_items);
    clause_items
}

/// Adds an item to `clause_items`, without a keyword that only introduces it, such as DISTINCT. An empty item is left
/// out.
fn add_item<'p>(clause: Clause, mut item: Vec<&'p Part<'p>>, clause_items: &mut Vec<(Clause, Vec<&'p Part<'p>>)>) {
    let leading_keywords = match clause {
        Clause::Columns => ["distinct", "all"].as_slice(),
        Clause::By => &["by"],
        _ => &[],
    };
    if item.first().is_some_and(|part| part.is_any(leading_keywords)) {
        item.remove(0);
    }
    match item.first().and_then(|part| part.group()) {
        // Tables in parentheses.
        Some(inside) if clause == Clause::Tables && !is_query(&inside) => {
            clause_items.extend(split_items(&inside, Clause::Tables));
            clause_items.push((Clause::On, item.split_off(1)));
        }
        _ if item.is_empty() => (),
        _ => clause_items.push((clause, item)),
    }
}

/// Splits an expression at AND and OR, except those that belong to BETWEEN or may belong to CASE.
pub(super) fn split_conditions<'a, 'p>(parts: &'a [&'p Part<'p>]) -> impl Iterator<Item = &'a [&'p Part<'p>]> {
    let has_case = parts.iter().any(|part| part.is("case"));
    let mut betweens = 0_u64;
    parts.split(move |part| {
        betweens += u64::from(part.is("between"));
        let splits = !has_case && betweens == 0 && part.is_any(&["and", "or"]);
        betweens = betweens.saturating_sub(u64::from(part.is("and")));
        splits
    })
}

pub(super) fn is_query(parts: &[&Part<'_>]) -> bool {
    parts.first().is_some_and(|part| part.is_any(&["select", "with", "values"]))
}

/// A common table expression.
pub(super) struct Cte<'p> {
    pub(super) name: String,
    /// Whether it has a list of names for its columns.
    pub(super) renames: bool,
    pub(super) query: Vec<&'p Part<'p>>,
    /// Number of parts that define it, including the comma after it.
    pub(super) part_count: usize,
}

impl<'p> Cte<'p> {
    /// The CTE at the beginning of `parts`; `None` if there is none.
    pub(super) fn first(parts: &[&'p Part<'p>]) -> Option<Cte<'p>> {
        let name = parts.first()?.name()?;
        let renames = matches!(parts.get(1)?, Part::Group(_));
        let word = 1 + usize::from(renames);
        if !parts.get(word)?.is("as") {
            return None;
        }
        let hints = parts.iter().skip(word + 1).take_while(|part| part.is_any(&["not", "materialized"])).count();
        let query = word + 1 + hints;
        let comma = parts.get(query + 1).is_some_and(|part| part.is_sign(b','));
        Some(Cte { name, renames, query: parts.get(query)?.group()?, part_count: query + 1 + usize::from(comma) })
    }
}
