//! What follows from the text of a guest's statement and from the schema. A module runs the same few statements again
//! and again, so each text is analyzed once for each schema. Whether an analysis was remembered changes no result.

use std::{
    borrow::Cow,
    collections::{BTreeSet, HashMap},
    sync::{Arc, OnceLock},
};

use crate::{
    bounds::COMPILING_STEPS_CACHED_MAX,
    cost::{
        compiling::{Definitions, longest_token, text_steps},
        reach::REACH_MIN,
    },
    names::refuse_text,
};

/// Maximum number of analyses that are remembered.
const ANALYSES_MAX: usize = 256;

/// Maximum size of the names that an analysis remembers, in bytes. They include the literals of the statement and of
/// its views, which could take far more memory than its text.
const USED_NAMES_BYTES_MAX: usize = 2 << 10;

/// A map by the texts of statements. The standard hash function would take longer than the rest of a lookup. Colliding
/// texts can do little harm, because each such map has at most a few hundred entries.
pub(crate) type ByText<T> = HashMap<String, T, foldhash::fast::RandomState>;

/// The analysis of one text.
pub(crate) struct TextAnalysis {
    /// Whether the statement runs as it is written: it has no reserved name, and does not concern a text index.
    pub(crate) is_plain: bool,
    /// The cost of compiling it, in steps, in addition to its text ([`text_steps`]).
    pub(crate) expansion_steps: u64,
    /// Whether the statement is cheap enough to stay in the connection's cache.
    pub(crate) is_small: bool,
    /// An upper bound on the length of its literals, in bytes.
    pub(crate) literal_bytes_max: usize,
    /// Computed at the first use, because only a schema with offsets needs them.
    used_names: OnceLock<BTreeSet<String>>,
}

impl TextAnalysis {
    /// Analyzes a text. Returns `None` if the statement is too complex.
    pub(crate) fn new(sql: &str, definitions: &Definitions) -> Option<TextAnalysis> {
        let expansion_steps = definitions.steps(sql)?;
        // No reach is shorter than such a text, so it need not be searched.
        let is_short = usize::try_from(REACH_MIN).is_ok_and(|reach| sql.len() <= reach);
        Some(TextAnalysis {
            is_plain: refuse_text(sql).is_none() && !telegraft_guest_text::may_rewrite(sql),
            expansion_steps,
            is_small: text_steps(sql).saturating_add(expansion_steps) <= COMPILING_STEPS_CACHED_MAX,
            literal_bytes_max: if is_short { sql.len() } else { longest_token(sql) },
            used_names: OnceLock::new(),
        })
    }

    /// See [`Definitions::used_names`]. The arguments must be those with which the analysis was made.
    pub(crate) fn used_names(&self, sql: &str, definitions: &Definitions) -> Cow<'_, BTreeSet<String>> {
        if let Some(names) = self.used_names.get() {
            return Cow::Borrowed(names);
        }
        let names = definitions.used_names(sql);
        let bytes: usize = names.iter().map(|name| size_of::<String>() + name.len()).sum();
        if bytes <= USED_NAMES_BYTES_MAX {
            Cow::Borrowed(self.used_names.get_or_init(|| names))
        } else {
            Cow::Owned(names)
        }
    }
}

/// The remembered analyses of one schema.
#[derive(Default)]
pub(crate) struct TextAnalyses(ByText<Arc<TextAnalysis>>);

impl TextAnalyses {
    pub(crate) fn get(&self, sql: &str) -> Option<&Arc<TextAnalysis>> {
        self.0.get(sql)
    }

    /// Remembers an analysis, unless its text is long.
    pub(crate) fn remember(&mut self, sql: &str, analysis: &Arc<TextAnalysis>) {
        if text_steps(sql) > COMPILING_STEPS_CACHED_MAX {
            return;
        }
        if self.0.len() >= ANALYSES_MAX {
            self.0.clear();
        }
        self.0.insert(sql.to_owned(), Arc::clone(analysis));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored_files::ATTACHED_FILES;

    fn analyze(sql: &str) -> TextAnalysis {
        TextAnalysis::new(sql, &Definitions::default()).unwrap()
    }

    /// A plain text skips the checks of its names. The host's own expansion of the list of files is remembered too, and
    /// a guest may send the same text.
    #[test]
    fn a_text_that_may_be_refused_or_rewritten_is_not_plain() {
        let expanded = format!("SELECT id FROM {ATTACHED_FILES}");
        for sql in
            [&expanded, "SELECT * FROM text_search(i, 'a')", "; DROP TABLE t", "/* */ create TEXT INDEX i ON t(a)"]
        {
            assert!(!analyze(sql).is_plain, "{sql}");
        }
        assert!(analyze("INSERT INTO a_table (created) VALUES (?1)").is_plain);
    }

    #[test]
    fn many_names_are_not_remembered() {
        let literals: Vec<String> = (0..500).map(|number| format!("'{number}'")).collect();
        let with_many = format!("SELECT a FROM t WHERE a IN ({})", literals.join(","));
        for (sql, is_remembered) in [("SELECT a FROM t", true), (&with_many, false)] {
            let analysis = analyze(sql);
            assert!(analysis.used_names(sql, &Definitions::default()).contains("t"));
            assert_eq!(analysis.used_names.get().is_some(), is_remembered);
        }
    }
}
