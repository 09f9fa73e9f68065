//! [`Confirmation`]: how far the digests in an archive confirm a replay, and which entries they blame if they do not.
//!
//! An archive has three kinds of effect digests. A checkpoint has that of a majority, a backup that of one replica, and
//! from 0.7.0 on each entry has that of the replica that archived it. The digest is a chain, so one that equals the
//! replay's confirms all entries before it.
//!
//! An entry's own digest may come from a replica that was wrong, and was halted a moment later. So a difference there
//! does not end the replay at once: it counts unless a later digest confirms the replay.

use std::ops::RangeInclusive;

use telegraft_machine::{RecordComparison, engine_name};
use telegraft_raft::Index;

/// What is known about the results of a replay.
#[derive(Clone, Debug)]
pub(crate) struct Confirmation {
    /// The index of the backup, or of the newest checkpoint at which the replay had the majority's digest.
    checkpoint: Index,
    /// The newest entry whose own digest equals the replay's, or 0.
    matched: Index,
    /// The first entry after both of these whose own digest differs from the replay's.
    first_difference: Option<Index>,
    /// The entries after `checkpoint` that have effects, as sorted runs.
    with_effects: Vec<RangeInclusive<Index>>,
    /// The newest entry with effects that another engine has applied on the hosts.
    other_engine: Option<OtherEngine>,
}

/// An engine that is not this program's, and its newest entry.
#[derive(Clone, Debug)]
struct OtherEngine {
    name: String,
    last_entry: Index,
}

impl Confirmation {
    /// The state of a replay that begins with the backup of this index.
    pub fn new(backup: Index) -> Self {
        Self { checkpoint: backup, matched: 0, first_difference: None, with_effects: Vec::new(), other_engine: None }
    }

    /// Notes the next entries that have effects, which the hosts have applied with `engine`.
    pub fn note_entries(&mut self, indexes: impl Iterator<Item = Index>, engine: &str) {
        let mut last_entry = None;
        for index in indexes {
            match self.with_effects.last_mut() {
                Some(run) if *run.end() + 1 == index => *run = *run.start()..=index,
                _ => self.with_effects.push(index..=index),
            }
            last_entry = Some(index);
        }
        if let Some(last_entry) = last_entry
            && engine != engine_name()
        {
            self.other_engine = Some(OtherEngine { name: engine.to_owned(), last_entry });
        }
    }

    /// Notes how the next entry that has a digest of its own compares with it.
    pub fn note_comparison(&mut self, comparison: RecordComparison) {
        if comparison.is_equal {
            self.matched = comparison.index;
            self.first_difference = None;
        } else {
            self.first_difference.get_or_insert(comparison.index);
        }
    }

    /// Notes that the replay had the majority's digest at the checkpoint `index`.
    pub fn note_checkpoint(&mut self, index: Index) {
        self.checkpoint = self.checkpoint.max(index);
        self.first_difference.take_if(|first| *first <= index);
        self.with_effects.retain(|run| *run.end() > index);
    }

    /// The newest index at which the effects are known to be those of the hosts.
    pub fn confirmed(&self) -> Index {
        self.checkpoint.max(self.matched)
    }

    /// The index up to which a later digest must confirm the replay; `None` if none needs to. This program's engine
    /// needs no confirmation, unless an entry has differed.
    pub fn in_doubt_through(&self) -> Option<Index> {
        self.unconfirmed_engine().map(|engine| engine.last_entry).max(self.first_difference)
    }

    fn unconfirmed_engine(&self) -> Option<&OtherEngine> {
        self.other_engine.as_ref().filter(|engine| engine.last_entry > self.confirmed())
    }

    /// The warning for a replay of another engine's entries that no digest confirms.
    pub fn warning(&self) -> Option<String> {
        let OtherEngine { name, last_entry } = self.unconfirmed_engine()?;
        Some(format!(
            "the engine [{}] applied the entries up to {last_entry}, and this program has [{}]. The archive has no digest \
             that confirms the replay after index {}, so the results may differ from those that clients got. Check the \
             restored data, or restore with the program that has that engine.",
            name.escape_debug(),
            engine_name(),
            self.confirmed()
        ))
    }

    /// The message for an entry whose own digest differs, and that no later digest has overruled.
    pub fn difference(&self) -> Option<String> {
        let index = self.first_difference?;
        Some(self.describe(index, &format!("the archive records other effects at entry {index}")))
    }

    /// The message for the digest of a checkpoint or a backup at `index`, which differs. `finding` says which it is.
    pub fn contradiction(&self, index: Index, finding: &str) -> String {
        match self.difference() {
            Some(message) if self.first_difference <= Some(index) => message,
            _ => self.describe(index, finding),
        }
    }

    /// Names the entries that can have caused a difference at `index`, and says what can still be restored.
    fn describe(&self, index: Index, finding: &str) -> String {
        // If the replay agrees with the archiving replica and the majority does not, that replica confirms nothing.
        let confirmed = if self.matched < index { self.confirmed() } else { self.checkpoint };
        let suspects = self.with_effects_among(confirmed + 1..=index);
        let confirmed = suspects.as_ref().map_or(confirmed, |suspects| suspects.start() - 1);
        let blame = match suspects.map(RangeInclusive::into_inner) {
            Some((first, last)) if first == last => format!("the replay cannot reproduce entry {first}: "),
            Some((first, last)) => format!("the replay cannot reproduce one of the entries {first} to {last}: "),
            None => String::new(),
        };
        let mut message = format!(
            "{blame}{finding}. Change nothing on the hosts. The replay is confirmed up to index {confirmed}: restore that or an \
             earlier point, or one from the next backup on"
        );
        if let Some(engine) = self.other_engine.as_ref().filter(|engine| engine.last_entry > confirmed) {
            message += &format!(
                ". For the points between, try the program with the engine [{}], which applied these entries; this one has [{}]",
                engine.name.escape_debug(),
                engine_name()
            );
        }
        message
    }

    /// The range from the first to the last of these entries that has effects.
    fn with_effects_among(&self, entries: RangeInclusive<Index>) -> Option<RangeInclusive<Index>> {
        let (first, last) = entries.into_inner();
        let first_run = self.with_effects.iter().find(|run| *run.end() >= first)?;
        let last_run = self.with_effects.iter().rfind(|run| *run.start() <= last)?;
        Some(first.max(*first_run.start())..=last.min(*last_run.end())).filter(|among| !among.is_empty())
    }
}
