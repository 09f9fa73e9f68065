//! The issuers whose JWTs this host accepts: which of them a JWT belongs to, where its keys come from, and that no two
//! of them can name the same principal.

use std::{path::PathBuf, sync::Arc};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use telegraft_conditions::Condition;
use telegraft_config::settings::{IssuerSettings, Settings};
use telegraft_proto::internal::Identity;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::host::live_settings::LiveSettings;

use crate::{
    credential_files::WatchedFile,
    issuer_keys::{FetchedKeys, Triggers},
    jwt::{Keys, UnverifiedJwt},
};

/// All issuers of a host's live settings.
pub struct Issuers {
    pub(crate) live: Arc<LiveSettings>,
    pub(crate) triggers: Triggers,
    /// The files with keys. Only the host's own settings name any, so they are the same as long as it runs.
    files: Vec<(PathBuf, Arc<WatchedFile<Keys>>)>,
    newest_list: ArcSwap<IssuerList>,
    /// Held while a new list is made.
    renewal: Mutex<()>,
}

/// The issuers of one version of the settings.
#[derive(Default)]
struct IssuerList {
    settings: Arc<Settings>,
    all: Vec<Issuer>,
    /// Random for each list. Keys outlast a list, and remember the JWTs that they have verified, with the grants that
    /// earlier settings gave them.
    cache_salt: [u8; 32],
}

struct Issuer {
    settings: IssuerSettings,
    source: KeySource,
}

/// Where keys come from. New keys replace the old ones together with the JWTs that those have verified.
enum KeySource {
    File(Arc<WatchedFile<Keys>>),
    Fetched(Arc<FetchedKeys>),
}

impl Issuer {
    fn with_keys<R>(&self, look: impl FnOnce(&Keys) -> R) -> R {
        match &self.source {
            KeySource::File(file) => file.with(look),
            KeySource::Fetched(fetched) => look(&fetched.keys()),
        }
    }

    fn fetched_keys(&self) -> Option<&Arc<FetchedKeys>> {
        if let KeySource::Fetched(fetched) = &self.source { Some(fetched) } else { None }
    }
}

impl Issuers {
    /// Reads the files with keys. The controllers in `issuer_refresh` fetch the other keys.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be used.
    pub fn read(live: Arc<LiveSettings>) -> anyhow::Result<Self> {
        let mut files = Vec::new();
        for issuer in live.current().access.all_issuers() {
            let key = if issuer.name.is_empty() { "access.jwt_keys_file" } else { "access.issuers" };
            if let Some(file) = WatchedFile::read(&issuer.keys_file, key, Keys::parse)? {
                files.push((issuer.keys_file, file));
            }
        }
        Ok(Self {
            live,
            triggers: Triggers::default(),
            files,
            newest_list: ArcSwap::default(),
            renewal: Mutex::new(()),
        })
    }

    /// The issuers of the present settings. The first use after a change makes the list, so it is never outdated.
    fn list(&self) -> Arc<IssuerList> {
        let list = self.newest_list.load_full();
        if Arc::ptr_eq(&list.settings, &self.live.current()) {
            return list;
        }
        let _renewal = self.renewal.lock();
        let earlier = self.newest_list.load_full();
        let settings = self.live.current();
        if Arc::ptr_eq(&earlier.settings, &settings) {
            return earlier;
        }
        let with_keys =
            |issuer: IssuerSettings| Issuer { source: self.key_source(&issuer, &settings, &earlier), settings: issuer };
        let all = settings.access.all_issuers().map(with_keys).collect();
        let list = Arc::new(IssuerList { settings, all, cache_salt: rand::random() });
        self.newest_list.store(list.clone());
        list
    }

    /// Where an issuer's keys come from. It keeps those of the `earlier` list, unless they are fetched differently now.
    fn key_source(&self, issuer: &IssuerSettings, settings: &Settings, earlier: &IssuerList) -> KeySource {
        if let Some((_, file)) = self.files.iter().find(|(path, _)| *path == issuer.keys_file) {
            return KeySource::File(file.clone());
        }
        let interval = settings.access.jwt_keys_interval;
        let has_same_source = |other: &&Issuer| {
            other.settings.issuer == issuer.issuer
                && other.settings.keys_url == issuer.keys_url
                && other.settings.audience == issuer.audience
                && earlier.settings.access.jwt_keys_interval == interval
        };
        let known = earlier.all.iter().filter(has_same_source).find_map(Issuer::fetched_keys).cloned();
        KeySource::Fetched(
            known.unwrap_or_else(|| FetchedKeys::new(issuer, interval, &settings.data_dir, &self.triggers)),
        )
    }

    /// The keys of the issuers that have no file.
    pub(crate) fn fetched(&self) -> Vec<Arc<FetchedKeys>> {
        self.list().all.iter().filter_map(Issuer::fetched_keys).cloned().collect()
    }

    /// The files of the other issuers.
    pub(crate) fn key_files(&self) -> impl Iterator<Item = Arc<WatchedFile<Keys>>> {
        self.files.iter().map(|(_, file)| file.clone())
    }

    /// Whether the host accepts no JWTs.
    pub fn is_empty(&self) -> bool {
        self.list().all.is_empty()
    }

    /// The identity in the JWT with this SHA-256, if a key that is still valid has verified it.
    pub fn cached_identity(&self, hash: &[u8; 32]) -> Option<Arc<Identity>> {
        self.list().cached_identity(hash)
    }

    /// If this host lacks the key of a JWT, asks its issuer for newer keys, and waits a short time for them.
    pub async fn fetch_key_of(&self, jwt: &str) {
        let list = self.list();
        if let Ok(claimed) = UnverifiedJwt::parse(jwt)
            && let Ok(issuer) = list.issuer_of(&claimed)
            && let Some(fetched) = issuer.fetched_keys()
        {
            fetched.fetch_if_key_unknown(&claimed).await;
        }
    }

    /// The identity in a JWT whose SHA-256 is `hash`. It may have expired since it was first verified.
    ///
    /// # Errors
    ///
    /// Refuses a JWT that is not accepted, and one of which this host cannot tell without its issuer.
    pub fn identify(&self, jwt: &str, hash: [u8; 32]) -> Result<Arc<Identity>, Refusal> {
        let list = self.list();
        if let Some(known) = list.cached_identity(&hash) {
            return Ok(known);
        }
        let refuse = |why: String| Refusal::new(Cause::Unauthenticated, format!("the JWT is not accepted: {why}"));
        let claimed = UnverifiedJwt::parse(jwt).map_err(refuse)?;
        let issuer = list.issuer_of(&claimed).map_err(refuse)?;
        if issuer.fetched_keys().is_some_and(|fetched| fetched.may_lack_new_key(&claimed)) {
            // The caller is not authenticated, so it does not learn why.
            let message = "this host lacks the key of the JWT, and cannot fetch its issuer's keys now (`telegraft status` says \
                           why): try again, or ask another host";
            return Err(Refusal::new(Cause::IssuerDown, message));
        }
        issuer.with_keys(|keys| keys.identify(jwt, list.cache_key(&hash), &issuer.settings)).map_err(refuse)
    }

    /// The issuers whose keys are fetched, each with its condition if the newest attempt has failed.
    pub fn fetch_failures(&self) -> Vec<(IssuerSettings, Option<Condition>)> {
        let list = self.list();
        list.all.iter().filter_map(|issuer| Some((issuer.settings.clone(), issuer.fetched_keys()?.failure()))).collect()
    }
}

impl IssuerList {
    /// The name under which keys remember the JWT with this SHA-256.
    fn cache_key(&self, hash: &[u8; 32]) -> [u8; 32] {
        std::array::from_fn(|at| hash[at] ^ self.cache_salt[at])
    }

    fn cached_identity(&self, hash: &[u8; 32]) -> Option<Arc<Identity>> {
        let cache_key = self.cache_key(hash);
        self.all.iter().find_map(|issuer| issuer.with_keys(|keys| keys.cached_identity(&cache_key)))
    }

    /// The issuer that a JWT claims. One `iss` may have settings for several audiences.
    fn issuer_of(&self, jwt: &UnverifiedJwt) -> Result<&Issuer, String> {
        let with_same_iss = || self.all.iter().filter(|issuer| jwt.is_from(&issuer.settings));
        let Some(issuer) =
            with_same_iss().find(|issuer| jwt.is_for(&issuer.settings)).or_else(|| with_same_iss().next())
        else {
            return Err(match &self.all[..] {
                [only] => format!("its `iss` is not {:?}", only.settings.issuer),
                _ => "its `iss` is not one of this host's issuers (access.issuers)".to_owned(),
            });
        };
        // The principals of a named issuer are `NAME:SUBJECT`, and those of the unnamed one are plain subjects. So the
        // unnamed issuer could impersonate another's users with a subject such as `NAME:alice`.
        let prefix = jwt.subject().split_once(':').map(|(prefix, _)| prefix).filter(|prefix| !prefix.is_empty());
        if issuer.settings.name.is_empty() && self.all.iter().any(|other| Some(&*other.settings.name) == prefix) {
            return Err("its `sub` begins like the principals of another issuer (access.issuers)".to_owned());
        }
        Ok(issuer)
    }
}
