//! What operators are told about public certificates: which ones are due, and which domains have none.

use std::time::{Duration, UNIX_EPOCH};

use telegraft_conditions::{
    Condition, Kind, Subject,
    kinds::projects::{
        DOMAIN_CERTIFICATE_DUE, DOMAIN_CERTIFICATE_EXPIRING, DOMAIN_CERTIFICATE_MISSING, DOMAIN_NEEDS_PROXY,
        DOMAIN_NOT_COVERED,
    },
};
use telegraft_config::tls::pem::format_date;
use telegraft_server_member::host::state::HostState;

use crate::{
    domains::{has_valid_file, ordered_domains},
    record::Record,
    store::{Store, ordering_obstacle},
};

/// Says what is wrong with a certificate that is due, and what happens next.
pub fn renewal_condition(store: &Store, domain: &str, record: &Record) -> Option<Condition> {
    let now_s = store.now_s();
    if !record.is_due(&store.settings().url, now_s) {
        return None;
    }
    let fact = match &record.certificate {
        None => "is missing".to_owned(),
        Some(certificate) if certificate.expires_s <= now_s => {
            format!("expired at {}", format_time(certificate.expires_s))
        }
        Some(certificate) => format!("is due for renewal, and expires at {}", format_time(certificate.expires_s)),
    };
    let message = format!(
        "the certificate of {domain} {fact}: {} (docs/operating/public-certificates.md)",
        outlook(store, record)
    );
    // A cluster that was created a moment ago serves nobody yet, so a script's `status` after `cluster init` succeeds.
    let can_wait = has_valid_file(&store.host, domain) || store.delays_first_order(&store.host.directory.current());
    let kind = if can_wait { &DOMAIN_CERTIFICATE_DUE } else { urgency(record, now_s) };
    Some(Condition::new(kind, Subject::Domain(domain.to_owned()), message))
}

/// The kind of condition for a certificate that is due.
fn urgency(record: &Record, now_s: u64) -> &'static Kind {
    match &record.certificate {
        Some(certificate) if now_s < certificate.urgent_from_s() => &DOMAIN_CERTIFICATE_DUE,
        Some(certificate) if now_s < certificate.expires_s => &DOMAIN_CERTIFICATE_EXPIRING,
        Some(_) | None => &DOMAIN_CERTIFICATE_MISSING,
    }
}

/// What the cluster does about a certificate that is due.
fn outlook(store: &Store, record: &Record) -> String {
    let next = format_time(record.next_s);
    if let Some(why) = ordering_obstacle(&store.host.directory.current()) {
        why.to_owned()
    } else if record.attempts == 0 {
        "an order begins soon, if all hosts have these `tls.acme` settings".to_owned()
    } else if record.failure.is_empty() {
        format!("an order has begun, and is repeated at {next} if necessary")
    } else {
        let place = if record.failed_host == 0 { String::new() } else { format!(" on host {}", record.failed_host) };
        format!("an order has failed{place}, and is repeated at {next}: {}", record.failure)
    }
}

fn format_time(seconds: u64) -> String {
    format_date(UNIX_EPOCH.checked_add(Duration::from_secs(seconds)).unwrap_or(UNIX_EPOCH))
}

/// One condition for each domain of a project that this host neither has a certificate for, nor orders one. A port
/// without TLS needs none.
pub fn uncovered_domains(host: &HostState) -> Vec<Condition> {
    let Some(tls) = host.ports.client.tls() else { return Vec::new() };
    let credentials = tls.current();
    let ordered = ordered_domains(host);
    let is_covered = |domain: &String| {
        ordered.contains(domain)
            || credentials.own.covers(domain)
            || credentials.public.iter().any(|file| file.facts.covers(domain))
    };
    let serves_browsers = !ordered.is_empty() || !credentials.public.is_empty();
    let kind = if serves_browsers { &DOMAIN_NOT_COVERED } else { &DOMAIN_NEEDS_PROXY };
    let mut conditions = Vec::new();
    for project in host.directory.current().projects() {
        let domains = project.current.iter().flat_map(|deployment| &deployment.domains);
        // No CA issues a certificate for the names that `telegraft dev` uses.
        for domain in domains.filter(|domain| !is_covered(domain) && !domain.ends_with(".localhost")) {
            let message = format!(
                "the project {} has the domain {domain}, which is in neither `tls.acme.domains` nor `tls.public`",
                project.name
            );
            conditions.push(Condition::new(kind, Subject::Domain(domain.clone()), message));
        }
    }
    conditions
}
