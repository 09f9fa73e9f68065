//! The command that a message prints if a host cannot continue with the data in its folder.

use std::path::Path;

use telegraft_ports::anchor;

/// The runbook for a data folder that is missing, hidden, outdated, or another host's.
pub const RUNBOOK: &str = "docs/operating/repair/wrong-disk.md";

/// The command that sets aside the data in `data_dir`, after which its host joins as a new one. The command is always
/// safe, because it deletes nothing, and refuses if a machine needs the host. `other_host` is the client address of
/// another member.
pub fn replace_command(data_dir: &Path, other_host: Option<&str>) -> String {
    let name = anchor::name_of(data_dir);
    let name = std::path::absolute(&name).unwrap_or(name);
    format!(
        "`telegraft host repair --replace --data-dir {} --host {}`",
        quoted_for_shell(&name.to_string_lossy()),
        other_host.unwrap_or("OTHER-HOST:7400")
    )
}

fn quoted_for_shell(word: &str) -> String {
    if word.chars().all(|character| character.is_ascii_alphanumeric() || "/._-".contains(character)) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_can_be_pasted_into_a_shell() {
        assert_eq!(
            replace_command(Path::new("/srv/ada's disk"), Some("10.0.0.1:7400")),
            r"`telegraft host repair --replace --data-dir '/srv/ada'\''s disk' --host 10.0.0.1:7400`"
        );
    }
}
