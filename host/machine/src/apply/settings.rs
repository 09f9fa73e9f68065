//! Applies the entries that change the machine's settings: an operator's, and those with the settings of prefixes.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message as _;
use telegraft_ports::{CallAbort, MachineFault, settings::fit_limits};
use telegraft_proto::internal::{ChangeSettings, ChangedSettings, InheritSettings, Setting};
use telegraft_sqlite::has_settings;

use crate::{
    core::{Core, batch::Batch},
    state::{
        history::{self, HistoryEvent},
        schema::{SETTINGS_TABLES, host_sql},
        settings::{self, InheritedVersion, Source, Values},
    },
};

impl Core {
    /// Changes the machine's own settings, unless they would be too many, which the reply then says. The host that
    /// proposes the entry has checked each setting.
    pub(super) fn change_settings(&mut self, batch: &mut Batch, change: &ChangeSettings) -> Result<Bytes, CallAbort> {
        let before = settings::read(self.conn()?)?;
        let mut values = before.clone();
        values.retain(|(name, source), _| *source == Source::Prefix || !change.unset.contains(name));
        set_values(&mut values, &change.set, Source::Own);
        let own = values.iter().filter(|((_, source), _)| *source == Source::Own);
        let are_too_many = !fit_limits(own.map(|((name, _), value)| (name.as_str(), value.as_str())));
        if !are_too_many && values != before {
            self.replace_settings(batch, &before, &values, "")?;
        }
        Ok(ChangedSettings { are_too_many }.encode_to_vec().into())
    }

    /// Replaces the settings that come from prefixes, and takes over the new limits of templates. Has no effect if the
    /// machine already has this version of the directory's settings, or a later one.
    pub(super) fn inherit_settings(&mut self, batch: &mut Batch, entry: &InheritSettings) -> Result<Bytes, CallAbort> {
        let previous = batch.state().inherited.clone();
        if previous
            .as_ref()
            .is_some_and(|previous| previous.origin == entry.origin && previous.version >= entry.version)
        {
            return Ok(Bytes::new());
        }
        // The machine's last inherited settings are of another origin, so it was restored since. Those settings stay,
        // as restored ones, unless the entry replaces them.
        let is_restored = previous.as_ref().is_some_and(|previous| previous.origin != entry.origin);
        let before = settings::read(self.conn()?)?;
        let mut values = Values::new();
        for ((name, source), value) in before.clone() {
            match source {
                Source::Prefix if is_restored => values.insert((name, Source::Restored), value),
                Source::Prefix => None,
                _ => values.insert((name, source), value),
            };
        }
        set_values(&mut values, &entry.settings, Source::Prefix);
        let changed = self.replace_settings(batch, &before, &values, "by a prefix: ")?;
        if let Some(limits) = &entry.limits {
            let first_version = match &previous {
                None => 0,
                // The machine was restored into another group, so it has taken none of these limits yet.
                Some(previous) if is_restored && !has_same_group(&previous.origin, &entry.origin) => limits.after,
                // This includes a recovered cluster, which has another id, but the same groups and templates. The
                // machine takes only limits that are newer than those it has seen, so its own changes stay.
                Some(previous) => previous.version.saturating_add(1).max(limits.after),
            };
            self.inherit_limits(batch, limits, first_version, &changed)?;
        }
        let inherited = InheritedVersion::from_entry(entry);
        inherited.write(self.conn()?)?;
        batch.set_inherited(inherited);
        Ok(Bytes::new())
    }

    /// Stores the settings `after`. If the module sees a difference from `before`, the history gets a line with `cause`
    /// and the names of the changed settings. Returns those names, separated by commas; empty if there are none.
    fn replace_settings(
        &mut self,
        batch: &mut Batch,
        before: &Values,
        after: &Values,
        cause: &str,
    ) -> Result<String, MachineFault> {
        let conn = self.conn()?;
        if !host_sql("the settings", || has_settings(conn))? {
            host_sql("the settings", || conn.execute_batch(SETTINGS_TABLES))?;
            self.database_mut()?.host_schema_changed();
        }
        settings::write(self.conn()?, after)?;
        let before = settings::effective(before);
        let after = settings::effective(after);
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
        history::add(self.conn()?, batch.meta(), HistoryEvent::SettingsChanged, active, format!("{cause}{changed}"))?;
        Ok(changed)
    }
}

/// Whether two origins, each `CLUSTER.GROUP`, name the same group.
fn has_same_group(one: &str, other: &str) -> bool {
    matches!((one.rsplit_once('.'), other.rsplit_once('.')), (Some((_, one)), Some((_, other))) if one == other)
}

/// Sets values. Each one removes the restored setting of its name, which must not reappear when the new value is unset.
fn set_values(values: &mut Values, settings: &[Setting], source: Source) {
    for Setting { name, value } in settings {
        values.remove(&(name.clone(), Source::Restored));
        values.insert((name.clone(), source), value.clone());
    }
}
