//! A profile: one file with a cluster's addresses, its CA and a caller's token. No message of this file quotes a value,
//! because any of them may be a secret in the wrong place.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::OnceLock,
};

use anyhow::{Context as _, anyhow, bail, ensure};
use telegraft_ports::input;
use toml::{Table, Value};

/// The variable that stands in for `--profile`.
pub const PROFILE_VARIABLE: &str = "TELEGRAFT_PROFILE";

/// The name of the profile in a folder.
pub const PROFILE_FILE_NAME: &str = "profile.toml";

/// All keys of a profile.
const KEYS: [&str; 7] = ["hosts", "ca", "ca_file", "token", "token_file", "cert_file", "key_file"];

/// Maximum length of an unknown key that a message repeats, in bytes. Tokens are longer.
const SHOWN_KEY_BYTES_MAX: usize = 15;

/// The format of the recovery files that this program can read.
const RECOVERY_FORMAT: i64 = 1;

/// The first lines of a written profile.
const HEADER: &str = "\
# A profile of a Telegraft cluster. Use it with --profile FILE or TELEGRAFT_PROFILE.
# Whoever can read this file can use its token, so keep it out of version control.
";

/// The profile with which this process calls its cluster.
static CURRENT: OnceLock<ProfileFile> = OnceLock::new();

/// The keys of a profile. It has no `Debug`, because of the token.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Profile {
    /// Client addresses of the hosts, in the order in which they are tried.
    pub hosts: Vec<String>,
    /// The CAs of the hosts' certificates, in PEM format.
    pub ca: Option<String>,
    /// The file with those CAs, instead of `ca`.
    pub ca_file: Option<PathBuf>,
    /// The token or JWT to send.
    pub token: Option<String>,
    /// The file with that token, instead of `token`.
    pub token_file: Option<PathBuf>,
    /// The client's certificate.
    pub cert_file: Option<PathBuf>,
    /// The private key of that certificate.
    pub key_file: Option<PathBuf>,
}

/// A profile, and the file that it is from.
#[derive(Clone)]
pub struct ProfileFile {
    /// The file, as the user has named it.
    pub path: PathBuf,
    /// Whether the file is a cluster's recovery file, which has a CA and a token, but no hosts.
    pub is_recovery_file: bool,
    /// Its keys. Their paths no longer depend on the file's folder.
    pub profile: Profile,
}

/// The profile with which this process calls its cluster, if it has one. Flags may replace parts of it:
/// `token::current` and `secure::current` have what is really used.
pub fn current() -> Option<&'static ProfileFile> {
    CURRENT.get()
}

/// Records the profile of this process.
pub(crate) fn set_current(file: ProfileFile) {
    CURRENT.get_or_init(|| file);
}

impl ProfileFile {
    /// Reads a profile or a recovery file. A folder stands for its `profile.toml`.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, or has a mistake.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let path = file_of(path);
        let text = input::text(&path).with_context(|| format!("cannot read the profile {}", path.display()))?;
        // The files of a linked profile are beside the link's target. A pipe has no folder.
        let real_path = path.canonicalize().ok();
        let folder = real_path.as_deref().and_then(Path::parent).unwrap_or(Path::new("."));
        Self::parse(&path, &text, folder).with_context(|| format!("cannot use the profile {}", path.display()))
    }

    /// Parses the text of the file at `path`, whose relative paths begin in `folder`.
    fn parse(path: &Path, text: &str, folder: &Path) -> anyhow::Result<Self> {
        let table = parse_table(text)?;
        let is_recovery_file = is_recovery_table(&table);
        let profile =
            if is_recovery_file { Profile::from_recovery_table(&table)? } else { Profile::from_table(&table, folder)? };
        Ok(Self { path: path.to_owned(), is_recovery_file, profile })
    }
}

impl Profile {
    fn from_table(table: &Table, folder: &Path) -> anyhow::Result<Self> {
        if let Some(unknown) = table.keys().find(|key| !KEYS.contains(&key.as_str())) {
            let is_harmless =
                unknown.len() <= SHOWN_KEY_BYTES_MAX && unknown.bytes().all(|byte| byte.is_ascii_graphic());
            let key = if is_harmless { format!("the key `{unknown}`") } else { "a key".to_owned() };
            bail!("{key} is unknown: a profile has `{}`", KEYS.join("`, `"));
        }
        let profile = Self {
            hosts: hosts_in(table)?,
            ca: text_in(table, "ca")?,
            ca_file: path_in(table, "ca_file", folder)?,
            token: text_in(table, "token")?,
            token_file: path_in(table, "token_file", folder)?,
            cert_file: path_in(table, "cert_file", folder)?,
            key_file: path_in(table, "key_file", folder)?,
        };
        profile.check()?;
        Ok(profile)
    }

    /// Takes the CA and the token of a recovery file. Its other keys are for hosts.
    fn from_recovery_table(table: &Table) -> anyhow::Result<Self> {
        ensure!(
            table.get("format").and_then(Value::as_integer) == Some(RECOVERY_FORMAT),
            "it is a recovery file without `format = {RECOVERY_FORMAT}`: use the version of telegraft that wrote it"
        );
        let ca = text_in(table, "ca")?.context("this recovery file lacks `ca`")?;
        let token = text_in(table, "token")?.context("this recovery file lacks `token`")?;
        Ok(Self { ca: Some(ca), token: Some(token), ..Self::default() })
    }

    /// Checks that the keys fit together.
    fn check(&self) -> anyhow::Result<()> {
        ensure!(self.ca.is_none() || self.ca_file.is_none(), "it has both `ca` and `ca_file`: remove one");
        ensure!(self.token.is_none() || self.token_file.is_none(), "it has both `token` and `token_file`: remove one");
        ensure!(
            self.ca.as_ref().is_none_or(|ca| ca.contains("-----BEGIN ")),
            "`ca` takes a certificate in PEM format: name a file with `ca_file`"
        );
        ensure!(self.cert_file.is_some() == self.key_file.is_some(), "`cert_file` and `key_file` must be set together");
        ensure!(self.cert_file.is_none() || self.has_ca(), "`cert_file` and `key_file` need `ca` or `ca_file`");
        Ok(())
    }

    /// Whether the profile names the CA of its cluster.
    pub fn has_ca(&self) -> bool {
        self.ca.is_some() || self.ca_file.is_some()
    }

    /// Whether the profile has a token, or names its file.
    pub fn has_token(&self) -> bool {
        self.token.is_some() || self.token_file.is_some()
    }

    /// Writes the profile atomically and durably, readable only by its owner. It replaces an existing file, but never a
    /// recovery file. A folder stands for its `profile.toml`, and a symbolic link for its target. Relative paths of the
    /// keys are taken from the current folder, and written as absolute ones.
    ///
    /// # Errors
    ///
    /// Fails if the keys do not fit together, or if the file cannot be written.
    pub fn write(&self, path: &Path) -> anyhow::Result<()> {
        let path = file_of(path);
        self.replace(&path).with_context(|| format!("cannot write the profile {}", path.display()))
    }

    fn replace(&self, path: &Path) -> anyhow::Result<()> {
        self.check()?;
        ensure!(!input::is_dash(path), "a profile cannot go to standard output: name a file");
        if let Ok(metadata) = fs::metadata(path) {
            ensure!(metadata.is_file(), "it is not a regular file");
            let old_table = input::text(path).ok().and_then(|text| parse_table(&text).ok());
            ensure!(
                !old_table.as_ref().is_some_and(is_recovery_table),
                "it is a recovery file, which may have the only copy of a cluster's keys: name another file"
            );
        }
        let path = path.canonicalize().or_else(|_| std::path::absolute(path))?;
        let folder = path.parent().context("it is not the name of a file")?;
        // A temporary file has the mode 0600 from its creation.
        let mut new_file = tempfile::NamedTempFile::new_in(folder)?;
        new_file.write_all(self.to_text()?.as_bytes())?;
        new_file.as_file().sync_all()?;
        new_file.persist(&path).map_err(io::Error::from)?;
        Ok(File::open(folder)?.sync_all()?)
    }

    /// The content of the profile's file.
    fn to_text(&self) -> anyhow::Result<String> {
        let values = [
            ("hosts", Some(Value::from(self.hosts.clone()))),
            ("token", self.token.clone().map(Value::String)),
            ("token_file", path_value(self.token_file.as_deref())?),
            ("cert_file", path_value(self.cert_file.as_deref())?),
            ("key_file", path_value(self.key_file.as_deref())?),
            ("ca_file", path_value(self.ca_file.as_deref())?),
            ("ca", self.ca.clone().map(Value::String)),
        ];
        let mut text = HEADER.to_owned();
        for (key, value) in values {
            if let Some(value) = value {
                text.push_str(&format!("{key} = {value}\n"));
            }
        }
        Ok(text)
    }
}

/// The file that a user means by `path`: a folder stands for its `profile.toml`.
pub fn file_of(path: &Path) -> PathBuf {
    if path.is_dir() { path.join(PROFILE_FILE_NAME) } else { path.to_owned() }
}

/// Parses TOML. The error has only the line's number, because the parser's own error quotes the line.
fn parse_table(text: &str) -> anyhow::Result<Table> {
    text.parse::<Table>().map_err(|error| {
        let offset = error.span().unwrap_or_default().start;
        let line = 1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count();
        anyhow!("line {line} is not valid TOML: write each key once, as in token = \"TEXT\"")
    })
}

fn is_recovery_table(table: &Table) -> bool {
    table.contains_key("secret_keys") || table.contains_key("ca_key")
}

fn hosts_in(table: &Table) -> anyhow::Result<Vec<String>> {
    let Some(value) = table.get("hosts") else { return Ok(Vec::new()) };
    let address_of = |host: &Value| host.as_str().map(str::to_owned);
    let hosts: Option<Vec<String>> = value.as_array().and_then(|hosts| hosts.iter().map(address_of).collect());
    hosts.context("`hosts` takes a list of addresses, as in hosts = [\"10.0.0.1:7400\"]")
}

fn text_in(table: &Table, key: &str) -> anyhow::Result<Option<String>> {
    match table.get(key) {
        None => Ok(None),
        Some(Value::String(text)) if !text.trim().is_empty() => Ok(Some(text.clone())),
        Some(_) => bail!("`{key}` takes a text in quotes, which must not be empty"),
    }
}

fn path_in(table: &Table, key: &str, folder: &Path) -> anyhow::Result<Option<PathBuf>> {
    let Some(text) = text_in(table, key)? else { return Ok(None) };
    // A pasted private key would otherwise appear in the message about a missing file.
    ensure!(!text.contains('\n') && !text.contains("-----BEGIN "), "`{key}` takes the name of a file, not its content");
    Ok(Some(folder.join(text)))
}

fn path_value(path: Option<&Path>) -> anyhow::Result<Option<Value>> {
    let Some(path) = path else { return Ok(None) };
    let path = std::path::absolute(path)?;
    let text = path.to_str().with_context(|| format!("the name of {} is not valid UTF-8", path.display()))?;
    Ok(Some(Value::String(text.to_owned())))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    const CA: &str = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    const SECRET: &str = "tg_0123456789abcdef0123456789";

    fn example() -> Profile {
        Profile {
            hosts: vec!["a:1".to_owned(), "[::1]:2".to_owned()],
            ca: Some(CA.to_owned()),
            token: Some(SECRET.to_owned()),
            ..Profile::default()
        }
    }

    #[test]
    fn a_written_profile_is_private_and_reads_back() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(PROFILE_FILE_NAME);
        fs::write(&path, "older").unwrap();
        example().write(folder.path()).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
        let file = ProfileFile::read(folder.path()).unwrap();
        assert!(file.profile == example() && file.path == path && !file.is_recovery_file);
    }

    #[test]
    fn a_profile_from_windows_reads_the_same() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = format!("\u{feff}{}", example().to_text().unwrap().replace('\n', "\r\n"));
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.into_bytes(), utf16] {
            fs::write(&file, bytes).unwrap();
            assert!(ProfileFile::read(file.path()).unwrap().profile == example());
        }
    }

    #[test]
    fn paths_begin_in_the_folder_of_the_real_file() {
        let folder = tempfile::tempdir().unwrap();
        let admin = folder.path().canonicalize().unwrap().join("admin");
        fs::create_dir(&admin).unwrap();
        fs::write(admin.join("real.toml"), "token_file = 'token'\nca_file = '/etc/ca.pem'").unwrap();
        symlink("admin/real.toml", folder.path().join("link.toml")).unwrap();
        let profile = ProfileFile::read(&folder.path().join("link.toml")).unwrap().profile;
        assert_eq!(profile.token_file, Some(admin.join("token")));
        assert_eq!(profile.ca_file, Some(PathBuf::from("/etc/ca.pem")));
    }

    #[test]
    fn a_recovery_file_is_read_and_never_replaced() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = format!("format = 1\nsecret_keys = 'k'\nca_key = 'k'\nmore = 1\ntoken = '{SECRET}'\nca = {CA:?}");
        fs::write(&file, &text).unwrap();
        let read = ProfileFile::read(file.path()).unwrap();
        assert!(read.is_recovery_file && read.profile == Profile { hosts: Vec::new(), ..example() });
        let error = example().write(file.path()).unwrap_err();
        assert!(format!("{error:#}").contains("it is a recovery file"), "{error:#}");
        assert_eq!(fs::read_to_string(&file).unwrap(), text);
    }

    #[test]
    fn a_mistake_is_named_without_the_token() {
        for (text, expected) in [
            ("hosts = []\ntoken = SECRET", "line 2 is not valid TOML"),
            ("token = \"SECRET", "line 1 is not valid TOML"),
            ("SECRET", "line 1 is not valid TOML"),
            ("SECRET = 1", "a key is unknown"),
            ("tokn = 'SECRET'", "the key `tokn` is unknown: a profile has `hosts`, "),
            ("token = ['SECRET']", "`token` takes a text"),
            ("token = ''", "must not be empty"),
            ("hosts = 'SECRET'", "`hosts` takes a list"),
            ("token = 'SECRET'\ntoken_file = 'a'", "both `token` and `token_file`"),
            ("ca = 'SECRET'", "name a file with `ca_file`"),
            ("key_file = '-----BEGIN SECRET'", "not its content"),
            ("cert_file = 'a'", "must be set together"),
            ("cert_file = 'a'\nkey_file = 'b'", "need `ca` or `ca_file`"),
            ("format = 2\nca_key = 'SECRET'", "without `format = 1`"),
        ] {
            let parsed = ProfileFile::parse(Path::new("a.toml"), &text.replace("SECRET", SECRET), Path::new("."));
            let message = format!("{:#}", parsed.err().unwrap());
            assert!(message.contains(expected) && !message.contains(SECRET), "{text}: {message}");
        }
    }
}
