//! Applies the entries that set the machine's limits: an operator's, and those with the limits of templates.

use bytes::Bytes;
use prost::Message;
use telegraft_ports::CallAbort;
use telegraft_proto::internal::{self, InheritedLimits, SetLimits};

use crate::{
    core::{Core, batch::Batch},
    state::{
        detail::{Detail, words},
        history::{self, HistoryEvent},
        limits::{self, Limits},
    },
};

impl Core {
    /// Applies an operator's change of the limits. A field that is 0 stays unchanged. The reply has all limits.
    pub(crate) fn set_limits(&mut self, batch: &mut Batch, set: &SetLimits) -> Result<Bytes, CallAbort> {
        let before = batch.limits();
        let limits = set.limits.as_ref().map_or(before, |requested| Limits::from(requested).or(before));
        self.replace_limits(batch, before, limits, None)?;
        Ok(internal::Limits::from(limits).encode_to_vec().into())
    }

    /// Takes over those limits of templates that were set by the directory's version `first_version` or a later one.
    /// The machine has taken the older ones before, and an operator may have changed them since.
    ///
    /// An entry has only one line in the history, so the line also names the `changed_settings` of the same entry.
    pub(super) fn inherit_limits(
        &mut self,
        batch: &mut Batch,
        given: &InheritedLimits,
        first_version: u64,
        changed_settings: &str,
    ) -> Result<(), CallAbort> {
        let [values, set_at, defaults] = [given.values, given.set_at, given.defaults].map(Option::unwrap_or_default);
        let new_limits = values.zip(set_at, |value, version| if version >= first_version { value } else { 0 });
        if new_limits == internal::Limits::default() {
            return Ok(());
        }
        let before = batch.state().limits.unwrap_or_else(|| Limits::from(&defaults).effective());
        let remark =
            if changed_settings.is_empty() { String::new() } else { format!(", with the settings {changed_settings}") };
        self.replace_limits(batch, before, Limits::from(&new_limits).or(before), Some(format!("by a template{remark}")))
    }

    /// Stores the limits, and lists the changed ones in the history, followed by `remark`.
    fn replace_limits(
        &mut self,
        batch: &mut Batch,
        before: Limits,
        limits: Limits,
        remark: Option<String>,
    ) -> Result<(), CallAbort> {
        let conn = self.conn()?;
        limits::write(conn, &limits)?;
        let changed = limits::named_values(&before)
            .into_iter()
            .zip(limits::named_values(&limits))
            .filter(|(before, after)| before != after);
        let changed: Vec<_> = changed
            .map(|((name, before), (_, after))| vec![words(format!("{name} from ")), before, words(" to "), after])
            .collect();
        if !changed.is_empty() {
            let active = batch.active().map(|active| &active.record);
            let detail = Detail::list(changed.into_iter().chain(remark.map(|remark| vec![words(remark)])));
            history::add(conn, batch.meta(), HistoryEvent::LimitsSet, active, detail)?;
        }
        batch.set_limits(limits);
        Ok(())
    }
}
