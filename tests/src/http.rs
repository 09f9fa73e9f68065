//! A minimal HTTP/1.1 client for a host's health and metrics, and for routes.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context, Result, anyhow};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

/// A response.
#[derive(Clone, Debug)]
pub struct Page {
    /// The HTTP status, for example 200.
    pub status: u16,
    /// The status line and the headers.
    pub head: String,
    /// The body. A chunked body still contains its chunk sizes.
    pub body: String,
}

/// Gets `path`, within five seconds.
///
/// # Errors
///
/// If there is no response, or it is not HTTP.
pub async fn get(address: SocketAddr, path: &str) -> Result<Page> {
    send(address, &format!("GET {path}"), &[("host", &address.to_string())], "").await
}

/// Sends a request, such as `POST /path`, and waits five seconds for its response.
///
/// # Errors
///
/// As for [`get`].
pub async fn send(address: SocketAddr, what: &str, headers: &[(&str, &str)], body: &str) -> Result<Page> {
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;
        let headers: Vec<String> = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        let request = format!(
            "{what} HTTP/1.1\r\n{}content-length: {}\r\nconnection: close\r\n\r\n{body}",
            headers.concat(),
            body.len()
        );
        stream.write_all(request.as_bytes()).await?;
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await?;
        Ok::<_, std::io::Error>(answer)
    };
    let answer = timeout(Duration::from_secs(5), exchange).await.context("no response within 5 s")??;
    let answer = String::from_utf8_lossy(&answer);
    let (head, body) = answer.split_once("\r\n\r\n").ok_or_else(|| anyhow!("not HTTP: {answer:?}"))?;
    let status = head.split_whitespace().nth(1).and_then(|code| code.parse().ok());
    Ok(Page {
        status: status.ok_or_else(|| anyhow!("no status in {head:?}"))?,
        head: head.to_owned(),
        body: body.to_owned(),
    })
}
