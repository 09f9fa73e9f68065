//! The issuers whose JWTs this host accepts: which of them a JWT belongs to, where its keys come from, and that no two
//! of them can name the same principal.

use std::{path::Path, sync::Arc};

use telegraft_conditions::Condition;
use telegraft_config::settings::{AccessSettings, IssuerSettings};
use telegraft_proto::internal::Identity;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_controllers::Controllers;

use crate::{
    credential_files::WatchedFile,
    issuer_keys::{FetchedKeys, Triggers},
    issuer_refresh::{IssuerCopies, IssuerRefresh},
    jwt::{Keys, UnverifiedJwt},
};

/// All issuers of a host's settings.
#[derive(Default)]
pub struct Issuers {
    all: Vec<Issuer>,
    triggers: Triggers,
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
    /// Reads the files with keys, and begins to fetch the other keys. Must be called within the runtime.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be used, but never because of an issuer's answer.
    pub fn start(access: &AccessSettings, data_dir: &Path, controllers: &Controllers) -> anyhow::Result<Self> {
        let triggers = Triggers::default();
        let start = |settings: IssuerSettings| {
            let key = if settings.name.is_empty() { "access.jwt_keys_file" } else { "access.issuers" };
            let source = match WatchedFile::read(&settings.keys_file, key, Keys::parse)? {
                Some(file) => KeySource::File(file),
                None => KeySource::Fetched(FetchedKeys::new(&settings, access.jwt_keys_interval, data_dir, &triggers)),
            };
            Ok(Issuer { settings, source })
        };
        let all = access.all_issuers().map(start).collect::<anyhow::Result<_>>()?;
        let issuers = Self { all, triggers };
        controllers.start(IssuerRefresh { issuers: issuers.fetched(), requested: issuers.triggers.requested.clone() });
        Ok(issuers)
    }

    /// From now on, keeps the fetched keys in the data folder, which must be this host's own by now.
    pub(crate) fn store_keys(&self, controllers: &Controllers) {
        controllers.start(IssuerCopies { issuers: self.fetched(), changed: self.triggers.changed.clone() });
    }

    /// The keys of the issuers that have no file.
    fn fetched(&self) -> Vec<Arc<FetchedKeys>> {
        self.all.iter().filter_map(Issuer::fetched_keys).cloned().collect()
    }

    /// The files of the other issuers.
    pub(crate) fn key_files(&self) -> impl Iterator<Item = Arc<WatchedFile<Keys>>> {
        self.all.iter().filter_map(|issuer| match &issuer.source {
            KeySource::File(file) => Some(file.clone()),
            KeySource::Fetched(_) => None,
        })
    }

    /// Whether the host accepts no JWTs.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// The identity in the JWT with this SHA-256, if a key that is still valid has verified it.
    pub fn cached_identity(&self, hash: &[u8; 32]) -> Option<Arc<Identity>> {
        self.all.iter().find_map(|issuer| issuer.with_keys(|keys| keys.cached_identity(hash)))
    }

    /// If this host lacks the key of a JWT, asks its issuer for newer keys, and waits a short time for them.
    pub async fn fetch_key_of(&self, jwt: &str) {
        if let Ok(claimed) = UnverifiedJwt::parse(jwt)
            && let Ok(issuer) = self.issuer_of(&claimed)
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
        if let Some(known) = self.cached_identity(&hash) {
            return Ok(known);
        }
        let refuse = |why: String| Refusal::new(Cause::Unauthenticated, format!("the JWT is not accepted: {why}"));
        let claimed = UnverifiedJwt::parse(jwt).map_err(refuse)?;
        let issuer = self.issuer_of(&claimed).map_err(refuse)?;
        if issuer.fetched_keys().is_some_and(|fetched| fetched.may_lack_new_key(&claimed)) {
            // The caller is not authenticated, so it does not learn why.
            let message = "this host lacks the key of the JWT, and cannot fetch its issuer's keys now (`telegraft status` says \
                           why): try again, or ask another host";
            return Err(Refusal::new(Cause::IssuerDown, message));
        }
        issuer.with_keys(|keys| keys.identify(jwt, hash, &issuer.settings)).map_err(refuse)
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

    /// The issuers whose keys are fetched, each with its condition if the newest attempt has failed.
    pub fn fetch_failures(&self) -> impl Iterator<Item = (&IssuerSettings, Option<Condition>)> {
        self.all.iter().filter_map(|issuer| Some((&issuer.settings, issuer.fetched_keys()?.failure())))
    }
}
