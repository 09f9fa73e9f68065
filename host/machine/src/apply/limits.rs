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
        self.replace_limits(batch, before, limits)?;
        Ok(internal::Limits::from(limits).encode_to_vec().into())
    }

    /// Takes those limits of templates that were set by the version `first` or a later one.
    pub(super) fn inherit_limits(
        &mut self,
        batch: &mut Batch,
        given: &InheritedLimits,
        first: u64,
    ) -> Result<(), Ended> {
        let [values, set_at, defaults] = [given.values, given.set_at, given.defaults].map(Option::unwrap_or_default);
        let new = values.zip(set_at, |value, version| if version >= first { value } else { 0 });
        if new == internal::Limits::default() {
            return Ok(());
        }
        let before = batch.now().limits.unwrap_or_else(|| Limits::from(&defaults).effective());
        self.replace_limits(batch, before, Limits::from(&new).or(before))
    }

    fn replace_limits(&mut self, batch: &mut Batch, before: Limits, limits: Limits) -> Result<(), Ended> {
        let conn = self.conn()?;
        limits::write(conn, &limits)?;
        let changed = before.named().into_iter().zip(limits.named()).filter(|(before, after)| before != after);
        let changed: Vec<_> = changed
            .map(|((name, before), (_, after))| vec![words(format!("{name} from ")), before, words(" to "), after])
            .collect();
        if !changed.is_empty() {
            let active = batch.active().map(|active| &active.record);
            history::add(conn, batch.meta(), Happened::LimitsSet, active, Detail::list(changed))?;
        }
        batch.set_limits(limits);
        Ok(())
    }
}
