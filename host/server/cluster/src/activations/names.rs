//! How people name the modules of a machine: in their commands, and in the answers to them.

use telegraft_machine::ModuleRecord;
use telegraft_ports::{Digest, truncate_text};
use telegraft_server_base::refusal::{Cause, REMOVE_UNKNOWN, Refusal};
use telegraft_server_replica::routing::reads::read_blocking;

use crate::machines::Machine;

/// Minimum number of hexadecimal digits by which a module can be chosen.
pub const PREFIX_DIGITS_MIN: usize = 8;
/// Maximum number of modules that a refusal lists.
const LISTED_MAX: usize = 8;
/// Maximum length, in bytes, of a module's name that a refusal repeats. No module has a longer name.
pub const NAME_BYTES_SHOWN_MAX: usize = 160;

impl Machine {
    /// The modules that this host has seen uploaded to the machine.
    pub fn modules(&self) -> Result<Vec<ModuleRecord>, Refusal> {
        read_blocking(|| self.reader.modules())
    }

    /// The record of one of these modules. `None` if this host has not seen its upload.
    pub fn module(&self, digest: Digest) -> Result<Option<ModuleRecord>, Refusal> {
        Ok(self.modules()?.into_iter().find(|record| record.digest == digest))
    }

    /// Finds a module by its digest or the beginning of that, which a request has in `field`.
    pub fn module_by_digest(&self, text: &str, field: &str) -> Result<Digest, Refusal> {
        let text = text.to_ascii_lowercase();
        if text.len() < PREFIX_DIGITS_MIN || !text.bytes().all(|b| b.is_ascii_hexdigit()) {
            return Err(Refusal::bad_call(format!(
                "`{field}` must be a module's SHA-256 in hexadecimal, or at least {PREFIX_DIGITS_MIN} digits of it"
            )));
        }
        if let Ok(digest) = text.parse() {
            return Ok(digest);
        }
        let matches: Vec<_> =
            self.modules()?.into_iter().filter(|record| record.digest.to_string().starts_with(&text)).collect();
        let refuse = |message: String| Err(Refusal::new(Cause::NoSuchModule, message));
        match matches.as_slice() {
            [record] => Ok(record.digest),
            [] => refuse(format!("no module's digest begins with `{text}`: `telegraft module list` shows all modules")),
            several => refuse(format!("{} digests begin with `{text}`: give more digits", several.len())),
        }
    }

    /// Finds the module that an operator names: by its digest, the beginning of the digest, its name, or NAME@VERSION.
    pub fn module_by_name(&self, text: &str) -> Result<Digest, Refusal> {
        let digits = text.to_ascii_lowercase();
        let is_prefix = digits.len() >= PREFIX_DIGITS_MIN && digits.bytes().all(|b| b.is_ascii_hexdigit());
        let records = self.modules()?;
        let is_match = |record: &&ModuleRecord| {
            (is_prefix && record.digest.to_string().starts_with(&digits))
                || record.name == text
                || format!("{}@{}", record.name, record.version) == text
        };
        let matches: Vec<&ModuleRecord> = records.iter().filter(is_match).collect();
        let shown = truncate_text(text, NAME_BYTES_SHOWN_MAX);
        let message = match matches.as_slice() {
            [record] => return Ok(record.digest),
            [] => match digits.parse() {
                // This host may not have applied the module's upload yet, so leave the decision to the machine.
                Ok(digest) => return Ok(digest),
                Err(_) if records.is_empty() => format!("no uploaded module is `{shown}`: no module has been uploaded"),
                Err(_) => format!("no uploaded module is `{shown}`; uploaded are {}", format_module_list(&records)),
            },
            several => format!(
                "`{shown}` matches {} uploaded modules: {}; give the digest of one, or NAME@VERSION",
                several.len(),
                format_module_list(several.iter().copied())
            ),
        };
        Err(Refusal::new(Cause::NoSuchModule, message).with_cause_name(REMOVE_UNKNOWN))
    }

    /// Names a module for people; by its digest alone if this host does not know it.
    pub fn module_label(&self, digest: Digest) -> Result<String, Refusal> {
        let record = self.module(digest)?;
        Ok(record.map_or_else(|| digest.to_string(), |record| label(&record.name, &record.version, &digest)))
    }
}

/// Names a module for people.
pub fn label(name: &str, version: &str, digest: &Digest) -> String {
    format!("{name}@{version} ({})", truncate_text(&digest.to_string(), PREFIX_DIGITS_MIN + 4))
}

/// Lists modules for a message, the newest upload first.
fn format_module_list<'a>(
    records: impl IntoIterator<Item = &'a ModuleRecord, IntoIter: DoubleEndedIterator>,
) -> String {
    let label = |record: &ModuleRecord| label(&record.name, &record.version, &record.digest);
    let mut labels: Vec<String> = records.into_iter().rev().map(label).collect();
    let more = labels.len().saturating_sub(LISTED_MAX);
    labels.truncate(LISTED_MAX);
    if more > 0 {
        labels.push(format!("{more} more"));
    }
    labels.join(", ")
}
