//! Requests to the endpoints of webhooks. An endpoint is not trusted: its time and its reply are limited, it cannot redirect,
//! and nothing of its reply but the status is shown.

use std::{error::Error, time::Duration};

use http::header::CONTENT_TYPE;
use reqwest::{Client, redirect::Policy};
use tokio::{sync::OnceCell, task::spawn_blocking};

use super::batch::Request;

/// Time limit of one attempt, from connecting to the end of the reply.
const ATTEMPT_TIME_MAX: Duration = Duration::from_secs(15);
/// Bytes of a reply that are read, only so that its connection can be used again.
const REPLY_BYTES_MAX: usize = 64 << 10;
/// The header with a request's signature.
const SIGNATURE_HEADER: &str = "telegraft-signature";

/// The HTTP clients, which are created when they are first needed. Plain HTTP also works on a system without CAs.
#[derive(Default)]
pub struct Endpoints {
    plain: OnceCell<Client>,
    with_tls: OnceCell<Client>,
}

impl Endpoints {
    /// Sends a request once.
    ///
    /// # Errors
    ///
    /// Says for people why the endpoint has not accepted it, without the URL, which may have secrets.
    pub async fn post(&self, url: &str, request: &Request) -> Result<(), String> {
        let has_tls = url.starts_with("https:");
        let create = async || spawn_blocking(move || client(has_tls)).await.map_err(|error| error.to_string())?;
        let client = if has_tls { &self.with_tls } else { &self.plain }.get_or_try_init(create).await?;
        let mut post = client.post(url).header(CONTENT_TYPE, "application/json").body(request.body.clone());
        if let Some(signature) = &request.signature {
            post = post.header(SIGNATURE_HEADER, signature);
        }
        let mut reply = post.send().await.map_err(|error| {
            if error.is_timeout() {
                return format!("the endpoint has not answered within {} s", ATTEMPT_TIME_MAX.as_secs());
            }
            format!("the endpoint cannot be reached: {}", root_cause(&error.without_url()))
        })?;
        let (status, mut bytes) = (reply.status(), 0);
        while bytes < REPLY_BYTES_MAX
            && let Ok(Some(chunk)) = reply.chunk().await
        {
            bytes += chunk.len();
        }
        match status {
            _ if status.is_success() => Ok(()),
            _ if status.is_redirection() => Err(format!("the endpoint answers {status}; redirects are not followed")),
            _ => Err(format!("the endpoint answers {status}")),
        }
    }
}

/// Creates a client. With TLS, this reads the system's CAs from their files.
fn client(has_tls: bool) -> Result<Client, String> {
    // Fails only if there is a provider already.
    #[expect(deprecated, reason = "it lacks post-quantum algorithms, but the other provider takes minutes to compile")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let builder = Client::builder()
        .user_agent(concat!("telegraft/", env!("CARGO_PKG_VERSION")))
        .timeout(ATTEMPT_TIME_MAX)
        .redirect(Policy::none())
        .no_proxy();
    let builder = if has_tls { builder } else { builder.tls_certs_only([]) };
    builder.build().map_err(|error| format!("this host cannot send requests: {}", root_cause(&error)))
}

fn root_cause(error: &(dyn Error + 'static)) -> String {
    std::iter::successors(Some(error), |&error| error.source()).last().map(ToString::to_string).unwrap_or_default()
}
