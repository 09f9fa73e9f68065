//! What an operation is given: its cast, and a fault that it lets begin and end.

use anyhow::Result;

use super::{
    cast::Cast,
    conditions,
    faults::Faults,
    hosts::{HEAL_AFTER, Hosts},
    operator::Operator,
    stage::Stage,
};
use crate::plan::Fault;

pub struct Episode<'a> {
    pub stage: &'a Stage,
    pub hosts: &'a Hosts,
    pub operator: &'a Operator,
    pub faults: &'a Faults,
    pub fault: Fault,
    pub cast: Cast,
}

impl Episode<'_> {
    /// Does some work. The fault begins a second earlier, or at about the same time, and lasts.
    pub async fn with_fault<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        let members = self.hosts.members();
        let victims: Vec<u8> = self.cast.victims.iter().copied().filter(|host| members.contains(host)).collect();
        let work = async {
            self.stage.pause(1_000..1_001).await;
            if self.fault == Fault::Lost {
                // The work meets the moves of the host's replicas.
                tokio::time::sleep(HEAL_AFTER).await;
                self.stage.pause(0..2_000).await;
            }
            work.await
        };
        let (begun, done) = tokio::join!(self.faults.begin(self.fault, &victims), work);
        begun.map(|()| done)
    }

    /// Like [`Self::with_fault`], and ends the fault a little later.
    pub async fn during_fault<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        let done = self.with_fault(work).await?;
        self.stage.pause(500..2_000).await;
        self.end_fault().await.map(|()| done)
    }

    /// Checks that a machine which the fault keeps from serving has a condition.
    pub async fn check_conditions(&self) -> Result<()> {
        if !self.hosts.has_conditions() {
            return Ok(());
        }
        let members = self.hosts.members();
        let mut untouched = self.faults.harm().untouched;
        untouched.retain(|host| members.contains(host));
        let host = self.stage.pick(if untouched.is_empty() { &members } else { &untouched });
        conditions::check_failing_machines(self.stage, self.operator, &members, host).await
    }

    /// Does that, and ends the fault.
    pub async fn end_fault(&self) -> Result<()> {
        self.check_conditions().await?;
        self.faults.end()?;
        if self.fault == Fault::Full {
            // The hosts learn of each other's free space.
            self.stage.pause(3_000..3_001).await;
        }
        Ok(())
    }
}
