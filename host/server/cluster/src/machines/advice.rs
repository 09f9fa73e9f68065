//! The command that an operator can run when a machine's data cannot be rebuilt.

use std::path::Path;

/// The end of a sentence that says how to replace a machine by its backup. `backups_folder` is empty if the host writes
/// no scheduled backups.
pub(super) fn restore_advice(backups_folder: &Path, name: &str) -> String {
    let source = if backups_folder.as_os_str().is_empty() {
        "FILE".to_owned()
    } else {
        format!("{} --machine {name} --at latest", shell_word(backups_folder))
    };
    format!(
        "restore a backup, which loses the writes that it lacks: `telegraft restore {source} --into {name} --replace \
         --force` (docs/operating/repair/damaged-data.md)"
    )
}

/// A path as one word of a shell's command line.
fn shell_word(path: &Path) -> String {
    let text = path.display().to_string();
    let is_plain = text.chars().all(|letter| letter.is_ascii_alphanumeric() || "/._-:".contains(letter));
    if is_plain { text } else { format!("'{}'", text.replace('\'', r"'\''")) }
}
