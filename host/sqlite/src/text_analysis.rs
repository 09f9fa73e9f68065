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
        if self.is_small {
            Cow::Borrowed(self.used_names.get_or_init(|| definitions.used_names(sql)))
        } else {
            // The names in its views and triggers could take too much memory.
            Cow::Owned(definitions.used_names(sql))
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
