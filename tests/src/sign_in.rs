//! An identity provider that says whatever a test wants, and a browser's cookies. tests/browser has real ones of both.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use anyhow::{Context as _, Result, ensure};
use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use ring::{
    digest::{SHA256, digest},
    signature::{Ed25519KeyPair, KeyPair as _},
};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
};

use crate::http::{self, Page};

/// The secret of the client `private`. Other clients are public.
pub const CLIENT_SECRET: &str = "a+client:secret";

type Form = BTreeMap<String, String>;
/// The request and the claims of each code that is not used yet.
type Codes = BTreeMap<String, (Form, Value)>;

fn form(text: &[u8]) -> Form {
    form_urlencoded::parse(text).into_owned().collect()
}

fn has_client_secret(head: &str) -> bool {
    head.contains(&format!("Basic {}", STANDARD.encode("private:a%2Bclient%3Asecret")))
}

/// The provider, which runs until the test ends.
#[derive(Clone)]
pub struct Provider {
    /// Its issuer.
    pub url: String,
    key: Arc<Ed25519KeyPair>,
    codes: Arc<Mutex<Codes>>,
    /// The status line of its UserInfo endpoint; `None` if it has none.
    user_info_status: Arc<Mutex<Option<&'static str>>>,
}

impl Provider {
    /// Starts it at an address on loopback.
    pub async fn start(address: &str) -> Result<Self> {
        let listener = TcpListener::bind(address.parse::<SocketAddr>()?).await?;
        let key = Arc::new(Ed25519KeyPair::from_seed_unchecked(&[7; 32]).ok().context("no key")?);
        let url = format!("http://{}", listener.local_addr()?);
        let provider = Self { url, key, codes: Arc::default(), user_info_status: Arc::default() };
        let serving = provider.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serving.clone().answer(stream));
            }
        });
        Ok(provider)
    }

    /// Gives it a UserInfo endpoint, which answers with this status line, such as `200 OK`, and never with claims.
    pub fn break_user_info(&self, status: &'static str) {
        *self.user_info_status.lock().unwrap_or_else(PoisonError::into_inner) = Some(status);
    }

    /// Its line under `[sign_in]`, for a public client that lets anyone in.
    pub fn toml(&self, name: &str) -> String {
        format!("providers.{name} = {{ issuer = '{}', client_id = 'public', allow = ['*'] }}\n", self.url)
    }

    /// Lets a user consent at a URL. The `claims` replace those of a valid ID token. Returns the callback's path and
    /// query.
    pub fn consent(&self, url: &str, claims: Value) -> Result<String> {
        let asked = form(url.split_once('?').context("no query")?.1.as_bytes());
        let mut all = json!({"iss": self.url, "aud": asked["client_id"], "nonce": asked["nonce"], "exp": u32::MAX});
        for (name, value) in claims.as_object().into_iter().flatten() {
            all[name] = value.clone();
        }
        let path = asked["redirect_uri"].splitn(4, '/').last().unwrap_or_default();
        let state = &asked["state"];
        let code = format!("the-code-{state}");
        let callback = format!("/{path}?state={state}&code={code}");
        self.codes().insert(code, (asked, all));
        Ok(callback)
    }

    fn codes(&self) -> MutexGuard<'_, Codes> {
        self.codes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn tokens(&self, head: &str, sent: &Form) -> Option<Value> {
        let (asked, claims) = self.codes().remove(sent.get("code")?)?;
        let challenge = URL_SAFE_NO_PAD.encode(digest(&SHA256, sent.get("code_verifier")?.as_bytes()));
        let is_client = match asked["client_id"].as_str() {
            "private" => has_client_secret(head),
            _ => sent.get("client_id") == asked.get("client_id"),
        };
        let is_same = challenge == asked["code_challenge"] && sent.get("redirect_uri") == asked.get("redirect_uri");
        let signed = [json!({"alg": "EdDSA"}), claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let jwt = format!("{signed}.{}", URL_SAFE_NO_PAD.encode(self.key.sign(signed.as_bytes())));
        (is_client && is_same).then(|| json!({"id_token": jwt, "access_token": "the-access-token"}))
    }

    async fn answer(self, stream: TcpStream) -> Result<()> {
        let mut stream = BufReader::new(stream);
        let mut head = String::new();
        while stream.read_line(&mut head).await? > 2 {}
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse::<usize>().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        stream.read_exact(&mut body).await?;
        let [consent, token, keys] = ["consent", "token", "keys"].map(|path| format!("{}/{path}", self.url));
        let user_info_status = *self.user_info_status.lock().unwrap_or_else(PoisonError::into_inner);
        let user = user_info_status.map(|_| format!("{}/user", self.url));
        let path = head.split(' ').nth(1).unwrap_or_default();
        let status = if path == "/user" { user_info_status.unwrap_or("404 Not Found") } else { "200 OK" };
        let body = match path {
            "/user" => json!("a.signed.statement"),
            "/token" if head.contains("Basic ") && !has_client_secret(&head) => json!({"error": "invalid_client"}),
            "/keys" => {
                json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": URL_SAFE_NO_PAD.encode(self.key.public_key())}]})
            }
            "/token" => self.tokens(&head, &form(&body)).unwrap_or_else(|| json!({"error": "invalid_grant"})),
            _ => json!({
                "issuer": self.url, "authorization_endpoint": consent, "token_endpoint": token, "jwks_uri": keys,
                "userinfo_endpoint": user,
            }),
        }
        .to_string();
        let response =
            format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}", body.len());
        Ok(stream.write_all(response.as_bytes()).await?)
    }
}

/// A browser on a project's page, behind a proxy that ends TLS.
#[derive(Clone)]
pub struct Browser {
    domain: String,
    /// `NAME=VALUE`, the oldest first.
    pub cookies: Vec<String>,
}

impl Browser {
    /// One without cookies.
    pub fn new(domain: &str) -> Self {
        Self { domain: domain.to_owned(), cookies: Vec::new() }
    }

    /// Sends a request of the page, such as `POST /path`, and takes the cookies of its response.
    pub async fn send(&mut self, host: SocketAddr, what: &str) -> Result<Page> {
        let origin = format!("https://{}", self.domain);
        let cookies = self.cookies.join("; ");
        let headers = [("host", &*self.domain), ("origin", &*origin), ("cookie", &*cookies)];
        let page = http::send(host, what, &headers, "").await?;
        for (pair, _) in page.head.lines().filter_map(|line| line.strip_prefix("set-cookie: ")?.split_once(';')) {
            self.cookies.retain(|known| known.split('=').next() != pair.split('=').next());
            self.cookies.extend((!pair.ends_with('=')).then(|| pair.to_owned()));
        }
        Ok(page)
    }

    async fn post(&mut self, host: SocketAddr, endpoint: &str) -> Result<Value> {
        let page = self.send(host, &format!("POST /_telegraft/{endpoint}")).await?;
        ensure!(page.status == 200, "{page:?}");
        Ok(serde_json::from_str(&page.body)?)
    }

    /// Begins a sign-in. Returns the URL to which the page would go.
    pub async fn begin(&mut self, host: SocketAddr, query: &str) -> Result<String> {
        Ok(self.post(host, &format!("sign-in?{query}")).await?["url"].as_str().context("no URL")?.to_owned())
    }

    /// Begins a sign-in at one host, and finishes it at another. Returns the callback's response.
    pub async fn sign_in(&mut self, hosts: [SocketAddr; 2], provider: &Provider, claims: Value) -> Result<Page> {
        let callback = provider.consent(&self.begin(hosts[0], "").await?, claims)?;
        self.send(hosts[1], &format!("GET {callback}")).await
    }

    /// The user and a token.
    pub async fn session(&mut self, host: SocketAddr) -> Result<Value> {
        self.post(host, "session").await
    }
}
