//! An HTTP client that sends exactly what a test says, over HTTP/1.1 or HTTP/2, and the pieces of the protocols'
//! messages.

use std::{
    io::{Read as _, Write as _},
    net::SocketAddr,
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response, Version};
use http_body_util::{BodyExt as _, Full};
use hyper::{
    body::Incoming,
    client::conn::{http1, http2},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::Value;
use telegraft_tests::{
    cluster::{Cluster, Plan},
    polling::PATIENCE,
};
use tokio::net::TcpStream;

pub const VERSIONS: [Version; 2] = [Version::HTTP_11, Version::HTTP_2];

/// Starts a cluster of one host with further settings. Returns the client address too.
pub async fn one_host(module: &[u8], tables: &str) -> Result<(Cluster, SocketAddr)> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, tables: tables.to_owned(), ..Plan::default() }).await?;
    cluster.install(module).await?;
    let address = cluster.client(1)?.address();
    Ok((cluster, address))
}

/// A request that is being put together.
#[derive(Clone)]
pub struct Call {
    method: Method,
    pub path: String,
    pub headers: Vec<(&'static str, String)>,
    pub body: Bytes,
}

impl Call {
    pub fn new(method: Method, path: &str) -> Self {
        Self { method, path: path.to_owned(), headers: Vec::new(), body: Bytes::new() }
    }

    pub fn post(path: &str, content_type: &str, body: impl Into<Bytes>) -> Self {
        Self { body: body.into(), ..Self::new(Method::POST, path) }.with("content-type", content_type)
    }

    pub fn json(path: &str, message: &Value) -> Self {
        Self::post(path, "application/json", message.to_string())
    }

    pub fn get(path: &str, message: &Value) -> Self {
        let encoded: String = message.to_string().bytes().map(|byte| format!("%{byte:02X}")).collect();
        Self::new(Method::GET, &format!("{path}?encoding=json&message={encoded}"))
    }

    pub fn with(mut self, name: &'static str, value: &str) -> Self {
        self.headers.push((name, value.to_owned()));
        self
    }

    /// Sends the request over HTTP/1.1.
    pub async fn send(self, to: SocketAddr) -> Result<Answer> {
        self.send_over(Version::HTTP_11, to).await
    }

    pub async fn send_over(self, version: Version, to: SocketAddr) -> Result<Answer> {
        let path = self.path.clone();
        tokio::time::timeout(PATIENCE, self.exchange(version, to))
            .await?
            .with_context(|| format!("{path}, {version:?}"))
    }

    async fn exchange(self, version: Version, to: SocketAddr) -> Result<Answer> {
        let (head, body) = self.begin(version, to).await?.into_parts();
        Ok(Answer { status: head.status.as_u16(), headers: head.headers, body: body.collect().await?.to_bytes() })
    }

    /// Sends the request, and waits only for the head of the response.
    pub async fn begin(mut self, version: Version, to: SocketAddr) -> Result<Response<Incoming>> {
        let named = self.headers.iter().position(|(name, _)| *name == "host");
        let host = named.map_or_else(|| to.to_string(), |place| self.headers.remove(place).1);
        let mut request = Request::builder().method(self.method);
        for (name, value) in self.headers {
            request = request.header(name, value.as_bytes());
        }
        let stream = TokioIo::new(TcpStream::connect(to).await?);
        let body = Full::new(self.body);
        Ok(if version == Version::HTTP_2 {
            let (mut sender, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
            tokio::spawn(connection);
            sender.send_request(request.uri(format!("http://{host}{}", self.path)).body(body)?).await?
        } else {
            let (mut sender, connection) = http1::handshake(stream).await?;
            tokio::spawn(connection);
            let request = request.uri(self.path).header("host", host).header("connection", "keep-alive");
            sender.send_request(request.body(body)?).await?
        })
    }
}

/// A whole response.
#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl Answer {
    /// A header's value; empty if it is absent.
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    /// The reply of a call with JSON that has succeeded.
    pub fn reply(&self) -> Result<Value> {
        ensure!(self.status == 200 && self.header("content-type") == "application/json", "{self:?}");
        Ok(serde_json::from_slice(&self.body)?)
    }

    /// Checks that this is an error in Connect's form, whose message has the words. Returns its `ErrorInfo`.
    pub fn error(&self, status: u16, code: &str, words: &str) -> Result<Value> {
        ensure!(self.status == status && self.header("content-type") == "application/json", "not {status}: {self:?}");
        checked(&serde_json::from_slice(&self.body)?, code, words)
    }

    /// The replies of a Connect stream with JSON, and its last message.
    pub fn streamed(&self) -> Result<(Vec<Value>, Value)> {
        ensure!(self.status == 200 && self.header("content-type") == "application/connect+json", "{self:?}");
        let mut frames = frames(&self.body)?;
        let (flags, end) = frames.pop().context("no messages")?;
        ensure!(flags == 2 && frames.iter().all(|(flags, _)| *flags == 0), "{self:?}");
        let replies = frames.iter().map(|(_, reply)| serde_json::from_slice(reply));
        Ok((replies.collect::<Result<_, _>>()?, serde_json::from_slice(&end)?))
    }
}

/// Checks the code and the message of an error. Returns its `ErrorInfo`.
pub fn checked(error: &Value, code: &str, words: &str) -> Result<Value> {
    let has_words = error["message"].as_str().is_some_and(|message| message.contains(words));
    ensure!(error["code"] == code && has_words, "not {code} with {words:?}: {error}");
    Ok(error["details"][0]["debug"].clone())
}

pub fn framed(flags: u8, message: &[u8]) -> Vec<u8> {
    [&[flags], &(message.len() as u32).to_be_bytes()[..], message].concat()
}

/// The messages of a body, with their flags.
pub fn frames(mut body: &[u8]) -> Result<Vec<(u8, Vec<u8>)>> {
    let mut all = Vec::new();
    while !body.is_empty() {
        let ([flags, length @ ..], rest) = body.split_first_chunk::<5>().context("a cut head")?;
        let (message, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize).context("a cut message")?;
        all.push((*flags, message.to_vec()));
        body = rest;
    }
    Ok(all)
}

/// Compresses with `gzip` or `zstd`.
pub fn compressed(name: &str, plain: &[u8]) -> Result<Vec<u8>> {
    if name == "zstd" {
        return Ok(zstd::encode_all(plain, 1)?);
    }
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    encoder.write_all(plain)?;
    Ok(encoder.finish()?)
}

pub fn expanded(name: &str, bytes: &[u8]) -> Result<Vec<u8>> {
    if name == "zstd" {
        return Ok(zstd::decode_all(bytes)?);
    }
    let mut plain = Vec::new();
    flate2::read::GzDecoder::new(bytes).read_to_end(&mut plain)?;
    Ok(plain)
}
