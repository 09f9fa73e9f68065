//! The cluster's records: fetches them for a backup, sends them back, and says what has become of them.

use std::{collections::BTreeMap, time::Duration};

use bytes::{Bytes, BytesMut};
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::Connection,
    failure::Failure,
    machines,
    operation::Operation,
    output::{Output, counted},
    safe_text::one_line,
    streams::stderr_line,
};
use telegraft_directory::{ClusterFeature, records};
use telegraft_object_store::verdict::Verdict;
use telegraft_proto::{
    internal::ClusterRecords,
    v1::{RecordsPart, RestoredRecord, RestoredRecords, SaveRecords, records_client::RecordsClient, restored_record},
};
use telegraft_restore::records::is_of_prefix;
use tonic::{Code, transport::Channel};

use crate::cli::many::abbreviate_names;

/// What a backup without the records lacks.
pub const NO_RECORDS_NOTE: &str = "this backup has no tokens, roles, grants, signers, templates, webhooks, destinations, secrets or \
                             default limits: a new cluster needs its own";

/// Default deadline of restoring the records, which include modules.
const TIMEOUT: Duration = Duration::from_secs(600);
/// Bytes of the records in one message.
const PART_BYTES: usize = 256 << 10;

fn client(connection: &Connection) -> RecordsClient<Channel> {
    RecordsClient::new(connection.channel.clone()).max_decoding_message_size(usize::MAX)
}

/// Fetches the cluster's records, encoded and decoded. `None`, after a note, if the caller lacks the permission or the
/// hosts' release cannot save records.
///
/// # Errors
///
/// Returns any other refusal.
pub async fn fetch(connection: &Connection, survivor: bool) -> Result<Option<(Bytes, ClusterRecords)>, Failure> {
    let failed = |status| Failure::from_read_status("the backup of the cluster's records", &status);
    let request = SaveRecords {
        survivor,
        with_revisions: true,
        with_configuration: true,
        with_authority: true,
        with_access_control: true,
    };
    let mut parts = match client(connection).save(connection.request(request)).await {
        Ok(parts) => parts.into_inner(),
        Err(status) => {
            let why = match status.code() {
                Code::PermissionDenied | Code::Unauthenticated => "they need the permission `access`",
                Code::Unimplemented | Code::FailedPrecondition => "they are saved when all hosts run this version",
                _ => return Err(failed(status)),
            };
            stderr_line(format_args!("note: the backup leaves out the cluster's records, such as its tokens: {why}"));
            return Ok(None);
        }
    };
    let mut file = BytesMut::new();
    while let Some(part) = parts.message().await.map_err(failed)? {
        file.extend_from_slice(&part.data);
    }
    let file = file.freeze();
    let saved = records::decode(&file).map_err(|bad| Failure::refused(format!("no backup was written: {bad}")))?;
    if saved.webhooks.iter().any(|webhook| webhook.key_id.is_empty()) {
        stderr_line(
            "note: the backup has the URLs and secrets of webhooks unencrypted, because the host has no `secrets.key_file`",
        );
    }
    Ok(Some((file, saved)))
}

/// Marks a new cluster as a copy, so that it holds the machines that are created in it. Does nothing if the hosts'
/// release cannot hold machines.
///
/// # Errors
///
/// Returns the cluster's refusal.
pub async fn mark_as_copy(connection: &Connection) -> Result<(), Failure> {
    if !ClusterFeature::Holds.is_enabled_at(machines::cluster_facts(connection).await?.feature_level) {
        return Ok(());
    }
    let part = RecordsPart { data: records::encode(&ClusterRecords::default()), replace: false, is_copy: true };
    let request = connection.request(futures::stream::iter([part]));
    Operation::repeatable("holding new machines").run(client(connection).restore(request)).await.map(drop)
}

/// The numbers of records, for people.
pub fn describe_counts(counts: &BTreeMap<String, u64>) -> String {
    let all: Vec<String> = counts.iter().map(|(kind, count)| counted(*count, &one_line(kind))).collect();
    if all.is_empty() { "no tokens or other entries".to_owned() } else { all.join(", ") }
}

/// What has become of the records that were sent.
#[derive(Default)]
pub struct RecordsReport(RestoredRecords);

impl RecordsReport {
    /// Restores records, and adds the results.
    ///
    /// # Errors
    ///
    /// Returns the cluster's refusal of all of them.
    pub async fn send(
        &mut self,
        connection: &Connection,
        saved: &ClusterRecords,
        replace: bool,
    ) -> Result<(), Failure> {
        if records::counts(saved).is_empty() && saved.endings.is_empty() {
            return Ok(());
        }
        let file = records::encode(saved);
        let parts: Vec<_> = file
            .chunks(PART_BYTES)
            .map(|part| RecordsPart { data: file.slice_ref(part), replace, is_copy: false })
            .collect();
        let request = connection.request_within(futures::stream::iter(parts), TIMEOUT);
        let done =
            Operation::repeatable("restoring the cluster's records").run(client(connection).restore(request)).await?;
        self.0.records.extend(done.records);
        self.0.missing_keys.extend(done.missing_keys);
        Ok(())
    }

    /// Takes the webhooks of prefixes out of these records, and reports them with this reason.
    pub fn leave_out_webhooks_of_prefixes(&mut self, saved: &mut ClusterRecords, reason: &str) {
        let left_out = saved.webhooks.iter().filter(|webhook| is_of_prefix(webhook));
        self.0.records.extend(left_out.filter_map(|webhook| webhook.record.as_ref()).map(|record| RestoredRecord {
            kind: records::WEBHOOK.to_owned(),
            name: record.name.clone(),
            result: restored_record::Result::Kept.into(),
            reason: reason.to_owned(),
        }));
        saved.webhooks.retain(|webhook| !is_of_prefix(webhook));
    }

    fn with_result(&self, wanted: restored_record::Result) -> impl Iterator<Item = &RestoredRecord> {
        self.0.records.iter().filter(move |record| record.result() == wanted)
    }

    /// The report for programs.
    pub fn json(&self) -> Value {
        let one = |record: &RestoredRecord| {
            let result = record.result().as_str_name().trim_start_matches("RESULT_").to_lowercase();
            json!({ "kind": record.kind, "name": record.name, "result": result, "reason": record.reason })
        };
        json!({ "results": self.0.records.iter().map(one).collect::<Vec<_>>(), "missing_keys": self.0.missing_keys })
    }

    /// Prints the report for people.
    pub fn print(&self, output: Output) {
        use restored_record::Result::{Added, Kept, Replaced, Same};
        for (result, words) in [(Added, "restored"), (Replaced, "replaced"), (Same, "the cluster already had")] {
            let mut counts = BTreeMap::new();
            self.with_result(result).for_each(|record| *counts.entry(record.kind.clone()).or_default() += 1);
            if !counts.is_empty() {
                output.line(&format!("{words} {}", describe_counts(&counts)));
            }
            if result == Same {
                continue;
            }
            for kind in counts.keys() {
                let names: Vec<&str> = self
                    .with_result(result)
                    .filter(|record| record.kind == *kind)
                    .map(|record| &*record.name)
                    .collect();
                output.line(&format!("  {}", one_line(&format!("{kind}: {}", abbreviate_names(names.into_iter())))));
            }
        }
        if self.with_result(Added).chain(self.with_result(Replaced)).any(|record| record.kind == records::WEBHOOK) {
            output.line("the webhooks send nothing of a restored machine until it is released");
        }
        for record in
            self.with_result(Replaced).chain(self.with_result(Same)).filter(|record| !record.reason.is_empty())
        {
            output.line(&one_line(&record.reason));
        }
        let named = |record: &RestoredRecord| one_line(&format!("the {} {}", record.kind, record.name)).into_owned();
        let (differing, left_out): (Vec<_>, Vec<_>) =
            self.with_result(Kept).partition(|record| record.reason.is_empty());
        if !differing.is_empty() {
            let names: Vec<String> = differing.into_iter().map(named).collect();
            let names = abbreviate_names(names.iter().map(String::as_str));
            output.line(&format!(
                "not restored, because the cluster has its own: {names}\n  --records --replace overwrites these"
            ));
        }
        for record in left_out {
            output.line(&format!("not restored: {}, because {}", named(record), one_line(&record.reason)));
        }
        if !self.0.missing_keys.is_empty() {
            stderr_line(format_args!(
                "warning: the host lacks the key {} of restored secrets, so calls with these wait. Add it to `secrets.key_file` on \
                 all hosts; if it is lost, set the secrets again",
                one_line(&self.0.missing_keys.join(" and the key "))
            ));
        }
    }

    /// A line for each record that the cluster has refused.
    pub fn refused(&self) -> Vec<String> {
        let line = |record: &RestoredRecord| format!("the {} {}: {}", record.kind, record.name, record.reason);
        self.with_result(restored_record::Result::Refused).map(|record| one_line(&line(record)).into_owned()).collect()
    }
}

/// A line for each file of records that a check has found damaged.
pub fn describe_damaged_records(verdict: &Verdict) -> impl Iterator<Item = String> {
    verdict.damaged.iter().map(|(file, why)| format!("the records {file} cannot be used: {why}"))
}
