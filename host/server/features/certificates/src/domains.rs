//! Which domains get a certificate from the CA.

use std::time::SystemTime;

use telegraft_config::settings::AcmeSettings;
use telegraft_server_member::host::state::HostState;

/// The domains of `tls.acme.domains`, and those of the deployed projects if certificates follow them.
pub fn ordered_domains(host: &HostState) -> Vec<String> {
    let settings = host.live_settings();
    let mut domains = settings.tls.acme.domains.clone();
    if !settings.tls.acme.follows_projects {
        return domains;
    }
    let state = host.directory.current();
    let of_projects = state.projects().filter_map(|project| project.current).flat_map(|deployment| deployment.domains);
    for domain in of_projects {
        if is_public_name(&domain) && !has_valid_file(host, &domain) && !domains.contains(&domain) {
            domains.push(domain);
        }
    }
    domains
}

/// Whether a CA could issue a certificate for a project's domain. None does for the names that `telegraft dev` uses.
fn is_public_name(domain: &str) -> bool {
    AcmeSettings::is_domain(domain) && domain.contains('.') && !domain.ends_with(".localhost")
}

/// Whether `tls.public` has a certificate that the port presents if the ordered one is missing or has expired.
pub fn has_valid_file(host: &HostState, domain: &str) -> bool {
    let Some(tls) = host.ports.client.tls() else { return false };
    tls.current().public.iter().any(|file| file.facts.covers(domain) && file.facts.expires > SystemTime::now())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_public_names_of_projects_are_ordered() {
        assert!(is_public_name("shop.example.com"));
        for domain in ["localhost", "shop.localhost", "intranet", "10.0.0.1"] {
            assert!(!is_public_name(domain), "{domain}");
        }
    }
}
