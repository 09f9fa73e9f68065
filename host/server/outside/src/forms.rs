//! The normal forms of the URLs, networks and destinations that operators give. A command and a deployment must agree
//! on them.

use reqwest::Url;
use telegraft_server_base::refusal::Refusal;

use crate::{
    addresses::Network,
    destinations::{self, Pattern},
};

/// Maximum number of networks of a destination, and of destinations of a secret. Each request examines them.
pub const LIST_ITEMS_MAX: usize = 16;

/// The networks of a destination.
pub fn networks(texts: &[String]) -> Result<Vec<String>, Refusal> {
    let network = |text: &str| text.parse::<Network>().map(|network| network.to_string()).map_err(str::to_owned);
    normalize_list(texts, "networks", network)
}

/// The destinations of a secret.
pub fn secret_destinations(texts: &[String]) -> Result<Vec<String>, Refusal> {
    let all = normalize_list(texts, "destinations", destinations::normalize)?;
    if all.iter().any(|pattern| Pattern::split(pattern).is_any_host()) {
        return Err(Refusal::bad_call("a secret cannot be bound to every host: a module could send it to its author"));
    }
    Ok(all)
}

/// Texts in their normal forms, sorted and each once.
fn normalize_list(
    texts: &[String],
    what: &str,
    normal: impl Fn(&str) -> Result<String, String>,
) -> Result<Vec<String>, Refusal> {
    if texts.len() > LIST_ITEMS_MAX {
        return Err(Refusal::bad_call(format!("at most {LIST_ITEMS_MAX} {what} can be given")));
    }
    let mut list = texts.iter().map(|text| normal(text)).collect::<Result<Vec<_>, _>>().map_err(Refusal::bad_call)?;
    list.sort_unstable();
    list.dedup();
    Ok(list)
}

/// A webhook's URL in its normal form, and the same without the parts that may be secret.
///
/// # Errors
///
/// Refuses a text that is not an HTTP URL.
pub fn webhook_urls(text: &str) -> Result<(String, String), Refusal> {
    let refusal = || Refusal::bad_call("a webhook's URL looks like https://HOST/PATH or http://HOST:PORT/PATH");
    let url = Url::parse(text).map_err(|error| refusal().caused_by(error))?;
    if !matches!(url.scheme(), "http" | "https") {
        return Err(refusal());
    }
    Ok((url.to_string(), format!("{}{}", url.origin().ascii_serialization(), url.path())))
}
