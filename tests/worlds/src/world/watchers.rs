//! Live reads. Their clients stay through all episodes, and never ask again by themselves.
//!
//! Some watch the alarms that have fired. That list only grows, and each item has its index, so the final list tells
//! what a read at any index would have returned. The others watch the key of each name, through its renames, drops and
//! restores. At the end, each has the result of a fresh read.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    time::Duration,
};

use anyhow::{Result, ensure};
use prost::{Message as _, bytes::Bytes};
use telegraft_client::{Client, Code, Consistency};
use telegraft_proto::beacon::FiredReply;
use telegraft_tests::alarms::once_and_not_early;
use tokio::{sync::Notify, time::sleep};

use super::stage::Stage;
use crate::plan::Feature;

/// The read of the alarms that have fired.
pub const FIRED: &str = "beacon.v1.Beacon/Fired";

/// One live read.
pub struct Watcher {
    stage: Rc<Stage>,
    client: Client,
    method: &'static str,
    request: Bytes,
    /// All results with their indexes. A rejection has its code.
    results: RefCell<Vec<(u64, Result<Bytes, Code>)>>,
    /// Set if the hosts are of a release without live reads.
    is_unserved: Cell<bool>,
    is_checked: Notify,
}

impl Watcher {
    pub fn start(stage: &Rc<Stage>, all: &Client, machine: &str, method: &'static str, request: Bytes) -> Rc<Self> {
        // Fresh reads have a client of their own, so that the live one learns nothing from them.
        let client = all.machine(machine);
        let (results, is_unserved, is_checked) = Default::default();
        let watcher = Rc::new(Self { stage: stage.clone(), client, method, request, results, is_unserved, is_checked });
        stage.spawn(watcher.clone().watch(all.machine(machine)));
        watcher
    }

    async fn watch(self: Rc<Self>, client: Client) -> Result<()> {
        let mut reads = client.live();
        let read = reads.add_bytes(self.method, self.request.clone());
        loop {
            let next = tokio::select! {
                biased;
                () = self.is_checked.notified() => return Ok(()),
                next = reads.next() => next,
            };
            match next {
                Ok(index) => {
                    let result = reads.get_bytes(&read).map(|result| (index, result.map_err(|error| error.code)));
                    self.results.borrow_mut().extend(result);
                }
                Err(error) if error.code == Code::Unimplemented => {
                    self.is_unserved.set(true);
                    return Ok(());
                }
                // The name may have no machine for now.
                Err(_) => sleep(Duration::from_secs(2)).await,
            }
        }
    }

    /// Waits until the newest result is that of a fresh read, if the machine `exists`. Then ends the live read.
    pub async fn finish(&self, exists: bool) -> Result<()> {
        let is_current = async || {
            let fresh = self.client.with_consistency(Consistency::Linearizable);
            let fresh = fresh.read_bytes(self.method, self.request.clone()).await;
            let fresh = fresh.map(|reply| reply.payload).map_err(|error| error.code);
            let live = self.results.borrow().last().map(|(_, result)| result.clone());
            ensure!(
                self.is_unserved.get() || live.as_ref() == Some(&fresh),
                "{} has {live:?} instead of {fresh:?}",
                self.method
            );
            Ok(())
        };
        if exists {
            self.stage.until("a live read is stale", is_current).await?;
        }
        self.is_checked.notify_one();
        if self.results.borrow().len() > 1 {
            self.stage.occurs(Feature::LiveResult);
        }
        if self.method == FIRED { self.check_firings() } else { Ok(()) }
    }

    fn check_firings(&self) -> Result<()> {
        let results = self.results.borrow();
        ensure!(results.is_sorted_by_key(|(index, _)| *index), "a live read has gone back");
        let firings = |result: &Result<Bytes, Code>| {
            FiredReply::decode(result.clone().unwrap_or_default()).map(|reply| reply.firings)
        };
        let Some((_, last)) = results.last() else { return Ok(()) };
        let all = firings(last)?;
        once_and_not_early(&all)?;
        for (index, result) in results.iter() {
            let expected = &all[..all.partition_point(|firing| firing.index <= *index)];
            ensure!(firings(result)? == expected, "the live result at {index} is not that of a read there");
        }
        Ok(())
    }
}
