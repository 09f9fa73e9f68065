//! Checks the manual's code examples that quote a tested file, so that they cannot become outdated.
//!
//! A line `<!-- excerpt of PATH -->` before a code block says that the block is a part of that file.

use std::fs;

use anyhow::{Context, Result, ensure};

use crate::tree::{ensure_none, files, root};

/// The lines of a text without their indentation, which an excerpt may change.
fn without_indentation<'t>(lines: impl Iterator<Item = &'t str>) -> String {
    lines.map(str::trim_start).collect::<Vec<_>>().join("\n")
}

#[test]
fn each_excerpt_in_the_manual_is_a_part_of_its_file() -> Result<()> {
    let mut outdated = Vec::new();
    let mut excerpt_count = 0;
    for (page, path) in files()?.into_iter().filter(|(name, _)| name.ends_with(".md")) {
        let text = fs::read_to_string(path)?;
        for after_mark in text.split("\n<!-- excerpt of ").skip(1) {
            let (source, rest) =
                after_mark.split_once(" -->\n```").with_context(|| format!("{page}: no code block"))?;
            let block_lines = rest.lines().skip(1).take_while(|line| *line != "```");
            let excerpt = without_indentation(block_lines);
            let source_text = fs::read_to_string(root().join(source)).with_context(|| format!("{page}: {source}"))?;
            if !without_indentation(source_text.lines()).contains(&excerpt) {
                outdated.push(format!("{page}: {source} does not have\n{excerpt}"));
            }
            excerpt_count += 1;
        }
    }
    ensure!(excerpt_count > 0, "the manual has no excerpts");
    ensure_none("outdated excerpts", &outdated)
}
