//! Applies the entries that set the machine's limits: an operator's, and those with the limits of templates.

use bytes::Bytes;
use prost::Message;
use telegraft_ports::Ended;
use telegraft_proto::internal::{self, InheritedLimits, SetLimits};

use crate::{
    core::{Core, batch::Batch},
    state::{
        detail::{Detail, words},
        history::{self, Happened},
        limits::{self, Limits},
    },
};

impl Core {
    pub(crate) fn set_limits(&mut self, batch: &mut Batch, set: &SetLimits) -> Result<Bytes, Ended> {
        let before = batch.limits();
        let limits = set.limits.as_ref().map_or(before, |asked| Limits::from(asked).or(before));
        self.replace_limits(batch, before, limits, None)?;
        Ok(internal::Limits::from(limits).encode_to_vec().into())
    }

    /// Takes those limits of templates that were set by the version `first` or a later one. An entry has one line in the
    /// history, so that also names the `settings` which it has changed.
    pub(super) fn inherit_limits(
        &mut self,
        batch: &mut Batch,
        given: &InheritedLimits,
        first: u64,
        settings: &str,
    ) -> Result<(), Ended> {
        let [values, set_at, defaults] = [given.values, given.set_at, given.defaults].map(Option::unwrap_or_default);
        let new = values.zip(set_at, |value, version| if version >= first { value } else { 0 });
        if new == internal::Limits::default() {
            return Ok(());
        }
        let before = batch.now().limits.unwrap_or_else(|| Limits::from(&defaults).effective());
        let remark = if settings.is_empty() { String::new() } else { format!(", with the settings {settings}") };
        self.replace_limits(batch, before, Limits::from(&new).or(before), Some(format!("by a template{remark}")))
    }

    fn replace_limits(
        &mut self,
        batch: &mut Batch,
        before: Limits,
        limits: Limits,
        remark: Option<String>,
    ) -> Result<(), Ended> {
        let conn = self.conn()?;
        limits::write(conn, &limits)?;
        let changed =
            limits::named(&before).into_iter().zip(limits::named(&limits)).filter(|(before, after)| before != after);
        let changed: Vec<_> = changed
            .map(|((name, before), (_, after))| vec![words(format!("{name} from ")), before, words(" to "), after])
            .collect();
        if !changed.is_empty() {
            let active = batch.active().map(|active| &active.record);
            let detail = Detail::list(changed.into_iter().chain(remark.map(|remark| vec![words(remark)])));
            history::add(conn, batch.meta(), Happened::LimitsSet, active, detail)?;
        }
        batch.set_limits(limits);
        Ok(())
    }
}
