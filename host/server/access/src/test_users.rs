//! The test users of `telegraft dev`, who need no issuer: the token `test-user:NAME` is enough. No other host may
//! accept them, so there is no setting for it. A host must listen on loopback, and have its data in the folder of a
//! `dev` that is running.

use std::{collections::BTreeMap, fs, sync::Arc};

use telegraft_config::settings::{DEV_LOCK_FILE, Settings, TEST_USER_PREFIX, TEST_USERS_FILE};
use telegraft_directory::Grant;
use telegraft_server_base::refusal::{Cause, Refusal};

use crate::credential_files::WatchedFile;

/// The proof of a test user's identity.
pub const PROOF: &str = "test-user";
/// Maximum length of a test user's name, in bytes.
const NAME_BYTES_MAX: usize = 128;

/// The grants of test users, by name. All have those of `*`.
pub(crate) type Grants = BTreeMap<String, Vec<String>>;

/// The test users of this host, if it has any.
pub struct TestUsers(Option<Arc<WatchedFile<Grants>>>);

impl TestUsers {
    /// Finds out whether this host belongs to `telegraft dev`.
    ///
    /// # Errors
    ///
    /// Fails if it does, and the file of the users cannot be read.
    pub fn read(settings: &Settings) -> anyhow::Result<Self> {
        // The folder of a `dev` is two levels above its hosts' data. A running `dev` holds a lock on a file there.
        let folder = settings.data_dir.ancestors().nth(2).filter(|folder| {
            let is_locked = |file: fs::File| matches!(file.try_lock_shared(), Err(fs::TryLockError::WouldBlock));
            settings.client_listen.ip().is_loopback()
                && folder.join(TEST_USERS_FILE).exists()
                && fs::File::open(folder.join(DEV_LOCK_FILE)).is_ok_and(is_locked)
        });
        let file = folder.map(|folder| folder.join(TEST_USERS_FILE)).unwrap_or_default();
        WatchedFile::read(&file, "the test users", |text| Ok(serde_json::from_str(text)?)).map(Self)
    }

    /// The file with the users, if this host has any.
    pub(crate) fn file(&self) -> Option<Arc<WatchedFile<Grants>>> {
        self.0.clone()
    }

    /// Whether this host takes test users.
    pub fn exist(&self) -> bool {
        self.0.is_some()
    }

    /// The names that the project's file has; `None` if this host takes no test users.
    pub fn names(&self) -> Option<Vec<String>> {
        Some(self.0.as_ref()?.with(|users| users.keys().filter(|name| *name != "*").cloned().collect()))
    }

    /// The name and the grants in a token; `None` if it is not a test user's. On an open host, where roles give no
    /// permissions, `:ROLE,ROLE` may follow the name.
    pub(crate) fn identify<'t>(
        &self,
        token: &'t str,
        is_open: bool,
    ) -> Result<Option<(&'t str, Vec<String>)>, Refusal> {
        let Some(user) = token.strip_prefix(TEST_USER_PREFIX) else { return Ok(None) };
        let refuse = |message: &str| Refusal::new(Cause::Unauthenticated, message);
        let users =
            self.0.as_ref().ok_or_else(|| refuse("test users exist only in `telegraft dev`: send a real token"))?;
        let (name, roles) = user.split_once(':').map_or((user, None), |(name, roles)| (name, Some(roles)));
        if name.is_empty() || name.len() > NAME_BYTES_MAX {
            return Err(refuse(&format!("a test user's name has 1 to {NAME_BYTES_MAX} bytes")));
        }
        if roles.is_some() && !is_open {
            return Err(refuse(
                "this host requires access, so a test user has only the roles under [dev] in the project's file",
            ));
        }
        let mut grants: Vec<String> =
            users.with(|users| ["*", name].iter().filter_map(|key| users.get(*key)).flatten().cloned().collect());
        for role in roles.into_iter().flat_map(|roles| roles.split(',')) {
            grants.push(Grant::parse(role).map(|_| role.to_owned()).map_err(|why| refuse(&why))?);
        }
        Ok(Some((name, grants)))
    }
}
