//! The HTTP server that the tellers call. It notes the key of each request, and then is often slow, busy or silent.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context as _, Result};
use fastrand::Rng;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::sleep,
};

/// The header that has a call's number in its machine.
pub const CALL_HEADER: &str = "teller-call";
/// Time limit of an attempt, in milliseconds.
pub const TIMEOUT_MS: u32 = 1_000;
/// Longest usual time until a response, in milliseconds. Leaders are lost meanwhile.
const DELAY_MS_MAX: u32 = 200;

/// The keys with which each call has arrived, by its [name](call_name).
pub type Keys = BTreeMap<String, BTreeSet<String>>;

/// The name of a call, from the label of its write, which is its body, and from its number. The server responds with
/// it.
pub fn call_name(label: &str, call: u64) -> String {
    format!("{label}, call {call}")
}

/// The running server. It ends when this is dropped.
pub struct Server {
    address: SocketAddr,
    keys: Arc<Mutex<Keys>>,
    _accepting: JoinSet<()>,
}

impl Server {
    pub async fn start(address: SocketAddr, mut rng: Rng) -> Result<Self> {
        let listener = TcpListener::bind(address).await.with_context(|| format!("listening on {address}"))?;
        let address = listener.local_addr()?;
        let keys = Arc::<Mutex<Keys>>::default();
        let noted = keys.clone();
        let accept = async move {
            let mut connections = JoinSet::new();
            while let Ok((socket, _)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                connections.spawn(serve(socket, noted.clone(), rng.fork()));
            }
        };
        Ok(Self { address, keys, _accepting: JoinSet::from_iter([accept]) })
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub fn keys(&self) -> Keys {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Answers the requests of a connection, until either side ends it.
async fn serve(socket: TcpStream, keys: Arc<Mutex<Keys>>, mut rng: Rng) -> Result<()> {
    let mut socket = BufReader::new(socket);
    loop {
        let request = Request::read(&mut socket).await?;
        let name = call_name(&request.body, request.header(CALL_HEADER).parse()?);
        let key = request.header("idempotency-key").to_owned();
        keys.lock().unwrap_or_else(PoisonError::into_inner).entry(name.clone()).or_default().insert(key);
        let (status, delay_ms) = match rng.u8(..32) {
            0..2 => return Ok(()),
            2 => ("200 OK", TIMEOUT_MS + DELAY_MS_MAX),
            3..6 => ("503 Service Unavailable", 0),
            _ => ("200 OK", rng.u32(..DELAY_MS_MAX)),
        };
        sleep(Duration::from_millis(delay_ms.into())).await;
        let response = format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{name}", name.len());
        socket.write_all(response.as_bytes()).await?;
    }
}

/// An HTTP request with a text as its body.
pub struct Request {
    /// The path in its first line.
    pub path: String,
    /// The body.
    pub body: String,
    headers: BTreeMap<String, String>,
}

impl Request {
    /// Reads a whole request.
    ///
    /// # Errors
    ///
    /// If the connection ends before that.
    pub async fn read(socket: &mut BufReader<TcpStream>) -> Result<Self> {
        let mut headers = BTreeMap::new();
        let mut line = String::new();
        socket.read_line(&mut line).await?;
        if line.starts_with("GET ") || line.starts_with("HEAD ") {
            headers.insert("content-length".to_owned(), "0".to_owned());
        }
        let path = std::mem::take(&mut line).split(' ').nth(1).context("no request")?.to_owned();
        while socket.read_line(&mut line).await? > "\r\n".len() {
            headers.extend(line.split_once(':').map(|(name, value)| (name.to_lowercase(), value.trim().to_owned())));
            line.clear();
        }
        let mut body = vec![0; headers.get("content-length").context("no length")?.parse()?];
        socket.read_exact(&mut body).await?;
        Ok(Self { path, body: String::from_utf8(body)?, headers })
    }

    /// The value of a header with a name in lower case; empty if there is none.
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }
}
