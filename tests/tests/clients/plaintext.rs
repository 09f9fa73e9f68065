//! Without TLS, a token goes only to this computer. `plaintext.py` and `plaintext.js` check the other libraries.

use anyhow::{Result, ensure};
use telegraft_client::{Client, Options, OptionsError};

/// The second address leads to loopback too, but the library does not take it for that.
const REMOTE: [&str; 2] = ["127.0.0.1:1", "[::ffff:127.0.0.1]:1"];

#[tokio::test]
async fn the_rust_library_sends_a_token_without_tls_only_to_loopback() -> Result<()> {
    let with_token = || Options { token: Some("secret".to_owned()), ..Options::default() };
    let refused = Client::new(REMOTE, with_token());
    ensure!(matches!(refused, Err(OptionsError::PlaintextToken(address)) if address == REMOTE[1]));
    Client::new(REMOTE, Options { allow_plaintext_token: true, ..with_token() })?;
    Client::new(["127.0.0.2:1", "[::1]:1", "localhost:1", "shop.localhost:1"], with_token())?;

    let anonymous = Client::new(REMOTE, Options::default())?;
    let client = anonymous.with_tokens(async || Ok::<_, std::io::Error>("secret".to_owned()));
    let error = client.read_bytes("kv.v1.Kv/Get", Vec::new().into()).await.unwrap_err();
    ensure!(error.to_string().contains("without TLS"), "{error}");
    Ok(())
}
