//! Writes out `text_search(index, …)` as a subquery. That takes the rows with the rarest word of the search from the
//! index, and compares the words of each with the whole search.

use std::collections::BTreeSet;

use crate::{
    long,
    rules::Rules,
    tokens::{Token, quote, tokens},
};

pub(crate) const NAME: &str = "text_search";
/// Number of a word's rows at which counting them ends.
const COUNTED_MAX: u32 = 1_000;
/// What stands before the suffix of the rules and the arguments of the search.
const SUBQUERY_START: &str = "(WITH text_asked(query) AS MATERIALIZED (SELECT text_query";

/// The SQL that follows the arguments of a search, and completes the subquery that [`SUBQUERY_START`] begins.
///
/// It chooses the rarest word by counting up to [`COUNTED_MAX`] rows of each. Of words with that many rows, the rarest
/// is the one whose counted rows reach the highest row number. The OFFSET keeps SQLite from computing each rank twice.
fn subquery_end(index: &str, engine: Rules) -> String {
    let rank = if engine == Rules::Latest {
        format!("text_rank_of(text_asked.query,{})", long::lifted_arguments("r.text_words"))
    } else {
        "text_rank(r.text_words, text_asked.query)".to_owned()
    };
    let rows = quote(&format!("{index}_rows"));
    let words = quote(&format!("{index}_words"));
    format!(
        ")) SELECT * FROM (SELECT r.*, {rank} AS rank FROM text_asked CROSS JOIN {rows} AS r \
         WHERE r.text_row IN (SELECT w.text_row FROM (SELECT key, value FROM text_asked, json_each(text_terms(query)) \
         ORDER BY (SELECT (count(1) << 48) - (key = value) * ifnull(max(text_row), 0) \
         FROM (SELECT text_row FROM {words} WHERE word BETWEEN key AND value LIMIT {COUNTED_MAX})) LIMIT 1) \
         CROSS JOIN {words} AS w WHERE word BETWEEN key AND value) LIMIT -1 OFFSET 0) WHERE rank IS NOT NULL)"
    )
}

/// If the tokens begin with `FROM text_search(index,` or `JOIN text_search(index,`, returns the index's name and the
/// offset after the comma.
fn search_at(tokens: &[Token<'_>]) -> Option<(String, usize)> {
    let [before, name, open, index, comma, ..] = tokens else { return None };
    let is_search = (before.is("from") || before.is("join")) && name.is(NAME) && open.is("(") && comma.is(",");
    if !is_search {
        return None;
    }
    Some((index.name()?, comma.at + 1))
}

/// The statement with its searches written out; `None` if it has none. `first` are the indexes with the first rules, in
/// lower case. All others have those of the engine, also one that a view names before it is created.
pub(crate) fn expand_searches(sql: &str, first: &BTreeSet<String>, engine: Rules) -> Option<String> {
    let tokens: Vec<Token<'_>> = tokens(sql).collect();
    let mut text = String::new();
    let mut copied = 0;
    let mut depth = 0_i64;
    // The searches whose closing parenthesis is still to come, each with the depth of parentheses around it.
    let mut open = Vec::new();
    for (number, token) in tokens.iter().enumerate() {
        depth += i64::from(token.is("(")) - i64::from(token.is(")"));
        if let Some((index, end)) = search_at(&tokens[number..]) {
            let rules = if first.contains(&index.to_ascii_lowercase()) { Rules::First } else { engine };
            text.extend([sql.get(copied..tokens[number + 1].at)?, SUBQUERY_START, rules.suffix(), "("]);
            open.push((depth, index));
            copied = end;
        } else if let Some((_, index)) = open.pop_if(|(around, _)| token.is(")") && *around == depth) {
            text.extend([sql.get(copied..token.at)?, &subquery_end(&index, engine)]);
            copied = token.at + 1;
        }
    }
    (copied > 0).then(|| text + &sql[copied..])
}
