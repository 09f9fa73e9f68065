//! Reads and checks the archived entries of a machine, for a replay and for the checks of a location.

use anyhow::ensure;
use telegraft_machine::Segment;
use telegraft_object_store::{
    Location,
    bundles::{ArchivedLog, BundleCache, SegmentCopy},
    names::SegmentFile,
    shared::read_module,
};

/// Reads one copy of a segment, checks it against its name, and adds the modules that it only names. `machine` is the
/// location of the machine's backups.
///
/// # Errors
///
/// If the copy or one of these modules cannot be read, or is damaged.
pub async fn read_segment(
    machine: &Location,
    origin: &str,
    log: &ArchivedLog,
    copy: &SegmentCopy,
) -> anyhow::Result<Segment> {
    let expected_origin = origin.to_owned();
    let mut segment = log.open(copy).await?.read_blocking(move |file| Segment::read(file, &expected_origin)).await??;
    ensure!(
        SegmentFile::new(segment.indexes(), segment.time_us()) == copy.segment(),
        "it has other entries than its name says"
    );
    for digest in segment.take_shared() {
        segment.add_module(read_module(machine, origin, digest).await?);
    }
    Ok(segment)
}

/// Reads the entries of one origin that are in bundles and in no segment yet. Says why some of them cannot be used.
/// [`Checker`](crate::check::Checker) reads the segments themselves.
///
/// # Errors
///
/// If the archive cannot be listed.
pub async fn check_bundled_entries(
    machine: &Location,
    origin: &str,
    bundles: &BundleCache,
) -> anyhow::Result<Vec<String>> {
    let log = ArchivedLog::list(machine, origin, bundles).await?;
    let mut failures = Vec::new();
    for copy in bundled_only(&log) {
        if let Err(error) = read_segment(machine, origin, &log, copy).await {
            failures.push((copy.name(), error));
        }
    }
    if !failures.is_empty() {
        // A part that a segment has replaced meanwhile is no damage.
        let now = ArchivedLog::list(machine, origin, bundles).await?;
        let needed: Vec<String> = bundled_only(&now).into_iter().map(SegmentCopy::name).collect();
        failures.retain(|(name, _)| needed.contains(name));
    }
    let described = failures.into_iter().map(|(name, error)| format!("the segment {name} cannot be used: {error:#}"));
    Ok(log.damage.iter().cloned().chain(described).collect())
}

/// The parts of bundles that end after the last segment.
fn bundled_only(log: &ArchivedLog) -> Vec<&SegmentCopy> {
    let files = log.copies.iter().filter(|copy| matches!(copy, SegmentCopy::File(_)));
    let segments_through = files.map(|copy| copy.segment().last).max().unwrap_or(0);
    log.copies.iter().filter(|copy| copy.segment().last > segments_through).collect()
}
