//! Has SQLite stop at the first row of a query. The libraries for the other languages follow the same rule.

use std::borrow::Cow;

/// A SELECT with `LIMIT 1`. Any other statement is unchanged, and so is one that has its own LIMIT.
pub(crate) fn limited(sql: &str) -> Cow<'_, str> {
    let open = end_of_select(sql.as_bytes()).and_then(|end| sql.get(..end));
    open.map_or(Cow::Borrowed(sql), |select| Cow::Owned([select, " LIMIT 1"].concat()))
}

/// The offset after the last token of a SELECT, where `LIMIT 1` can be appended. Trailing comments and semicolons are
/// not tokens. `None` if the statement is empty, is not a SELECT, or has a LIMIT or VALUES outside of parentheses.
fn end_of_select(sql: &[u8]) -> Option<usize> {
    let mut at = 0;
    let mut end = 0;
    let mut depth = 0_i32;
    while at < sql.len() {
        let token = first_token(&sql[at..]);
        at += token.len();
        let is = |word: &str| token.eq_ignore_ascii_case(word.as_bytes());
        match token {
            [b' ' | b'\t'..=b'\r' | b';'] | [b'-', b'-', ..] | [b'/', b'*', ..] => continue,
            _ if end == 0 && !is("select") && !is("with") => return None,
            [b'('] => depth += 1,
            [b')'] => depth -= 1,
            // A statement that begins with WITH may turn out to be an INSERT, an UPDATE or a DELETE.
            _ if depth == 0 && ["limit", "values", "into", "update", "delete"].into_iter().any(is) => return None,
            _ => {}
        }
        end = at;
    }
    (end > 0).then_some(end)
}

/// The comment, quoted text, word or single byte with which `rest` begins. `rest` is not empty.
fn first_token(rest: &[u8]) -> &[u8] {
    let length_through = |from: usize, close: &[u8]| {
        rest[from..].windows(close.len()).position(|it| it == close).map_or(rest.len(), |at| from + at + close.len())
    };
    let is_word_byte = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'$' | b':' | b'@' | 128..);
    let length = match rest {
        [b'-', b'-', ..] => length_through(2, b"\n"),
        [b'/', b'*', ..] => length_through(2, b"*/"),
        [b'[', ..] => length_through(1, b"]"),
        [b'\'' | b'"' | b'`', ..] => length_through(1, &rest[..1]),
        _ => rest.iter().take_while(|&&byte| is_word_byte(byte)).count().max(1),
    };
    &rest[..length]
}

#[cfg(test)]
mod tests {
    use super::limited;

    #[test]
    fn only_a_select_without_a_limit_gets_one() {
        for sql in ["select a FROM t", "/* ( */ WITH c AS (SELECT 1 LIMIT 5) SELECT 'limit', [into], :limit, é FROM c"]
        {
            for ending in ["", " ;\n", " -- limit", "/* open"] {
                assert_eq!(limited(&format!("{sql}{ending}")), format!("{sql} LIMIT 1"));
            }
        }
        for sql in [
            "",
            "SELECT a FROM t LIMIT ?",
            "SELECT 1 UNION VALUES (2)",
            "DELETE FROM t RETURNING a",
            "CREATE TABLE u AS SELECT a FROM t",
            "WITH c AS (SELECT 1) REPLACE INTO t SELECT * FROM c",
        ] {
            assert_eq!(limited(sql), sql);
        }
    }
}
