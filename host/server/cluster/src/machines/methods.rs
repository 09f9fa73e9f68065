//! Which methods a machine's active module has, and when this replica can tell.

use std::time::Duration;

use telegraft_directory::MAIN_NAME;
use telegraft_proto::MACHINE_METADATA;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_replica::group::status::ReplicaStatus;

use super::resolved::ResolvedMachine;

impl ResolvedMachine {
    /// Whether a method of the active module is a read.
    ///
    /// # Errors
    ///
    /// Fails if there is no such method, or if this host cannot tell within `timeout`.
    pub async fn is_query(&self, method: &str, timeout: Option<Duration>) -> Result<bool, Refusal> {
        if let Ok(is_query) = self.is_query_locally(method) {
            return Ok(is_query);
        }
        self.until_set_up(self.writes.deadline(timeout)).await?;
        self.find_or_catch_up(timeout, || self.is_query_locally(method)).await
    }

    /// Like [`Self::is_query`], from what this replica has applied so far.
    fn is_query_locally(&self, method: &str) -> Result<bool, Refusal> {
        // Writes are forwarded to the leader even if this machine has halted, and reads if it waits for a change of the
        // engine. But its module may be outdated, so this host cannot tell which methods exist and which are reads.
        let is_query = || self.reader.active().and_then(|active| active.is_query(method));
        match self.group.status.current() {
            ReplicaStatus::Waits(_, why) if is_query().is_none() => return Err(self.halted_refusal(&why)),
            ReplicaStatus::Halted(why) | ReplicaStatus::Unusable(why) | ReplicaStatus::Forked(why)
                if is_query() != Some(false) =>
            {
                return Err(self.halted_refusal(&why));
            }
            _ => {}
        }
        let unimplemented = |message: String| Err(Refusal::new(Cause::NotServed, message));
        let of_machine = || match self.host.machine_name(self.group.id) {
            main if main == MAIN_NAME => {
                format!("the machine {main} (the header `{MACHINE_METADATA}` or --machine names another)")
            }
            other => format!("the machine {other}"),
        };
        let Some(active) = self.reader.active() else {
            self.group.check_first_state()?;
            return unimplemented(format!(
                "this host has no method `{method}`, and in {} no module is active: upload and activate one",
                of_machine()
            ));
        };
        match active.is_query(method) {
            Some(query) => Ok(query),
            None => unimplemented(format!(
                "neither this host nor the active module `{}` of {} has a method `{method}`",
                active.record.name,
                of_machine()
            )),
        }
    }
}
