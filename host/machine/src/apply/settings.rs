//! Applies the entries that change the machine's settings: an operator's, and those with the settings of prefixes.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message as _;
use telegraft_ports::{Ended, MachineFault, settings::fit};
use telegraft_proto::internal::{ChangeSettings, ChangedSettings, InheritSettings, Setting};
use telegraft_sqlite::has_settings;

use crate::{
    core::{Core, batch::Batch},
    state::{
        history::{self, Happened},
        schema::{SETTINGS_TABLES, sql},
        settings::{self, Inherited, Source, Values},
    },
};

impl Core {
    /// Changes the machine's own settings, unless they would be too many. The host that proposes the entry has checked each one.
    pub(super) fn change_settings(&mut self, batch: &mut Batch, change: &ChangeSettings) -> Result<Bytes, Ended> {
        let before = settings::read(self.conn()?)?;
        let mut values = before.clone();
        values.retain(|(name, source), _| *source == Source::Prefix || !change.unset.contains(name));
        put(&mut values, &change.set, Source::Own);
        let own = values.iter().filter(|((_, source), _)| *source == Source::Own);
        let are_too_many = !fit(own.map(|((name, _), value)| (name.as_str(), value.as_str())));
        if !are_too_many && values != before {
            self.replace_settings(batch, &before, &values, "")?;
        }
        Ok(ChangedSettings { are_too_many }.encode_to_vec().into())
    }

    /// Replaces the settings from prefixes, and takes the new limits of templates, unless the machine has newer ones.
    pub(super) fn inherit_settings(&mut self, batch: &mut Batch, entry: &InheritSettings) -> Result<Bytes, Ended> {
        let known = batch.now().inherited.clone();
        if known.as_ref().is_some_and(|known| known.origin == entry.origin && known.version >= entry.version) {
            return Ok(Bytes::new());
        }
        let is_restored = known.as_ref().is_some_and(|known| known.origin != entry.origin);
        let before = settings::read(self.conn()?)?;
        let mut values = Values::new();
        for ((name, source), value) in before.clone() {
            match source {
                Source::Prefix if is_restored => values.insert((name, Source::Restored), value),
                Source::Prefix => None,
                _ => values.insert((name, source), value),
            };
        }
        put(&mut values, &entry.settings, Source::Prefix);
        let changed = self.replace_settings(batch, &before, &values, "by a prefix: ")?;
        if let Some(limits) = &entry.limits {
            // A recovered cluster has another id, but the same groups and templates, so the machine's own limits stay.
            let is_of_others = |known: &Inherited| is_restored && !has_same_group(&known.origin, &entry.origin);
            let taken = |known: &Inherited| if is_of_others(known) { 0 } else { known.version.saturating_add(1) };
            self.inherit_limits(batch, limits, known.map_or(0, |known| taken(&known).max(limits.after)), &changed)?;
        }
        let inherited = Inherited::of(entry);
        inherited.write(self.conn()?)?;
        batch.inherit(inherited);
        Ok(Bytes::new())
    }

    /// Stores the values. The history gets the names of those that have changed for the module, after `cause`.
    /// Returns these names.
    fn replace_settings(
        &mut self,
        batch: &mut Batch,
        before: &Values,
        after: &Values,
        cause: &str,
    ) -> Result<String, MachineFault> {
        let conn = self.conn()?;
        if !sql("the settings", || has_settings(conn))? {
            sql("the settings", || conn.execute_batch(SETTINGS_TABLES))?;
            self.database_mut()?.host_schema_changed();
        }
        settings::write(self.conn()?, after)?;
        let before = settings::seen(before);
        let after = settings::seen(after);
        let names: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
        let changed = names.into_iter().filter_map(|name| match (before.get(name), after.get(name)) {
            (Some((old, _)), Some((new, _))) if old == new => None,
            (_, Some(_)) => Some(name.clone()),
            (_, None) => Some(format!("unset {name}")),
        });
        let changed = changed.collect::<Vec<_>>().join(", ");
        if changed.is_empty() {
            return Ok(changed);
        }
        // A reused instance may remember a value.
        batch.discard_instance();
        let active = batch.active().map(|active| &active.record);
        history::add(self.conn()?, batch.meta(), Happened::SettingsChanged, active, format!("{cause}{changed}"))?;
        Ok(changed)
    }
}

/// Whether two origins, each `CLUSTER.GROUP`, name the same group.
fn has_same_group(one: &str, other: &str) -> bool {
    matches!((one.rsplit_once('.'), other.rsplit_once('.')), (Some((_, one)), Some((_, other))) if one == other)
}

/// Sets values. Each ends a restored one with its name, which must not return when the new one is unset.
fn put(values: &mut Values, settings: &[Setting], source: Source) {
    for Setting { name, value } in settings {
        values.remove(&(name.clone(), Source::Restored));
        values.insert((name.clone(), source), value.clone());
    }
}
