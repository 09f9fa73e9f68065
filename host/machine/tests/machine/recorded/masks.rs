//! Hashes the machine's tables, without values that are not results (such as digests of modules).

use std::{collections::BTreeMap, path::Path};

use rusqlite::{Connection, OpenFlags, types::ValueRef};
use telegraft_machine::engine_name;
use telegraft_ports::Digest;

/// Texts and digests that are replaced by names.
#[derive(Default)]
pub struct Masks {
    /// The texts by their first byte.
    texts: BTreeMap<u8, Vec<Text>>,
    blobs: BTreeMap<[u8; 32], String>,
}

struct Text {
    bytes: Vec<u8>,
    name: String,
    /// Whether the text names a module written in Rust.
    in_rust: bool,
}

/// Bytes in which the hidden texts are replaced by names.
pub struct MaskedBytes {
    pub bytes: Vec<u8>,
    /// Whether a module written in Rust was named.
    pub in_rust: bool,
}

impl Masks {
    /// Hides the digest of a module.
    pub fn module(&mut self, name: &str, bytes: &[u8], in_rust: bool) {
        let digest = Digest::of(bytes);
        self.text(digest.to_string(), name, in_rust);
        self.blobs.insert(digest.0, name.to_owned());
    }

    /// Hides an effect digest, in full and as alarms abbreviate it.
    pub fn effects(&mut self, name: &str, digest: [u8; 32]) {
        self.text(Digest(digest).to_string()[..12].to_owned(), name, false);
        self.blobs.insert(digest, name.to_owned());
    }

    pub fn text(&mut self, text: String, name: &str, in_rust: bool) {
        let texts = self.texts.entry(text.as_bytes()[0]).or_default();
        texts.push(Text { bytes: text.into_bytes(), name: format!("<{name}>"), in_rust });
        texts.sort_by_key(|text| std::cmp::Reverse(text.bytes.len()));
    }

    pub fn hide(&self, bytes: &[u8]) -> MaskedBytes {
        let mut masked = MaskedBytes { bytes: Vec::with_capacity(bytes.len()), in_rust: false };
        let mut rest = bytes;
        while let Some(first) = rest.first() {
            let found = self.texts.get(first).and_then(|texts| texts.iter().find(|text| rest.starts_with(&text.bytes)));
            let taken = found.map_or(1, |text| text.bytes.len());
            masked.bytes.extend_from_slice(found.map_or(&rest[..1], |text| text.name.as_bytes()));
            masked.in_rust |= found.is_some_and(|text| text.in_rust);
            rest = &rest[taken..];
        }
        masked
    }
}

/// The content of the tables, by column of the recording.
#[derive(Default)]
pub struct Tables {
    pub data: Vec<u8>,
    pub host: Vec<u8>,
    pub words: Vec<u8>,
}

/// Columns of the host's tables that depend on the bytes of modules, or on the build.
const BUILT: [&str; 6] = ["service", "size", "received", "version", "engine", "effects"];

/// Reads all tables of the machine in `dir`.
pub fn tables(dir: &Path, masks: &Masks) -> Tables {
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let conn = Connection::open_with_flags(dir.join("machine.db"), flags).expect("machine.db");
    let mut found = Tables::default();
    let schema = "SELECT type, name, tbl_name, coalesce(sql, '') FROM sqlite_schema ORDER BY type, name";
    let mut names = Vec::new();
    let mut statement = conn.prepare(schema).expect("schema");
    let mut rows = statement.query([]).expect("schema");
    while let Some(row) = rows.next().expect("schema") {
        let [kind, name, table, sql]: [String; 4] = std::array::from_fn(|column| row.get(column).expect("schema"));
        let is_host = table.starts_with("_telegraft_");
        for text in [&kind, &name, &table, &sql] {
            push(if is_host { &mut found.host } else { &mut found.data }, text.as_bytes());
        }
        if kind == "table" {
            names.push((name, is_host));
        }
    }
    for (table, is_host) in names {
        if is_host { host_rows(&conn, &table, masks, &mut found) } else { guest_rows(&conn, &table, &mut found.data) }
    }
    found
}

fn guest_rows(conn: &Connection, table: &str, data: &mut Vec<u8>) {
    let quoted = table.replace('"', "\"\"");
    // Without virtual columns, which are computed.
    let columns: String = conn
        .query_row(
            "SELECT group_concat('\"' || replace(name, '\"', '\"\"') || '\"', ', ') FROM pragma_table_xinfo(?1) \
             WHERE hidden NOT IN (1, 2)",
            [table],
            |row| row.get(0),
        )
        .expect("columns");
    // A table may have no row ids.
    let statement =
        ["rowid, ", ""].iter().find_map(|id| conn.prepare(format!("SELECT {id}{columns} FROM \"{quoted}\"")).ok());
    let mut statement = statement.expect("rows");
    let columns = statement.column_count();
    let mut rows = statement.query([]).expect("rows");
    let mut all = Vec::new();
    while let Some(row) = rows.next().expect("rows") {
        let mut values = Vec::new();
        for column in 0..columns {
            push_value(&mut values, row.get_ref(column).expect("value"));
        }
        all.push(values);
    }
    all.sort();
    push(data, table.as_bytes());
    all.iter().for_each(|row| push(data, row));
}

fn host_rows(conn: &Connection, table: &str, masks: &Masks, found: &mut Tables) {
    // The chunks of modules, and values that only concern this host.
    if matches!(table, "_telegraft_chunks" | "_telegraft_restored") {
        return;
    }
    let mut statement = conn.prepare(format!("SELECT * FROM {table} ORDER BY 1, 2")).expect("rows");
    let names: Vec<String> = statement.column_names().map(str::to_owned).collect();
    let at = |name: &str| names.iter().position(|column| column == name);
    let mut rows = statement.query([]).expect("rows");
    let mut own = Vec::new();
    while let Some(row) = rows.next().expect("row") {
        let code = at("code").map_or(0, |code| row.get::<_, i32>(code).expect("code"));
        let client = at("client").map_or_else(String::new, |client| row.get(client).expect("client"));
        let mut kept = Vec::new();
        for (column, name) in names.iter().enumerate() {
            let value = row.get_ref(column).expect("value");
            let is_text = matches!(name.as_str(), "detail" | "why") || (name == "body" && code > 0);
            match value {
                ValueRef::Text(bytes) | ValueRef::Blob(bytes) if is_text => {
                    push(&mut found.words, &masks.hide(bytes).bytes)
                }
                ValueRef::Text(engine) if name == "engine" => {
                    assert!(engine.is_empty() || engine == engine_name().as_bytes() || engine == b"another");
                }
                _ if BUILT.contains(&name.as_str()) => (),
                // The hash of a request that names a module.
                _ if name == "call" && client == super::workload::ADMIN => (),
                ValueRef::Blob(blob) if matches!(name.as_str(), "digest" | "own") => {
                    let known = blob.try_into().ok().and_then(|digest: [u8; 32]| masks.blobs.get(&digest));
                    push(&mut kept, known.map_or("unknown", String::as_str).as_bytes());
                }
                ValueRef::Text(bytes) | ValueRef::Blob(bytes) => push(&mut kept, &masks.hide(bytes).bytes),
                value => push_value(&mut kept, value),
            }
        }
        own.push(kept);
    }
    // Rows whose key is a digest are in the order of the modules' bytes, so sort them.
    own.sort();
    push(&mut found.host, table.as_bytes());
    own.iter().for_each(|row| push(&mut found.host, row));
}

fn push_value(into: &mut Vec<u8>, value: ValueRef<'_>) {
    match value {
        ValueRef::Null => into.push(b'n'),
        ValueRef::Integer(i) => {
            into.push(b'i');
            into.extend_from_slice(&i.to_le_bytes());
        }
        ValueRef::Real(r) => {
            into.push(b'r');
            into.extend_from_slice(&r.to_bits().to_le_bytes());
        }
        ValueRef::Text(text) => {
            into.push(b't');
            push(into, text);
        }
        ValueRef::Blob(blob) => {
            into.push(b'b');
            push(into, blob);
        }
    }
}

/// Appends the length of `bytes`, then the bytes.
pub fn push(into: &mut Vec<u8>, bytes: &[u8]) {
    into.extend_from_slice(&(bytes.len() as u64).to_le_bytes());
    into.extend_from_slice(bytes);
}
