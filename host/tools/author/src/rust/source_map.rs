//! Finds the place of an instruction in the sources, by the module's DWARF, and writes the line tables that hosts read.
//! `host/wasm/src/stack.rs` describes their format.
//!
//! A table has only the author's own frames, and only the instructions at which a call can end. That is a small part of
//! the DWARF.

use std::{
    collections::{BTreeSet, HashMap},
    fmt::Write as _,
};

use addr2line::{
    Context,
    gimli::{self, AttributeValue, Dwarf, EndianSlice, LittleEndian},
};

use super::linked::LinkedModule;

/// Maximum bytes of a function's name with its table. Hosts ignore all names of a module with a longer one.
const NAME_BYTES_MAX: usize = 128 << 10;

/// Whose source a file is.
#[derive(Debug, PartialEq, Eq)]
enum Owner {
    /// The author's, with a path that says nothing about the author's computer.
    Author(String),
    /// A dependency's, with its name and version.
    Crate(String),
    /// The standard library's, Telegraft's library's, or generated.
    Other,
}

impl Owner {
    /// The owner of a path that the build's flags have remapped.
    fn from_path(path: &str) -> Self {
        let path = path.replace('\\', "/");
        let is_other = ["/rustc/", "/rust/", "/target/", "/module/telegraft/", "/module/.telegraft/"]
            .iter()
            .any(|it| path.starts_with(it));
        if is_other || path.contains("/lib/rustlib/") {
            return Self::Other;
        }
        if let Some(own) = path.strip_prefix("/module/") {
            return Self::Author(own.to_owned());
        }
        let parts: Vec<&str> = path.split('/').collect();
        match parts.as_slice() {
            ["", "cargo", "registry", _, _, name, ..] | ["", "cargo", "git", _, name, ..] => {
                let is_ours = ["wit-bindgen", "prost-", "bytes-"].iter().any(|ours| name.starts_with(ours));
                if is_ours { Self::Other } else { Self::Crate((*name).to_owned()) }
            }
            _ => {
                let start = parts.iter().rposition(|part| *part == "src").unwrap_or(parts.len() - 1).saturating_sub(1);
                Self::Author(parts[start..].join("/"))
            }
        }
    }
}

/// A function, which may be inlined, and a place in it.
struct Frame {
    function: String,
    owner: Owner,
    line: Option<u32>,
}

impl Frame {
    /// The frame as a stack shows it; `None` if it is not the author's. The expansion of `module!` has a line of the
    /// author, but only passes calls on.
    fn display_text(&self) -> Option<String> {
        let Owner::Author(file) = &self.owner else { return None };
        if self.function.contains("::_::") || self.function.starts_with("telegraft:") {
            return None;
        }
        let line = self.line.map(|line| format!(":{line}")).unwrap_or_default();
        Some(format!("{} ({file}{line})", self.function))
    }
}

/// A function's path without generic arguments, and a method's without its trait: `a::Poll::vote` for
/// `<a::Poll<u8> as a::Polls>::vote::<u8>`. The arguments can fill many lines of a stack.
fn plain_name(mangled: &str) -> String {
    let name = format!("{:#}", rustc_demangle::demangle(mangled));
    let mut plain = String::new();
    // The number of open angle brackets in the part that is left out.
    let mut depth = 0;
    for (at, character) in name.char_indices() {
        let before = &name[..at];
        let follows_path = before.ends_with(|last: char| last.is_alphanumeric() || last == '_' || last == ':');
        let is_closing_bracket = character == '>' && !before.ends_with('-');
        if depth > 0 {
            depth += usize::from(character == '<');
            depth -= usize::from(is_closing_bracket);
        } else if (character == '<' && follows_path) || name[at..].starts_with(" as ") {
            plain.truncate(plain.trim_end_matches("::").len());
            depth = 1;
        } else if character != '<' && !is_closing_bracket {
            plain.push(character);
        }
    }
    plain
}

fn dwarf<'a>(linked: &LinkedModule<'a>) -> Result<Dwarf<EndianSlice<'a, LittleEndian>>, gimli::Error> {
    Dwarf::load(|id| Ok(EndianSlice::new(linked.custom.get(id.name()).copied().unwrap_or_default(), LittleEndian)))
}

/// Where the author's methods of traits begin, such as `src/lib.rs:33`, by trait and method: `Polls::vote`.
pub(super) fn trait_method_locations(
    linked: &LinkedModule<'_>,
) -> Result<HashMap<String, BTreeSet<String>>, gimli::Error> {
    let dwarf = dwarf(linked)?;
    let mut places = HashMap::<_, BTreeSet<_>>::new();
    let mut headers = dwarf.units();
    while let Some(header) = headers.next()? {
        let unit = dwarf.unit(header)?;
        let folder = unit.comp_dir.map(|folder| folder.to_string_lossy()).unwrap_or_default();
        // Only the author's own crate is compiled in the folder that the flags remap to `/module`.
        if folder != "/module" {
            continue;
        }
        let Some(program) = unit.line_program.as_ref() else { continue };
        let text = |value| Some(dwarf.attr_string(&unit, value).ok()?.to_string_lossy());
        let mut entries = unit.entries();
        while let Some(entry) = entries.next_dfs()? {
            let method_and_place = || {
                let method = trait_method(&text(entry.attr_value(gimli::DW_AT_linkage_name)?)?)?;
                let AttributeValue::FileIndex(index) = entry.attr_value(gimli::DW_AT_decl_file)? else { return None };
                let file = program.header().file(index)?;
                let parts = [folder.clone(), text(file.directory(program.header())?)?, text(file.path_name())?];
                // The last absolute part makes those before it irrelevant.
                let first_part = parts.iter().rposition(|part| part.starts_with('/')).unwrap_or(0);
                let Owner::Author(path) = Owner::from_path(&parts[first_part..].join("/")) else { return None };
                Some((method, format!("{path}:{}", entry.attr_value(gimli::DW_AT_decl_line)?.udata_value()?)))
            };
            if let Some((method, place)) = method_and_place() {
                places.entry(method).or_default().insert(place);
            }
        }
    }
    Ok(places)
}

/// `Polls::vote` for `<a::Poll as a::Polls>::vote`, and for `a::b::<impl a::Polls for a::Poll>::vote`.
fn trait_method(mangled: &str) -> Option<String> {
    let name = format!("{:#}", rustc_demangle::demangle(mangled));
    let (implementation, method) = name.rsplit_once(">::")?;
    let path = implementation.split_once(" for ").map_or(implementation, |(path, _)| path);
    Some(format!("{}::{method}", path.rsplit("::").next()?))
}

/// The debug information of a module. Instructions are given by their offsets in the module.
pub(super) struct SourceMap<'a> {
    context: Context<EndianSlice<'a, LittleEndian>>,
    code_start: u64,
}

impl<'a> SourceMap<'a> {
    pub(super) fn from_module(linked: &LinkedModule<'a>) -> Result<Self, gimli::Error> {
        Ok(Self { context: Context::from_dwarf(dwarf(linked)?)?, code_start: linked.code_start })
    }

    /// The frames of an instruction, the innermost first, without those whose owner is [`Owner::Other`].
    fn frames(&self, at: u64) -> Result<Vec<Frame>, gimli::Error> {
        let mut found = self.context.find_frames(at - self.code_start).skip_all_loads()?;
        let mut frames = Vec::new();
        while let Some(frame) = found.next()? {
            let Some((function, location)) = frame.function.zip(frame.location) else { continue };
            let owner = location.file.map_or(Owner::Other, Owner::from_path);
            if owner != Owner::Other {
                frames.push(Frame { function: plain_name(&function.raw_name()?), owner, line: location.line });
            }
        }
        Ok(frames)
    }

    /// Whose code an instruction is, for a message: a crate or a file of the author.
    pub(super) fn owner(&self, at: u64) -> Result<String, gimli::Error> {
        Ok(match self.frames(at)?.first() {
            Some(Frame { owner: Owner::Crate(name), .. }) => format!("the crate {name}"),
            frame => frame.and_then(Frame::display_text).unwrap_or_else(|| "a dependency".to_owned()),
        })
    }

    /// The author's frames of an instruction, the outermost first. With `exact`, none unless all have their lines.
    pub(super) fn author_frames(&self, at: u64, exact: bool) -> Result<Vec<String>, gimli::Error> {
        let frames = self.frames(at)?;
        if exact && frames.iter().any(|frame| frame.line.is_none()) {
            return Ok(Vec::new());
        }
        Ok(frames.iter().rev().filter_map(Frame::display_text).collect())
    }

    /// Begins the table of the function whose body begins at this offset.
    pub(super) fn start_line_table(&self, at: u64) -> Result<LineTable, gimli::Error> {
        let (name, is_authors) = match self.frames(at)?.pop() {
            Some(Frame { function, owner: Owner::Crate(_), .. }) => (function, false),
            frame => frame.as_ref().and_then(Frame::display_text).map(|name| (name, true)).unwrap_or_default(),
        };
        Ok(LineTable { name, is_authors, ..LineTable::default() })
    }
}

/// The name and the line table of one function.
#[derive(Default)]
pub(super) struct LineTable {
    name: String,
    is_authors: bool,
    /// `OFFSET:NUMBER` for each instruction, with the number of its innermost frame's line.
    entries: Vec<String>,
    /// The lines with the frames, each after a line feed.
    lines: String,
    /// The number of each of these lines, by the number of its caller's line (0 for none) and its frame. Numbers begin
    /// at 2, because the function's name and the entries come first.
    numbers: HashMap<(usize, String), usize>,
}

impl LineTable {
    /// Adds the frames of the instruction at an offset in the function's body, the outermost first.
    pub(super) fn add(&mut self, offset: usize, frames: &[String]) {
        let mut number = 0;
        for frame in frames {
            let next = self.numbers.len() + 2;
            number = *self.numbers.entry((number, frame.clone())).or_insert_with(|| {
                let _ = write!(self.lines, "\n{number} {frame}");
                next
            });
        }
        if number != 0 {
            self.entries.push(format!("{offset}:{number}"));
        }
    }

    /// The function's name in the module; empty if stacks leave the function out.
    pub(super) fn finish(self) -> String {
        if self.entries.is_empty() && !self.is_authors {
            return self.name;
        }
        let whole = format!("{}\n{}{}", self.name, self.entries.join(" "), self.lines);
        if whole.len() <= NAME_BYTES_MAX { whole } else { self.name + "\n" }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_neither_generic_arguments_nor_a_trait() {
        // A name that is not mangled passes through the demangler.
        for (name, plain) in [
            ("_RNvMCs1_4pollNtB2_4Poll4vote", "poll::Poll::vote"),
            ("<a::Poll as a::Polls>::vote", "a::Poll::vote"),
            ("<a::Poll<u8> as a::Polls<u8>>::vote::<a::_::Seat<u8>>::{closure#0}", "a::Poll::vote::{closure#0}"),
            ("<<a::Poll as a::Polls>::vote::Seat as a::Seats>::take", "a::Poll::vote::Seat::take"),
            ("a::retry::<fn() -> u8, <a::Poll as a::Polls>::vote>", "a::retry"),
        ] {
            assert_eq!(plain_name(name), plain);
        }
    }

    #[test]
    fn no_path_of_the_author_s_computer_is_kept() {
        let author = |path: &str| Owner::Author(path.to_owned());
        for (path, owner) in [
            ("/module/src/lib.rs", author("src/lib.rs")),
            ("/home/ada/shared/src/money/mod.rs", author("shared/src/money/mod.rs")),
            ("C:\\Users\\ada\\shared\\lib.rs", author("shared/lib.rs")),
            ("/cargo/registry/src/index-1/url-2.5.9/src/lib.rs", Owner::Crate("url-2.5.9".to_owned())),
            ("/home/ada/.rustup/toolchains/stable/lib/rustlib/src/rust/library/core/src/lib.rs", Owner::Other),
            ("/module/.telegraft/library/guest/src/call.rs", Owner::Other),
            ("/module/telegraft/guest/src/call.rs", Owner::Other),
        ] {
            assert_eq!(Owner::from_path(path), owner);
        }
    }
}
