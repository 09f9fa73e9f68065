//! What the cluster knows of a domain, and when its next attempt is due. Times are seconds since the Unix epoch.
//!
//! An attempt is recorded before it begins, with the time of the next one. So no crash and no new leader shortens a
//! pause.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};
use telegraft_config::{
    settings::AcmeSettings,
    tls::{credentials::PublicCertificate, pem::Pem},
};
use telegraft_ports::truncate_text;

/// How often the pause between attempts doubles.
const DOUBLINGS_MAX: u32 = 6;
/// More than any pause, in seconds. An attempt that is further away was planned by a wrong clock.
const PAUSE_S_MAX: u64 = 3 * 86_400;
/// Maximum length of a failure's text, and of a chain of certificates, in bytes.
const FAILURE_BYTES_MAX: usize = 512;
const CHAIN_BYTES_MAX: usize = 32 << 10;

/// The record of a domain. It is stored as JSON, and has no `Debug`, because it has private keys.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The key of the cluster's account, as PKCS #8.
    pub account: Vec<u8>,
    pub certificate: Option<Certificate>,
    /// The URL of the CA of the newest attempt, and when that began.
    pub asked: String,
    pub began_s: u64,
    /// Number of attempts since the last success.
    pub attempts: u32,
    /// Why the last finished attempt has failed. Empty after a success.
    pub failure: String,
    /// The host that has made that attempt; 0 if an older version has written the record.
    pub failed_host: u64,
    /// The earliest time of another attempt.
    pub next_s: u64,
    /// The digest that hosts show the CA.
    pub challenge: Option<[u8; 32]>,
}

/// A certificate that a CA has issued.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Certificate {
    /// The URL of the CA.
    issuer: String,
    /// In PEM format.
    chain: String,
    key: String,
    begins_s: u64,
    pub expires_s: u64,
}

impl Certificate {
    /// Checks what a CA has sent, before it replaces a certificate that works.
    pub fn new(issuer: &str, domain: &str, chain: String, key: String, now_s: u64) -> Result<Self> {
        ensure!(chain.len() <= CHAIN_BYTES_MAX, "the CA's certificate has more than {CHAIN_BYTES_MAX} bytes");
        let new = Self { issuer: issuer.to_owned(), chain, key, begins_s: 0, expires_s: 0 };
        let facts = new.public()?.facts;
        let seconds = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        ensure!(facts.has_domain(domain), "the CA's certificate is for another name");
        ensure!(seconds(facts.expires) > now_s, "the CA's certificate has expired: check this host's clock");
        Ok(Self { begins_s: seconds(facts.valid_from), expires_s: seconds(facts.expires), ..new })
    }

    /// When three quarters of the time for its renewal have passed. That leaves a week of 90 days.
    pub fn urgent_from_s(&self) -> u64 {
        self.expires_s - self.expires_s.saturating_sub(self.begins_s) / 12
    }

    /// The form in which a port presents it.
    pub fn public(&self) -> Result<PublicCertificate> {
        PublicCertificate::new(
            &Pem::from_text("the CA's answer", &self.chain),
            &Pem::from_text("the ordered key", &self.key),
        )
    }
}

impl Record {
    /// Whether the certificate is missing, in the last third of its life, or from another CA, such as one for trials.
    pub fn is_due(&self, url: &str, now_s: u64) -> bool {
        self.certificate.as_ref().is_none_or(|certificate| {
            certificate.issuer != url
                || now_s >= certificate.expires_s - certificate.expires_s.saturating_sub(certificate.begins_s) / 3
        })
    }

    /// Whether an attempt should begin.
    pub fn wants_attempt(&self, url: &str, now_s: u64) -> bool {
        let is_backing_off = self.asked == url && (1..=PAUSE_S_MAX).contains(&self.next_s.saturating_sub(now_s));
        self.is_due(url, now_s) && !is_backing_off
    }

    /// Notes that an attempt begins. Returns the time until the next one.
    pub fn begin(&mut self, settings: &AcmeSettings, now_s: u64) -> Duration {
        if self.asked != settings.url {
            // The failures at another CA do not count.
            self.asked = settings.url.clone();
            self.attempts = 0;
            self.failure = String::new();
        }
        let pause = settings.retry_time * 2_u32.pow(self.attempts.min(DOUBLINGS_MAX));
        self.began_s = now_s;
        self.next_s = now_s + pause.as_secs();
        self.attempts = self.attempts.saturating_add(1);
        self.challenge = None;
        pause
    }

    /// Notes that the attempt has failed, and until when the CA wants no other.
    pub fn fail(&mut self, why: &str, until_s: u64) {
        self.failure = truncate_text(why, FAILURE_BYTES_MAX).replace(char::is_control, " ");
        self.next_s = self.next_s.max(until_s);
        self.challenge = None;
    }

    /// Notes that the attempt has succeeded. The pauses keep growing if the certificate is due at once.
    pub fn succeed(&mut self, certificate: Certificate, settings: &AcmeSettings) {
        self.certificate = Some(certificate);
        self.challenge = None;
        self.failure = String::new();
        let next_s = self.began_s + settings.retry_time.as_secs();
        if !self.is_due(&settings.url, next_s) {
            self.attempts = 0;
            self.next_s = next_s;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400;

    fn settings() -> AcmeSettings {
        AcmeSettings { url: "a".into(), ..AcmeSettings::default() }
    }

    fn certificate(begins_s: u64, expires_s: u64) -> Certificate {
        Certificate { issuer: "a".into(), begins_s, expires_s, ..Certificate::default() }
    }

    /// The minutes in which the first attempts begin, if each has this end.
    fn minutes(count: usize, end: impl Fn(&mut Record, u64)) -> Vec<u64> {
        let mut record = Record::default();
        let mut begun = Vec::new();
        for now_s in (DAY..200 * DAY).step_by(60) {
            if begun.len() < count && record.wants_attempt("a", now_s) {
                record.begin(&settings(), now_s);
                end(&mut record, now_s);
                begun.push((now_s - DAY) / 60);
            }
        }
        begun
    }

    #[test]
    fn pauses_grow_after_failures_crashes_and_useless_certificates() {
        let growing = [0, 2, 6, 14, 30, 62, 126, 254, 382];
        assert_eq!(minutes(9, |record, now_s| record.fail("no", now_s)), growing);
        assert_eq!(minutes(9, |_, _| {}), growing);
        assert_eq!(minutes(9, |record, now_s| record.succeed(certificate(0, now_s + 600), &settings())), growing);
        assert_eq!(minutes(3, |record, now_s| record.fail("too many", now_s + DAY)), [0, 1_440, 2_880]);
    }

    #[test]
    fn a_certificate_is_renewed_after_two_thirds_of_its_life() {
        for days in [6, 90] {
            let begun = minutes(3, |record, now_s| record.succeed(certificate(now_s, now_s + days * DAY), &settings()));
            assert_eq!(begun, [0, days * 960, days * 1_920]);
        }
    }

    #[test]
    fn a_renewal_becomes_urgent_in_the_last_twelfth_of_a_life() {
        assert_eq!(certificate(10 * DAY, 130 * DAY).urgent_from_s(), 120 * DAY);
    }

    #[test]
    fn neither_another_ca_nor_a_corrected_clock_has_to_wait() {
        let mut record = Record::default();
        record.begin(&settings(), 365 * DAY);
        assert!(record.wants_attempt("a", DAY));
        record.succeed(certificate(365 * DAY, 400 * DAY), &settings());
        assert_eq!(["a", "b"].map(|url| record.wants_attempt(url, 365 * DAY)), [false, true]);
    }

    #[test]
    fn a_failure_keeps_the_certificate_and_stays_one_short_line() {
        let mut record =
            Record { certificate: Some(certificate(0, DAY)), challenge: Some([1; 32]), ..Record::default() };
        record.fail(&"a\n\x1bb".repeat(1_000), 0);
        assert_eq!(record.failure, "a  b".repeat(FAILURE_BYTES_MAX / 4));
        assert!(record.certificate.is_some() && record.challenge.is_none());
    }
}
