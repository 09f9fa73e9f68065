//! The check of the files of a cluster's records, and of the modules that they name.

use prost::bytes::Bytes;
use telegraft_directory::records::{self, RecordsFileError};
use telegraft_object_store::{
    Location,
    names::{RECORDS_FOLDER, RecordsFile, records_location},
    verdict::Verdict,
};
use telegraft_ports::Digest;

use super::{Checker, Examined, ModuleFindings, Pace};

/// Reads all records of a `cluster` in the location of all machines. Returns the verdict without the time of the check,
/// or `None` if there are no records.
///
/// # Errors
///
/// Like [`Checker::run`].
pub async fn check_records(
    root: &Location,
    cluster: &str,
    modules: &mut ModuleFindings,
    pace: Pace,
) -> anyhow::Result<Option<Verdict>> {
    let place = records_location(root);
    let mut checker = Checker::new(&place, cluster, modules, pace);
    let names = list_records(&place, cluster).await?;
    let mut unreadable_name = None;
    for name in &names {
        match checker.read_records(name).await? {
            Ok(digests) => {
                if let Err(flaw) = checker.examine_modules(digests).await? {
                    checker.note(name.clone(), flaw);
                }
            }
            Err(flaw) => {
                checker.note(name.clone(), flaw);
                unreadable_name = Some(name);
            }
        }
    }
    let mut verdict = Verdict { machine: RECORDS_FOLDER.to_owned(), ..checker.verdict };
    if !verdict.damaged.is_empty() {
        // A file that was removed meanwhile is no damage, and neither are the modules that have gone with it.
        let remaining_names = list_records(&place, cluster).await?;
        verdict.damaged.retain(|name, _| remaining_names.contains(name));
        // A restore needs the newest file, but only warns of a module that it lacks.
        verdict.is_newest_damaged = unreadable_name
            .is_some_and(|name| remaining_names.last() == Some(name) && verdict.damaged.contains_key(name));
    }
    Ok((!names.is_empty()).then_some(verdict))
}

/// The names of the files of a cluster's records, the oldest first.
async fn list_records(place: &Location, cluster: &str) -> anyhow::Result<Vec<String>> {
    let listed = place.list_after(cluster).await?;
    Ok(RecordsFile::all_of_cluster(&listed, cluster).iter().map(RecordsFile::name).collect())
}

impl Checker<'_> {
    /// Reads one file of records. Returns the modules that it names.
    async fn read_records(&self, name: &str) -> Examined<Vec<Digest>> {
        let judge = |content: Bytes| match records::decode(&content) {
            Ok(saved) => Some(Ok(records::modules(&saved).into_iter().collect())),
            Err(later @ RecordsFileError::Later) => Some(Err(later)),
            Err(RecordsFileError::Damaged) => None,
        };
        match self.read_and_judge(self.location, name, judge).await? {
            Ok(digests) => Ok(Ok(digests.map_err(|later| anyhow::anyhow!("{name} cannot be used: {later}"))?)),
            Err(flaw) => Ok(Err(flaw)),
        }
    }
}
