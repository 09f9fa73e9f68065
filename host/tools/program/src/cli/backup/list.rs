//! `telegraft backup list`: what can be restored from scheduled backups, of one machine or of whole clusters.

use std::path::Path;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};
use telegraft_backup::names::Kept;
use telegraft_cli_base::{
    failure::Failure,
    output::{Output, counted},
};
use telegraft_directory::records::counts;
use telegraft_proto::internal::Tenure;
use telegraft_restore::{
    points::{Moment, Past, time},
    scheduled::{Folder, LISTED_AT_ONCE, Written},
};

use super::{
    failures::{failure_of, plain, unusable},
    records::listed,
};

/// Shows what can be restored from `backups.folder`, or from the folder of one machine in it.
///
/// # Errors
///
/// If the folder cannot be read, or has no backups.
pub async fn run(place: &Path, output: Output) -> Result<(), Failure> {
    let folder = if place.is_file() { None } else { Folder::open(place).await.map_err(|why| unusable(&why))? };
    let Some(folder) = folder else { return of_machine(place, output).await };
    let mut clusters = Vec::new();
    for cluster in folder.clusters() {
        let written = folder.of_cluster(Some(cluster)).await.map_err(failure_of)?;
        clusters.push(of_cluster(&written, output).await.map_err(|why| unusable(&why))?);
    }
    if output.json { output.json(&json!({ "clusters": clusters })) } else { Ok(()) }
}

async fn of_machine(folder: &Path, output: Output) -> Result<(), Failure> {
    let mut table = output.table(&["origin", "from", "to", "backups"]);
    let mut ranges = Vec::new();
    let mut unreadable = Vec::new();
    for past in Past::all_in(folder).await.map_err(|why| unusable(&why))? {
        let (found, errors) = past.ranges().await;
        unreadable.extend(errors);
        for (from, to) in found {
            let within = past.backups.iter().filter(|kept| (from.index..=to.index).contains(&kept.index));
            let backups: Vec<String> = within.map(Kept::name).collect();
            table.add_row([past.origin.clone(), from.to_string(), to.to_string(), backups.len().to_string()]);
            ranges.push(json!({ "origin": past.origin, "from": from.json(), "to": to.json(), "backups": backups }));
        }
    }
    if output.json {
        return output.json(&json!({ "ranges": ranges, "unreadable": unreadable }));
    }
    output.print_table(&table);
    unreadable.iter().for_each(|why| output.line(why));
    Ok(())
}

/// What can be restored of one machine, for the time in which it had one name.
struct Line {
    tenure: Tenure,
    /// The first and the last moment of each range that can be restored.
    ranges: Vec<(Moment, Moment)>,
    /// Why some files cannot be read.
    unreadable: Vec<String>,
}

async fn line(written: &Written<'_>, tenure: Tenure) -> anyhow::Result<Line> {
    let mut pasts = written.pasts(tenure.group).await?;
    // The folder of the present name comes first. That of a former name counts only until the present one has a backup.
    pasts.sort_by_key(|(name, _)| *name != tenure.name);
    let (ranges, unreadable) = match pasts.first() {
        Some((_, past)) => past.ranges().await,
        None => Default::default(),
    };
    Ok(Line { tenure, ranges, unreadable })
}

/// Says how a machine has lost the name of `tenure`; empty if it still has the name. `all` is sorted by the end of each
/// tenure, with those that have not ended last, so the first later tenure of the same group has the machine's next
/// name.
fn end_of(tenure: &Tenure, all: &[Tenure]) -> String {
    if tenure.until_us == 0 {
        return String::new();
    }
    let at = time(tenure.until_us);
    match all.iter().find(|one| one.group == tenure.group && (one.until_us == 0 || one.until_us > tenure.until_us)) {
        Some(next) => format!("renamed to {} at {at}", plain(&next.name)),
        None => format!("dropped or replaced at {at}"),
    }
}

/// Returns the JSON of one cluster. Without `--json`, also prints its table.
async fn of_cluster(written: &Written<'_>, output: Output) -> anyhow::Result<Value> {
    let present = written.machines(None);
    let records = written.records.as_ref();
    let count = counted(present.len() as u64, "machine");
    let ended = records.iter().flat_map(|records| &records.tenures).filter(|tenure| tenure.until_us > 0).cloned();
    let lines = stream::iter(present.into_iter().chain(ended)).map(|tenure| line(written, tenure));
    let lines: Vec<Line> = lines.buffered(LISTED_AT_ONCE).try_collect().await?;
    let mut table = output.table(&["machine", "origin", "from", "to", "note"]);
    let mut machines = Vec::new();
    for Line { tenure, ranges, unreadable } in &lines {
        let Tenure { name, group, from_us, until_us, .. } = tenure;
        let origin = format!("{}.{group}", written.cluster);
        let time_if_known = |at: u64| (at > 0).then(|| time(at));
        let end = records.map(|records| end_of(tenure, &records.tenures)).unwrap_or_default();
        let spans = ranges.iter().map(|(from, to)| [from.to_string(), to.to_string()]);
        for [from, to] in spans.chain(ranges.is_empty().then(|| ["no backup".to_owned(), String::new()])) {
            table.add_row([plain(name), plain(&origin), from, to, end.clone()]);
        }
        let ranges: Vec<_> = ranges.iter().map(|(from, to)| json!({ "from": from.json(), "to": to.json() })).collect();
        machines.push(json!({
            "name": name, "origin": origin, "since": time_if_known(*from_us), "until": time_if_known(*until_us), "ranges": ranges,
            "unreadable": unreadable,
        }));
    }
    let name = records.map(|records| &records.name);
    let saved = written.files.last().map(|file| time(file.time_us));
    if !output.json {
        let named = name.map(|name| format!(" ({})", plain(name))).unwrap_or_default();
        output.line(&format!("the cluster {}{named} has {count}", plain(written.cluster)));
        output.line(&match records.zip(saved.as_ref()) {
            Some((records, saved)) => format!("its records of {saved} have {}\n", listed(&counts(records))),
            None => "it has saved no records, so some of these machines may have been dropped\n".to_owned(),
        });
        output.print_table(&table);
        lines.iter().flat_map(|line| &line.unreadable).for_each(|why| output.line(why));
        output.line("");
    }
    Ok(json!({
        "origin": written.cluster, "name": name, "records": records.map(counts), "records_time": saved, "machines": machines,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interim_name_of_a_restore_is_shown_as_renamed() {
        let all = [("main", 1, 5), ("main.restored", 2, 5), ("main", 2, 0)].map(|(name, group, until_us)| Tenure {
            name: name.to_owned(),
            group,
            until_us,
            ..Tenure::default()
        });
        let ends = all.each_ref().map(|tenure| end_of(tenure, &all));
        let at = time(5);
        assert_eq!(ends, [format!("dropped or replaced at {at}"), format!("renamed to main at {at}"), String::new()]);
    }
}
