//! Names in SQL: quoting, and the names that a guest may not use.

/// Prefix of the host's own tables and savepoints.
pub(crate) const RESERVED_PREFIX: &str = "_telegraft_";

/// A name in quotes, for use in SQL.
pub fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Whether the name is reserved for the host.
pub(crate) fn is_reserved(name: &str) -> bool {
    name.as_bytes()
        .get(..RESERVED_PREFIX.len())
        .is_some_and(|head| head.eq_ignore_ascii_case(RESERVED_PREFIX.as_bytes()))
}

/// Why a reserved name is refused.
pub(crate) fn reserved_name_refusal(name: &str) -> String {
    format!("{name} is reserved: names that begin with {RESERVED_PREFIX} are the host's")
}

/// Why a statement is refused for its text alone; `None` if it is allowed. The text may not contain the host's prefix
/// or SQLite's anywhere, even in a literal or a comment. Both prefixes have an underscore, so only the underscores are
/// looked at.
pub(crate) fn refuse_text(sql: &str) -> Option<&'static str> {
    let bytes = sql.as_bytes();
    // The table of AUTOINCREMENT, and a function.
    const AVAILABLE: [&[u8]; 2] = [b"sequence", b"version"];
    let mut from = 0;
    while let Some(at) = bytes.get(from..).and_then(|rest| rest.iter().position(|b| *b == b'_')) {
        let at = from + at;
        from = at + 1;
        let follows =
            |what: &[u8], at: usize| bytes.get(at..at + what.len()).is_some_and(|b| b.eq_ignore_ascii_case(what));
        if follows(RESERVED_PREFIX.as_bytes(), at) {
            return Some("names that begin with _telegraft_ are the host's");
        }
        if at >= 6 && follows(b"sqlite_", at - 6) && !AVAILABLE.iter().any(|name| follows(name, at + 1)) {
            return Some("names that begin with sqlite_ are SQLite's own and are not available to a module");
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_layer_finds_reserved_names_anywhere_and_in_any_case() {
        for sql in [
            "SELECT * FROM _telegraft_meta",
            "ALTER TABLE t RENAME TO _Telegraft_x",
            "CREATE VIEW \"_TELEGRAFT_v\" AS SELECT 1",
            "SELECT rootpage FROM sqlite_schema",
            "SELECT 1 FROM SQLITE_MASTER",
            "SELECT sqlite_source_id()",
            "SELECT a_b_c, sqlite_stat1 FROM t",
        ] {
            assert!(refuse_text(sql).is_some(), "{sql}");
        }
        for sql in [
            "SELECT my_column FROM a_table",
            "DELETE FROM sqlite_sequence",
            "SELECT sqlite_version()",
            "SELECT telegraft_",
            "_",
            "lite_x",
        ] {
            assert!(refuse_text(sql).is_none(), "{sql}");
        }
    }
}
