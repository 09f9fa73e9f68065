//! [`FixedSettings`]: the settings that never change while a host runs.
//!
//! Each type here dereferences to the whole settings, and hides the storable keys behind fields of the same names. So
//! `host.settings.access.required`, which would miss the value that the cluster stores, does not compile.

use std::ops::Deref;

use super::{RequestSettings, Settings, TlsSettings};

/// Stands in for keys that the cluster may store. Read them from the host's `live_settings()`.
pub struct UseLiveSettings;

/// The settings with which a host has started, without the keys that the cluster may store.
pub struct FixedSettings {
    all: Settings,
    /// The fixed keys of TLS.
    pub tls: FixedTlsSettings,
    /// The fixed limits of requests.
    pub requests: FixedRequestSettings,
    /// Storable.
    pub access: UseLiveSettings,
    /// Storable.
    pub backups: UseLiveSettings,
    /// Storable.
    pub destinations: UseLiveSettings,
    /// Storable.
    pub heal: UseLiveSettings,
    /// Storable.
    pub web: UseLiveSettings,
}

/// The settings of TLS, without the keys that the cluster may store.
pub struct FixedTlsSettings {
    all: TlsSettings,
    /// Storable.
    pub acme: UseLiveSettings,
    /// Storable.
    pub certificate_lifetime: UseLiveSettings,
    /// Storable.
    pub names: UseLiveSettings,
}

/// The limits of requests, without the keys that the cluster may store.
pub struct FixedRequestSettings {
    all: RequestSettings,
    /// Storable.
    pub payload_bytes_max: UseLiveSettings,
}

impl From<Settings> for FixedSettings {
    fn from(all: Settings) -> Self {
        Self {
            tls: FixedTlsSettings {
                all: all.tls.clone(),
                acme: UseLiveSettings,
                certificate_lifetime: UseLiveSettings,
                names: UseLiveSettings,
            },
            requests: FixedRequestSettings { all: all.requests.clone(), payload_bytes_max: UseLiveSettings },
            access: UseLiveSettings,
            backups: UseLiveSettings,
            destinations: UseLiveSettings,
            heal: UseLiveSettings,
            web: UseLiveSettings,
            all,
        }
    }
}

impl Deref for FixedSettings {
    type Target = Settings;

    fn deref(&self) -> &Settings {
        &self.all
    }
}

impl Deref for FixedTlsSettings {
    type Target = TlsSettings;

    fn deref(&self) -> &TlsSettings {
        &self.all
    }
}

impl Deref for FixedRequestSettings {
    type Target = RequestSettings;

    fn deref(&self) -> &RequestSettings {
        &self.all
    }
}
