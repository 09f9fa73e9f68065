//! A small ACME server, whose certificates last for seconds. Owns the rules for who may call it, and when.

use std::{
    cell::{Cell, RefCell},
    net::IpAddr,
    rc::Rc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, Result, bail, ensure};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use rcgen::{CertificateParams, CertificateSigningRequestParams, Issuer, KeyPair, date_time_ymd};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use telegraft_tests::{handshake::Handshake, tellers::Request};
use tokio::{
    io::{AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
    time::timeout,
};

use super::{
    hosts::{CA_ADDRESS, DOMAIN, Hosts, address},
    outside::Outside,
    stage::Stage,
};

/// How long a certificate is valid.
pub const LIFE: Duration = Duration::from_secs(15);
/// The pause that it asks for when it limits the rate, and its words.
pub const ASKED_PAUSE: Duration = Duration::from_secs(25);
pub const LIMITED: &str = "too many orders";
/// Time limit for a host's answer to a challenge.
const CHALLENGE_TIME_MAX: Duration = Duration::from_millis(300);

/// What it does with a new order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mood {
    Works,
    Hangs,
    Limits,
}

#[derive(Clone, Default)]
pub struct Order {
    status: &'static str,
    /// Whether each member has answered its challenge.
    pub is_proven_by_all: bool,
    /// Its certificate, in two formats.
    pub der: Vec<u8>,
    pem: String,
}

pub struct Authority {
    pub stage: Rc<Stage>,
    pub hosts: Rc<Hosts>,
    pub outside: Rc<Outside>,
    pub mood: Cell<Mood>,
    /// When orders were asked for, and the time before which none may be.
    pub asked: RefCell<Vec<Duration>>,
    pub quiet_until: Cell<Duration>,
    pub orders: RefCell<Vec<Order>>,
    issuer: Issuer<'static, KeyPair>,
}

fn url(path: &str) -> String {
    format!("http://{CA_ADDRESS}/{path}")
}

fn bytes(text: &Value) -> Result<Vec<u8>> {
    Ok(BASE64_URL_SAFE_NO_PAD.decode(text.as_str().context("a field is missing")?)?)
}

/// A part of a signed request. The signature is not checked.
fn part(request: &Request, name: &str) -> Result<Value> {
    Ok(serde_json::from_slice(&bytes(&serde_json::from_str::<Value>(&request.body)?[name])?)?)
}

fn challenge(number: usize) -> Value {
    json!({ "type": "tls-alpn-01", "url": url(&format!("challenge/{number}")), "token": number.to_string(), "status": "pending" })
}

impl Authority {
    pub async fn start(stage: &Rc<Stage>, hosts: &Rc<Hosts>, outside: &Rc<Outside>) -> Result<Rc<Self>> {
        let authority = Rc::new(Self {
            stage: stage.clone(),
            hosts: hosts.clone(),
            outside: outside.clone(),
            mood: Cell::new(Mood::Works),
            asked: RefCell::default(),
            quiet_until: Cell::default(),
            orders: RefCell::default(),
            issuer: Issuer::new(CertificateParams::default(), KeyPair::generate()?),
        });
        let this = authority.clone();
        let listener = TcpListener::bind(CA_ADDRESS).await?;
        stage.spawn(async move {
            loop {
                let (socket, from) = listener.accept().await?;
                let IpAddr::V4(from) = from.ip() else { continue };
                this.stage.spawn(this.clone().serve(socket, from.octets()[3]));
            }
        });
        Ok(authority)
    }

    async fn serve(self: Rc<Self>, socket: TcpStream, host: u8) -> Result<()> {
        let mut socket = BufReader::new(socket);
        while let Ok(request) = Request::read(&mut socket).await {
            self.stage.note(format_args!("host {host} asks the CA for {}", request.path));
            let is_held = self.outside.copied_hosts.borrow().contains(&host) || self.outside.is_all_held.get();
            ensure!(!is_held, "a held copy calls the CA: host {host}");
            let is_order = request.path == "/new-order";
            if is_order {
                ensure!(self.stage.now() >= self.quiet_until.get(), "host {host} ignores the CA's Retry-After");
                self.asked.borrow_mut().push(self.stage.now());
            }
            let (head, body) = match self.mood.get() {
                Mood::Hangs if is_order => continue,
                Mood::Limits if is_order => (
                    format!("429 Too Many Requests\r\nretry-after: {}", ASKED_PAUSE.as_secs()),
                    json!({ "detail": LIMITED }).to_string(),
                ),
                _ => self
                    .answer(&request)
                    .await
                    .map(|(path, body)| (format!("200 OK\r\nlocation: {}", url(&path)), body))?,
            };
            let response =
                format!("HTTP/1.1 {head}\r\nreplay-nonce: any\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            if socket.write_all(response.as_bytes()).await.is_err() {
                break;
            }
        }
        Ok(())
    }

    /// The path of what a request has created, and the body. An account's path is its key's thumbprint (RFC 7638).
    async fn answer(&self, request: &Request) -> Result<(String, String)> {
        let path = request.path.trim_start_matches('/');
        let (kind, number) = path.split_once('/').unwrap_or((path, "0"));
        let number: usize = number.parse()?;
        let body = match kind {
            "directory" => {
                json!({ "newNonce": url("nonce"), "newAccount": url("account"), "newOrder": url("new-order") })
            }
            "nonce" => return Ok(Default::default()),
            "account" => {
                let key = part(request, "protected")?["jwk"].take();
                let key = json!({ "crv": key["crv"], "kty": key["kty"], "x": key["x"], "y": key["y"] }).to_string();
                return Ok((BASE64_URL_SAFE_NO_PAD.encode(digest(&SHA256, key.as_bytes())), "{}".to_owned()));
            }
            "new-order" => {
                let number = self.orders.borrow().len();
                self.orders.borrow_mut().push(Order { status: "pending", ..Order::default() });
                return Ok((format!("order/{number}"), self.order(number).to_string()));
            }
            "order" => self.order(number),
            "authorization" => {
                let identifier = json!({ "type": "dns", "value": DOMAIN });
                json!({ "identifier": identifier, "status": "pending", "challenges": [challenge(number)] })
            }
            "challenge" => self.verify(number, request).await.map(|()| challenge(number))?,
            "finalize" => self.issue(number, request).map(|()| self.order(number))?,
            "certificate" => return Ok((String::new(), self.orders.borrow()[number].pem.clone())),
            _ => bail!("the CA has no {path}"),
        };
        Ok((String::new(), body.to_string()))
    }

    fn order(&self, number: usize) -> Value {
        let status = self.orders.borrow()[number].status;
        let of = |kind: &str| url(&format!("{kind}/{number}"));
        json!({ "status": status, "authorizations": [of("authorization")], "finalize": of("finalize"), "certificate": of("certificate") })
    }

    /// Asks each member. One suffices, as behind a load balancer.
    async fn verify(&self, number: usize, request: &Request) -> Result<()> {
        let header = part(request, "protected")?;
        let thumbprint = header["kid"].as_str().and_then(|account| account.rsplit('/').next()).context("no account")?;
        let expected = digest(&SHA256, format!("{number}.{thumbprint}").as_bytes());
        let mut answers = Vec::new();
        for host in self.hosts.members() {
            let seen = timeout(CHALLENGE_TIME_MAX, Handshake::with(address(host), DOMAIN, "acme-tls/1")).await;
            answers.push(matches!(seen, Ok(Ok(seen)) if seen.has(expected.as_ref())));
        }
        let status = if answers.contains(&true) { "ready" } else { "invalid" };
        self.orders.borrow_mut()[number] =
            Order { status, is_proven_by_all: !answers.contains(&false), ..Order::default() };
        Ok(())
    }

    fn issue(&self, number: usize, request: &Request) -> Result<()> {
        let mut asked = CertificateSigningRequestParams::from_der(&bytes(&part(request, "payload")?["csr"])?.into())?;
        let now = date_time_ymd(1970, 1, 1) + SystemTime::now().duration_since(UNIX_EPOCH)?;
        (asked.params.not_before, asked.params.not_after) = (now, now + LIFE);
        let signed = asked.signed_by(&self.issuer)?;
        let mut orders = self.orders.borrow_mut();
        let order = &mut orders[number];
        ensure!(order.status == "ready", "an order is finalized while it is {}", order.status);
        (order.status, order.der, order.pem) = ("valid", signed.der().to_vec(), signed.pem());
        Ok(())
    }
}
