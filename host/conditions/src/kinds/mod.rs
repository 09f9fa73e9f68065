//! All kinds of conditions, in one file for each area. A kind must be in its file's `KINDS`.

pub mod backups;
pub mod command;
pub mod controllers;
pub mod hosts;
pub mod machines;
pub mod modules;
pub mod placement;
pub mod projects;
pub mod replicas;
pub mod security;

use crate::kind::Kind;

/// All kinds.
pub fn all() -> impl Iterator<Item = &'static Kind> {
    of_hosts().chain(command::KINDS.iter().copied())
}

/// The kinds that hosts report. Each has a series of the metric `telegraft_condition`.
pub fn of_hosts() -> impl Iterator<Item = &'static Kind> {
    [
        hosts::KINDS,
        replicas::KINDS,
        machines::KINDS,
        placement::KINDS,
        controllers::KINDS,
        backups::KINDS,
        security::KINDS,
        projects::KINDS,
        modules::KINDS,
    ]
    .into_iter()
    .flatten()
    .copied()
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, fs, path::Path};

    use super::*;

    fn crate_folder() -> &'static Path {
        Path::new(env!("CARGO_MANIFEST_DIR"))
    }

    #[test]
    fn each_kind_has_a_name_of_its_own_that_fits_a_label() {
        let mut names = BTreeSet::new();
        for Kind { name, .. } in all() {
            assert!(names.insert(name), "two kinds have the name {name}");
            assert!(name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_'), "{name} is not in snake_case");
        }
    }

    #[test]
    fn each_constant_is_listed_under_its_own_name() {
        let mut declared = BTreeSet::new();
        for file in fs::read_dir(crate_folder().join("src/kinds")).unwrap() {
            let source = fs::read_to_string(file.unwrap().path()).unwrap();
            let constants = source.lines().filter_map(|line| line.strip_prefix("pub const ")?.split_once(": Kind ="));
            declared.extend(constants.map(|(constant, _)| constant.to_lowercase()));
        }
        let listed: BTreeSet<String> = all().map(|kind| kind.name.to_owned()).collect();
        assert_eq!(Vec::from_iter(declared.symmetric_difference(&listed)), Vec::<&String>::new());
    }

    #[test]
    fn each_kind_has_whole_sentences_and_a_runbook_that_exists() {
        for Kind { name, summary, action, runbook, .. } in all() {
            assert!(summary.ends_with('.') && action.ends_with('.'), "{name} lacks a whole sentence");
            let page = runbook.split_once('#').map_or(*runbook, |(page, _)| page);
            assert!(crate_folder().join("../..").join(page).is_file(), "{name} names {page}, which does not exist");
        }
    }
}
