//! Detects columns to which SQLite gives random names. No result may have any.

use std::collections::BTreeSet;

use rusqlite::Connection;

use super::authorizer::Policy;

/// Why a statement with such columns is refused.
pub(crate) const SAME_NAMES_REFUSAL: &str =
    "more than five columns have the same name, for which SQLite makes up random ones; name them with AS";

/// Whether one of these tables, except dropped ones, has a column with a random name.
pub(crate) fn tables_with_random_names(
    policy: &Policy,
    conn: &Connection,
    tables: &[(String, bool)],
) -> rusqlite::Result<bool> {
    policy.as_host(|| {
        tables.iter().filter(|(_, dropped)| !dropped).try_fold(false, |any, (table, _)| {
            let mut statement = conn.prepare("SELECT name FROM pragma_table_info(?1) -- _telegraft_")?;
            let names = statement.query_map([table], |row| row.get(0))?.collect::<rusqlite::Result<Vec<String>>>()?;
            Ok(any || has_random_names(names.iter().map(String::as_str)))
        })
    })
}

/// Whether SQLite has made up some of these column names at random. It adds `:1`, `:2` and so on to equal names, but
/// random numbers from the sixth on (if a query, a view or CREATE TABLE AS has them in a subquery).
pub(crate) fn has_random_names<'a>(names: impl Iterator<Item = &'a str>) -> bool {
    let names: Vec<&str> = names.collect();
    if !names.iter().any(|name| name.contains(':')) {
        return false;
    }
    // SQLite ignores the case of names.
    let names: BTreeSet<String> = names.iter().map(|name| name.to_ascii_lowercase()).collect();
    names.iter().any(|name| {
        let numbered = name.rsplit_once(':').and_then(|(base, n)| Some((base, n.parse::<u64>().ok()?)));
        numbered.is_some_and(|(base, n)| n > 4 && (1..=4).all(|i| names.contains(&format!("{base}:{i}"))))
    })
}
