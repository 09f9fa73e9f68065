//! Finds the backups that a former machine has lost. A backup that is gone leaves no damaged file, and such a machine
//! gets no new one. So each verdict names the backups that the next check must find.

use std::collections::BTreeSet;

use telegraft_object_store::verdict::Verdict;

/// Completes the `verdict` on a former machine, whose folder has the backups with the names `listed`.
///
/// The removal of a damaged backup is no loss, because that is how an operator ends the report of its damage.
pub(crate) fn note_losses(verdict: &mut Verdict, earlier: &Verdict, listed: &BTreeSet<String>) {
    // The earlier check may be from when the machine still got backups. Their names begin with their times.
    let newest_known = earlier.lasting_backups.iter().chain(&earlier.lost_backups).max();
    let is_newer = |name: &String| Some(name) > newest_known && !earlier.damaged.contains_key(name);
    let is_superseded = listed.iter().any(is_newer);
    let lasting = (!is_superseded).then_some(&earlier.lasting_backups).into_iter().flatten();
    verdict.lost_backups =
        lasting.chain(&earlier.lost_backups).filter(|name| !listed.contains(*name)).cloned().collect();
    verdict.lasting_backups = listed.iter().filter(|name| !verdict.damaged.contains_key(*name)).cloned().collect();
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(text: &str) -> BTreeSet<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn a_backup_is_lost_until_it_is_back_unless_a_newer_one_has_superseded_it() {
        for (case, lasting, lost_before, listed, lost) in [
            ("nothing has changed", "1 2", "", "1 2", ""),
            ("all are gone", "1 2", "", "", "1 2"),
            ("an older one is gone", "1 2", "", "2", "1"),
            ("the newest one is gone", "2", "", "1", "2"),
            ("superseded", "2", "", "3", ""),
            ("still lost", "2", "1", "2", "1"),
            ("back", "1", "2", "1 2", ""),
        ] {
            let earlier =
                Verdict { lasting_backups: names(lasting), lost_backups: names(lost_before), ..Verdict::default() };
            let mut verdict = Verdict::default();
            note_losses(&mut verdict, &earlier, &names(listed));
            assert_eq!((verdict.lost_backups, verdict.lasting_backups), (names(lost), names(listed)), "{case}");
        }
    }
}
