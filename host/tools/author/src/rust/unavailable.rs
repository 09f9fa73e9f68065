//! Warns of the author's uses of files, sockets, processes, threads and other things that a module does not have.
//!
//! The target's standard library returns an error for them, which a module may ignore. The compiler inlines that error,
//! and may leave nothing of the call in the module. So this reads the sources, and knows functions only by the last two
//! parts of their paths.

use super::own_sources::{SourceFile, module_tokens};

/// The modules and types, their functions (all if there are none), and what to use instead.
const UNAVAILABLE: [(&[&str], &[&str], &str); 7] = [
    (&["fs"], &[], FILES),
    (&["File", "OpenOptions", "DirBuilder"], &["open", "create", "create_new", "options", "new"], FILES),
    (&["TcpStream", "TcpListener", "UdpSocket"], &[], "call servers with cx.http, and other machines with cx.call"),
    (&["process"], &["Command"], "run the program behind a server, and call that with cx.http"),
    (&["thread"], &["spawn", "scope", "sleep", "Builder"], "do the work in the call, or later with cx.set_alarm"),
    (&["env"], &["var", "var_os", "vars", "vars_os"], "read the machine's settings with cx.setting"),
    (&["Instant"], &["now"], "for the entry's time, use cx.now_us()"),
];

const FILES: &str = "keep data in tables, or use include_bytes!";

/// Warns of the uses in these files.
pub(super) fn warn(files: &[SourceFile], say: &mut dyn FnMut(&str)) {
    for SourceFile { path, text } in files {
        for (line, function, instead) in unavailable_uses(text) {
            say(&format!("warning: `{function}` ({}:{line}) is not available in a module: {instead}", path.display()));
        }
    }
}

/// The line, the function and the advice for each use in a file.
fn unavailable_uses(source: &str) -> Vec<(usize, String, &'static str)> {
    let (lines, tokens): (Vec<usize>, Vec<&str>) = module_tokens(source).into_iter().unzip();
    let mut found = Vec::new();
    for (at, line) in lines.into_iter().enumerate() {
        if let [owner, ":", ":", function, next, ..] = &tokens[at..]
            && (*next == "(" || function.starts_with(char::is_uppercase))
        {
            // Of `fs`, the types have their own row.
            let is_type_of_fs = *owner == "fs" && *next != "(";
            let row = UNAVAILABLE.iter().find(|(owners, functions, _)| {
                owners.contains(owner) && (functions.is_empty() || functions.contains(function)) && !is_type_of_fs
            });
            found.extend(row.map(|(.., instead)| (line, format!("{owner}::{function}"), *instead)));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_code_of_the_module_is_warned_of() {
        let source = r##"use std::fs::File; // fs::read("a")
            fn a<'é>(x: &'é str) { ('"', '\'', "\" fs::read(", r#"" fs::read("#); /* fs::read(
            */ std::fs::File::open(x); }
            #[cfg(test)]
            mod tests { fn b() { fs::write("a", "}"); } }
            #[cfg(test)] use x::y;
            fn c() { env::var("A"); Command::new(store); process::abort(); }"##;
        let found: Vec<String> =
            unavailable_uses(source).iter().map(|(line, function, _)| format!("{line} {function}")).collect();
        assert_eq!(found, ["3 File::open", "7 env::var"]);
    }
}
