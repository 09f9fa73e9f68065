//! Finds the tables of which a statement certainly uses only the rows with some values.
//!
//! That holds for a table in the FROM of a SELECT whose WHERE is `column = value AND …`: other rows of it cannot be a
//! part of any row that passes, whatever the joins are. A table counts only if that is so wherever the statement names
//! it. In doubt it does not count. The statement must be one that SQLite has compiled.

use std::collections::BTreeMap;

use crate::{
    cost::{
        compiling::names,
        tokens::{Part, Token},
    },
    value::Value,
};

/// What a column is compared with.
#[derive(Clone, Debug)]
pub(crate) enum Key {
    /// The parameter at this place, from 0.
    Parameter(usize),
    Literal(Value),
}

/// The columns of tables, each with whether it is an ordinary one. All names are in lower case.
pub(crate) type Tables = BTreeMap<String, BTreeMap<String, bool>>;

/// The words that may follow a table in FROM, other than its alias.
const AFTER_TABLES: [&str; 9] = ["on", "using", "indexed", "not", "natural", "left", "outer", "inner", "cross"];
/// The values that look like the names of columns.
const CONSTANTS: [&str; 4] = ["null", "current_date", "current_time", "current_timestamp"];

enum Node {
    /// A keyword, or a name without quotes.
    Word(String),
    Quoted(String),
    Key(Key),
    Sign(u8),
    Group(Vec<Node>),
}

impl Node {
    fn is_any(&self, keywords: &[&str]) -> bool {
        matches!(self, Self::Word(word) if keywords.contains(&word.as_str()))
    }

    fn name(&self) -> Option<&str> {
        match self {
            Self::Word(name) | Self::Quoted(name) if !self.is_any(&CONSTANTS) => Some(name),
            _ => None,
        }
    }
}

#[derive(Default)]
struct Finder {
    /// The highest number of a parameter so far.
    parameters: usize,
    /// How often each name stands where it may be a table.
    mentions: BTreeMap<String, usize>,
    /// A key for each mention that has one.
    keys: BTreeMap<String, Vec<Key>>,
}

/// The keys by which a statement looks up rows, for those of `tables` that it uses in no other way. Ignores what views
/// use.
pub(crate) fn lookups(sql: &str, tables: &Tables) -> BTreeMap<String, Vec<Key>> {
    let mut finder = Finder::default();
    let names = names(sql);
    // A name after WITH may hide a table. `Part` drops `main.`, which may be an alias.
    let is_ambiguous = names.contains("with") || names.contains("main");
    if !is_ambiguous
        && let Some(parts) = Part::parse(sql)
        && let Some(nodes) = finder.read(&parts)
    {
        finder.visit(&nodes, tables);
    }
    let Finder { mut keys, mentions, .. } = finder;
    // A table counts only if each of its mentions has a key. Any other mention may read all of its rows.
    keys.retain(|table, keys| mentions.get(table) == Some(&keys.len()));
    keys
}

impl Finder {
    /// Numbers the parameters, and counts the names. `None` if a parameter has a name.
    fn read(&mut self, parts: &[Part<'_>]) -> Option<Vec<Node>> {
        let mut nodes = Vec::new();
        let mut parts = parts.iter().peekable();
        while let Some(part) = parts.next() {
            // A name before a dot only qualifies a column, and reads no rows.
            let is_qualifier = parts.peek().is_some_and(|next| next.is_sign(b'.'));
            if !is_qualifier && let Some(name) = part.name() {
                *self.mentions.entry(name).or_default() += 1;
            }
            nodes.push(match part {
                Part::Group(inside) => Node::Group(self.read(inside)?),
                Part::Token(Token::Sign(b':' | b'@' | b'#')) => return None,
                Part::Token(Token::Word(word)) if word.starts_with('$') => return None,
                Part::Token(Token::Sign(b'?')) => {
                    let number = match parts
                        .next_if(|next| matches!(next, Part::Token(Token::Word(_))) && next.name().is_none())
                    {
                        Some(Part::Token(Token::Word(digits))) => digits.parse().ok()?,
                        _ => self.parameters.checked_add(1)?,
                    };
                    self.parameters = self.parameters.max(number);
                    Node::Key(Key::Parameter(number.checked_sub(1)?))
                }
                Part::Token(Token::Sign(sign)) => Node::Sign(*sign),
                Part::Token(Token::Text(text)) => Node::Key(Key::Literal(Value::Text(text.to_string()))),
                Part::Token(Token::Quoted(name)) => Node::Quoted(name.to_ascii_lowercase()),
                Part::Token(Token::Word(word)) => match word.parse() {
                    Ok(integer) => Node::Key(Key::Literal(Value::Integer(integer))),
                    Err(_) => part.name().map_or(Node::Sign(b'0'), Node::Word),
                },
            });
        }
        Some(nodes)
    }

    /// Collects the keys of each SELECT in these nodes, including those in parentheses.
    fn visit(&mut self, nodes: &[Node], tables: &Tables) {
        for select in nodes.split(|node| node.is_any(&["union", "except", "intersect"])) {
            for (table, key) in keys_of(select, tables).unwrap_or_default().into_values() {
                self.keys.entry(table.to_owned()).or_default().push(key.clone());
            }
        }
        for node in nodes {
            if let Node::Group(inside) = node {
                self.visit(inside, tables);
            }
        }
    }
}

/// The tables of one SELECT that have a key, by their positions in its FROM. Returns `None` if the SELECT does not have
/// a form for which keys are certain.
fn keys_of<'n>(select: &'n [Node], tables: &Tables) -> Option<BTreeMap<usize, (&'n str, &'n Key)>> {
    if !select.first()?.is_any(&["select"]) {
        return None;
    }
    let from = select.windows(2).position(|pair| pair[1].is_any(&["from"]) && !pair[0].is_any(&["distinct"]))?;
    let rest = &select[from + 2..];
    let (from, rest) = rest.split_at(rest.iter().position(|node| node.is_any(&["where"]))?);
    let is_end = |node: &Node| node.is_any(&["group", "having", "order", "limit"]) || matches!(node, Node::Sign(b';'));
    let condition = rest[1..].split(is_end).next()?;
    // With these joins, a column of USING is not that of the first table.
    if from.iter().any(|node| node.is_any(&["right", "full"]))
        || condition.iter().any(|node| node.is_any(&["or", "case"]))
    {
        return None;
    }
    let items = from.split(|node| node.is_any(&["join"]) || matches!(node, Node::Sign(b',')));
    let sources: Vec<(&str, &str)> =
        items.map_while(table_and_alias).take_while(|(table, _)| tables.contains_key(*table)).collect();

    let mut keys = BTreeMap::new();
    let mut open_betweens = 0;
    let ends_term = |node: &Node| {
        open_betweens += i64::from(node.is_any(&["between"]));
        let is_and = node.is_any(&["and"]);
        let ends = is_and && open_betweens == 0;
        open_betweens -= i64::from(is_and && !ends);
        ends
    };
    for (qualifier, column, key) in condition.split(ends_term).filter_map(parse_equality) {
        // The column belongs to the first table that has it, and gives a key only if it is an ordinary column.
        let candidates =
            sources.iter().enumerate().filter(|(_, (_, alias))| qualifier.is_none_or(|name| name == *alias));
        let mut with_column =
            candidates.filter_map(|(position, (table, _))| Some((position, *table, *tables.get(*table)?.get(column)?)));
        if let Some((position, table, true)) = with_column.next() {
            keys.entry(position).or_insert((table, key));
        }
    }
    Some(keys)
}

/// The table of an item of FROM, and the name that it has there.
fn table_and_alias(item: &[Node]) -> Option<(&str, &str)> {
    let table = item.first()?.name()?;
    let alias = match &item[1..] {
        [] => table,
        [next, ..] if next.is_any(&AFTER_TABLES) => table,
        [word, alias, ..] if word.is_any(&["as"]) => alias.name()?,
        [alias, ..] => alias.name()?,
    };
    Some((table, alias))
}

/// The qualifier, the column and the key of a term that is only `column = key`, or the reverse.
fn parse_equality(term: &[Node]) -> Option<(Option<&str>, &str, &Key)> {
    let mut sides = term.split(|node| matches!(node, Node::Sign(b'='))).filter(|side| !side.is_empty());
    let ((column, [Node::Key(key)], None) | ([Node::Key(key)], column, None)) =
        (sides.next()?, sides.next()?, sides.next())
    else {
        return None;
    };
    match column {
        [column] => Some((None, column.name()?, key)),
        [qualifier, Node::Sign(b'.'), column] => Some((Some(qualifier.name()?), column.name()?, key)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(sql: &str) -> String {
        let columns = |names: &str| names.split(' ').map(|name| (name.to_owned(), name != "g")).collect();
        let tables = Tables::from([("t".to_owned(), columns("a b g")), ("u".to_owned(), columns("a c"))]);
        let shown = |key: &Key| match key {
            Key::Parameter(place) => format!("?{}", place + 1),
            Key::Literal(value) => format!("{value:?}"),
        };
        let all = lookups(sql, &tables);
        all.iter()
            .flat_map(|(table, keys)| keys.iter().map(move |key| format!("{table}{}", shown(key))))
            .collect::<Vec<_>>()
            .join(" ")
    }

    #[test]
    fn a_table_has_a_key_if_every_use_of_it_has_one() {
        for (sql, expected) in [
            ("SELECT ? FROM T WHERE b > ? AND ? == \"A\" ORDER BY b LIMIT ?", "t?3"),
            ("SELECT t.b FROM t JOIN u x ON x.a = t.a WHERE x.c = ?2 AND t.a = 7;", "tInteger(7) u?2"),
            ("SELECT 1 FROM t LEFT JOIN u USING (a) WHERE a = ?1", "t?1"),
            ("SELECT 1 FROM t WHERE b BETWEEN 1 AND 2 AND a = ?1", "t?1"),
            ("SELECT 1 FROM t WHERE a = ?1 UNION SELECT (SELECT c FROM u) FROM t WHERE b = ?2", "t?1 t?2"),
            ("SELECT 1 FROM u WHERE EXISTS (SELECT 1 FROM t WHERE c = ?1)", ""),
            ("SELECT 1 FROM t, t AS other WHERE t.a = ?1", ""),
            ("SELECT 1 FROM t WHERE a = ?1 AND b IN t", ""),
            ("SELECT 1 FROM t WHERE a = ?1 AND b = 1 OR b = 2", ""),
            ("SELECT 1 FROM t WHERE b BETWEEN 1 AND a = ?1", ""),
            ("SELECT 1 FROM t WHERE CASE WHEN b AND a = ?1 AND b THEN 0 ELSE 1 END", ""),
            ("SELECT 1 FROM t WHERE NOT a = ?1 AND a >= ?1 AND a != ?1 AND a = ?1 + 1 AND a = ?1 = 0 AND g = ?1", ""),
            ("SELECT 1 FROM t FULL JOIN u USING (a) WHERE a = ?1", ""),
            ("SELECT 1 FROM (SELECT 1 AS a) LEFT JOIN t USING (a) WHERE a = ?1", ""),
            ("SELECT 1 FROM t, u AS main WHERE main.a = ?1", ""),
            ("SELECT :first FROM t WHERE a = ?", ""),
        ] {
            assert_eq!(found(sql), expected, "{sql}");
        }
    }
}
