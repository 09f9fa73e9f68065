//! Reads the machines of a scenario's file, with their modules, settings and uploaded files.

use std::{collections::BTreeMap, ops::Range};

use anyhow::Context;
use bytes::Bytes;
use telegraft_ports::{Digest, settings};
use telegraft_proto::internal::{ChangeFiles, CommitFile, ReserveFile, change_files::Change, command::Body};
use toml::{Spanned, Value};

use super::{
    ScenarioReader,
    raw::{RawFile, RawSettings, RawUploads},
};
use crate::{
    machine::{FIRST, MAIN, MachineSpec},
    scenario::Mistake,
    service::Module,
};

/// Maximum number of machines. Each has a database on every host, for each seed that runs.
const MACHINES_MAX: usize = 16;
/// Maximum size of a machine's name, in bytes; the same as on real hosts.
const NAME_BYTES_MAX: usize = 128;

/// Refuses a text that no module can use as the name of a machine.
pub(super) fn check_name(name: &str) -> Result<(), String> {
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let is_allowed = |byte: u8| is_plain(byte) || b"-_./".contains(&byte);
    if name.len() <= NAME_BYTES_MAX && name.bytes().next().is_some_and(is_plain) && name.bytes().all(is_allowed) {
        return Ok(());
    }
    Err(format!(
        "{name:?} cannot be the name of a machine: use up to {NAME_BYTES_MAX} of a-z, 0-9, '-', '_', '.' and '/', and begin with a \
         letter or a digit"
    ))
}

impl ScenarioReader<'_> {
    /// Reads all machines. The first one has the module under test.
    pub(super) fn machines(
        &self,
        raw: &RawFile,
        module: Module,
        bytes_of: &dyn Fn(&str) -> anyhow::Result<Bytes>,
    ) -> Result<Vec<MachineSpec>, Mistake> {
        let named =
            |name: &Spanned<String>| check_name(name.get_ref()).or_else(|why| self.mistake_at(&name.span(), why));
        raw.machine.as_ref().map(named).transpose()?;
        let first = MachineSpec::new(raw.machine.as_ref().map_or(MAIN, |name| name.get_ref()), module);
        let settings = self.settings(&raw.settings)?;
        let uploads = self.uploads(&raw.files)?;
        let mut all = vec![MachineSpec { settings, uploads, roles: raw.roles.clone(), ..first }];
        for (name, machine) in &raw.machines {
            named(name)?;
            let span = name.span();
            let name = name.get_ref();
            if *name == all[FIRST].name {
                let why =
                    format!("{name} has the module under test: put its settings and roles at the top of the file");
                return self.mistake_at(&span, why);
            }
            if all.len() == MACHINES_MAX {
                return self.mistake_at(&span, format!("a scenario has at most {MACHINES_MAX} machines"));
            }
            let module = match &machine.module {
                None => all[FIRST].module.clone(),
                Some(file) => {
                    let made = bytes_of(file.get_ref()).and_then(|bytes| Ok(Module::new(bytes)?));
                    made.with_context(|| format!("machine {name}"))
                        .or_else(|error| self.mistake_at(&file.span(), error))?
                }
            };
            let settings = self.settings(&machine.settings)?;
            let roles = machine.roles.clone();
            all.push(MachineSpec {
                name: name.clone(),
                module,
                settings,
                roles,
                uploads: self.uploads(&machine.files)?,
            });
        }
        Ok(all)
    }

    /// Reads a machine's settings, and checks their names, values and total size. Integers and booleans become their
    /// texts.
    fn settings(&self, raw: &RawSettings) -> Result<BTreeMap<String, String>, Mistake> {
        let mut all = BTreeMap::new();
        for (name, value) in raw {
            let span: Range<usize> = name.span();
            let name = name.get_ref();
            let value = match value {
                Value::String(text) => text.clone(),
                Value::Integer(number) => number.to_string(),
                Value::Boolean(truth) => truth.to_string(),
                Value::Table(_) => {
                    return self
                        .mistake_at(&span, format!("the setting {name} is a table: put a name with dots in quotes"));
                }
                _ => {
                    return self
                        .mistake_at(&span, format!("the setting {name} must be a text: put its value in quotes"));
                }
            };
            settings::check(name, &value).or_else(|why| self.mistake_at(&span, why))?;
            all.insert(name.clone(), value);
            if !settings::fit_limits(all.iter().map(|(name, value)| (name.as_str(), value.as_str()))) {
                return self.mistake_at(&span, settings::too_many_message());
            }
        }
        Ok(all)
    }

    /// The entries that upload these files, which never expire.
    fn uploads(&self, raw: &RawUploads) -> Result<Vec<Body>, Mistake> {
        let mut all = Vec::new();
        for (key, file) in raw {
            let id = key.get_ref().clone();
            let lasts_us = u64::MAX;
            let name = file.name.clone().unwrap_or_else(|| id.clone());
            let uploader = file.uploader.clone();
            let content_type = file.r#type.as_deref().unwrap_or("application/octet-stream").to_owned();
            if !(1..=64).contains(&id.len()) || [&name, &content_type, &uploader].iter().any(|text| text.len() > 255) {
                return self
                    .mistake_at(&key.span(), "the id of a file has 1 to 64 bytes, and its other texts at most 255");
            }
            let size = file.size.map_or(file.content.len() as u64, u64::from);
            let sha256 = Digest::of(file.content.as_bytes()).to_string();
            let unlimited = ReserveFile { quota_bytes: u64::MAX, lasts_us, ..ReserveFile::default() };
            all.push(Change::Reserve(ReserveFile { id: id.clone(), name, uploader, size, ..unlimited }));
            all.push(Change::Commit(CommitFile { id, size, content_type, sha256, lasts_us }));
        }
        Ok(all.into_iter().map(|change| Body::ChangeFiles(ChangeFiles { change: Some(change) })).collect())
    }

    /// The number of the machine that a step names, or of the first one.
    pub(super) fn machine_named(&self, name: Option<&str>) -> Result<usize, String> {
        let Some(name) = name else { return Ok(FIRST) };
        self.machines.iter().position(|machine| machine.name == name).ok_or_else(|| {
            let names: Vec<&str> = self.machines.iter().map(|machine| machine.name.as_str()).collect();
            format!(
                "there is no machine {name:?}; there are {}, and [machines.NAME] declares another",
                names.join(", ")
            )
        })
    }
}
