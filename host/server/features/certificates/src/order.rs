//! The steps of one order (RFC 8555, section 7.4), with the challenge TLS-ALPN-01 (RFC 8737).

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use instant_acme::{
    Account, AuthorizationStatus, ChallengeType, Identifier, Key, NewOrder, Order, OrderStatus, RetryPolicy,
};
use rustls::pki_types::PrivatePkcs8KeyDer;

use crate::{
    ca_client::CaClient,
    record::{Certificate, Record},
    store::Store,
};

/// How the CA is asked for an order's progress. The caller's time limit comes first.
const POLL_POLICY: RetryPolicy = RetryPolicy::new().backoff(1.5).timeout(Duration::from_secs(3_600));

/// Orders a certificate with a new key.
pub async fn order(store: &Store, link: CaClient, domain: &str, record: &Record) -> Result<Certificate> {
    let url = &record.asked;
    let der = PrivatePkcs8KeyDer::from(record.account.clone());
    let key = Key::from_pkcs8_der(der.clone_key())?;
    // A CA that knows the key returns its account.
    let account = Account::builder_with_http(Box::new(link)).create_from_key((key, der.into()), url.clone()).await;
    let (account, _) = account.context("there is no account at `tls.acme.url`")?;
    let names = [Identifier::Dns(domain.to_owned())];
    let mut order = account.new_order(&NewOrder::new(&names)).await?;
    let proven = pass_challenge(store, &mut order, domain, record).await;
    proven.context("the CA has not verified the name, whose port 443 must lead to the client port")?;
    let key = order.finalize().await?;
    let chain = order.poll_certificate(&POLL_POLICY).await?;
    Certificate::new(url, domain, chain, key, store.now_s())
}

/// Proves to the CA that the cluster controls the domain, unless the CA still has a valid authorization.
async fn pass_challenge(store: &Store, order: &mut Order, domain: &str, record: &Record) -> Result<()> {
    let mut authorizations = order.authorizations();
    if let Some(mut authorization) = authorizations.next().await.transpose()?
        && authorization.status != AuthorizationStatus::Valid
    {
        let mut challenge =
            authorization.challenge(ChallengeType::TlsAlpn01).context("it does not offer TLS-ALPN-01")?;
        let digest: [u8; 32] = challenge.key_authorization().digest().as_ref().try_into()?;
        store.publish_challenge(domain, record, digest).await?;
        challenge.set_ready().await?;
    }
    if order.poll_ready(&POLL_POLICY).await? == OrderStatus::Ready {
        return Ok(());
    }
    // The order's status need not say why it has failed, so the reason is taken from its challenge.
    let mut authorizations = order.authorizations();
    let mut authorization = authorizations.next().await.context("it has made no challenge")??;
    match authorization.refresh().await?.challenges.iter().find_map(|challenge| challenge.error.clone()) {
        Some(problem) => Err(problem.into()),
        None => bail!("it gives no reason"),
    }
}
