//! The requests to a provider. Their errors are logged, so none has a code, a token or a secret.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::{HeaderMap, HeaderValue, Method, header};
use parking_lot::Mutex;
use serde_json::Value;
use telegraft_config::settings::IssuerSettings;
use telegraft_proto::v1::SignInProvider;
use telegraft_server_access::jwt::{Keys, UnverifiedJwt};
use telegraft_server_cluster::machines::{
    Feature, Machines,
    problems::{Problems, ReportScope},
};
use telegraft_server_outside::{
    addresses::Reach,
    client::{Attempt, Url},
    guarded::AllowedRequest,
    keys::KeyFile,
    sender::{AttemptOutcome, Sender},
};
use telegraft_site::sign_in::{GITHUB, allows, issuer_of_ids};
use tokio::{
    task::spawn_blocking,
    time::{Instant, timeout},
};

use crate::{
    failures::Failures,
    flow::Flow,
    provider::{Endpoints, GOOGLE},
    user::User,
};

/// Time limit of one request, and of the wait for its turn.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an issuer's configuration is kept.
const CONFIGURATION_CACHE_TIME: Duration = Duration::from_mins(5);
/// The name under which all sign-ins share the sender. No machine can have it.
const SENDER: &str = "_sign-in";
const CLIENT_REFUSAL: &str = "the server refuses the client's id or secret";

/// The feature. It has no task, and no state but a cache and the failures that it reports.
pub struct SignIn {
    pub(crate) keys: Arc<KeyFile>,
    http: Arc<Sender>,
    /// By issuer, with the time of their request.
    endpoints_cache: Mutex<BTreeMap<String, (Instant, Arc<Endpoints>)>>,
    pub(crate) failures: Failures,
}

impl Feature for SignIn {
    fn report(&self, _: &Machines, subject: ReportScope<'_>, problems: &mut Problems) {
        if let ReportScope::Host = subject {
            self.failures.conditions().into_iter().for_each(|condition| problems.add(condition));
        }
    }
}

/// What is needed to exchange an authorization code for a user.
pub(crate) struct CodeExchange<'a> {
    pub provider: &'a SignInProvider,
    pub endpoints: &'a Endpoints,
    pub flow: &'a Flow,
    pub secret: Option<String>,
    pub code: String,
}

impl CodeExchange<'_> {
    /// The header `Authorization` and the body of the request for tokens (RFC 6749, 2.3.1 and 4.1.3).
    fn request(&self) -> (Option<String>, String) {
        let mut form = form_urlencoded::Serializer::new(String::new());
        let id = &self.provider.client_id;
        form.append_pair("grant_type", "authorization_code")
            .append_pair("code", &self.code)
            .append_pair("redirect_uri", &self.flow.redirect_uri())
            .append_pair("code_verifier", &self.flow.verifier);
        if let Some(secret) = &self.secret {
            if !self.endpoints.posts_secret {
                let both =
                    [id, secret].map(|part| form_urlencoded::byte_serialize(part.as_bytes()).collect::<String>());
                return (Some(format!("Basic {}", STANDARD.encode(both.join(":")))), form.finish());
            }
            form.append_pair("client_secret", secret);
        }
        (None, form.append_pair("client_id", id).finish())
    }
}

/// A provider's answer.
struct JsonResponse {
    status: u32,
    /// Null if the body is not JSON.
    json: Value,
}

impl JsonResponse {
    /// Whether this is the error of RFC 6749, 5.2, or GitHub's name for it.
    fn refuses_client(&self) -> bool {
        let error = self.json["error"].as_str();
        self.status == 401 || matches!(error, Some("invalid_client" | "incorrect_client_credentials"))
    }
}

impl SignIn {
    /// Creates the feature. `keys` protect its cookies, and decrypt the secrets of clients.
    pub fn new(keys: Arc<KeyFile>, http: Arc<Sender>) -> Arc<Self> {
        Arc::new(Self { keys, http, endpoints_cache: Mutex::default(), failures: Failures::default() })
    }

    /// The endpoints of the provider `issuer`, from its OpenID configuration, which is fetched and then cached for
    /// `CONFIGURATION_CACHE_TIME`. GitHub's are fixed.
    pub(crate) async fn endpoints(&self, issuer: &str) -> Result<Arc<Endpoints>> {
        if issuer == GITHUB {
            return Endpoints::of_github().map(Arc::new);
        }
        self.endpoints_cache.lock().retain(|_, (fetched_at, _)| fetched_at.elapsed() < CONFIGURATION_CACHE_TIME);
        let cached = self.endpoints_cache.lock().get(issuer).cloned();
        if let Some((_, endpoints)) = cached {
            return Ok(endpoints);
        }
        let url = Url::parse(&format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/')))?;
        let (status, configuration) =
            self.fetch_with_status(&url, None, None).await.context("its OpenID configuration")?;
        let endpoints = configuration
            .context("its OpenID configuration")
            .and_then(|configuration| Endpoints::from_configuration(issuer, &configuration));
        // A server's own error is already recorded for the endpoint.
        if status < 500 {
            let cause = endpoints.as_ref().err().map(|error| format!("{error:#}"));
            self.failures.record(issuer, cause.as_deref());
        }
        let endpoints = Arc::new(endpoints?);
        self.endpoints_cache.lock().insert(issuer.to_owned(), (Instant::now(), endpoints.clone()));
        Ok(endpoints)
    }

    /// Tries a provider that a deployment is about to serve under this `domain`. Reports no condition.
    ///
    /// # Errors
    ///
    /// Says why sign-ins would fail.
    pub async fn probe(&self, provider: &SignInProvider, secret: Option<String>, domain: &str) -> Result<()> {
        // It has neither the cache nor the failures of the providers that are being served.
        let trial = Self::new(self.keys.clone(), self.http.clone());
        let endpoints = trial.endpoints(&provider.issuer).await?;
        if secret.is_none() {
            return Ok(());
        }
        // Most providers check the client before the code, so their refusal of a random code tests the secret.
        let flow = Flow::new(provider, format!("https://{domain}"), String::new());
        let exchange = CodeExchange { provider, endpoints: &endpoints, flow: &flow, secret, code: flow.nonce.clone() };
        let (basic, form) = exchange.request();
        let response =
            trial.send(&endpoints.token, basic.as_deref(), Some(form)).await.context("its token endpoint")?;
        ensure!(!response.refuses_client(), CLIENT_REFUSAL);
        Ok(())
    }

    /// Exchanges a code for its user, with the `wanted` claims if the provider has them. The UserInfo endpoint is asked
    /// only if the ID token lacks one of them, or an allowed address. Its failure matters only in the second case.
    pub(crate) async fn exchange_code(&self, exchange: CodeExchange<'_>, wanted: &[String]) -> Result<User> {
        let (basic, form) = exchange.request();
        let CodeExchange { provider, endpoints, flow, .. } = exchange;
        let tokens =
            self.fetch_json(&endpoints.token, basic.as_deref(), Some(form)).await.context("its token endpoint")?;
        let bearer = tokens["access_token"].as_str().map(|token| format!("Bearer {token}"));
        let Some(keys) = &endpoints.keys else { return self.github_user(provider, endpoints, bearer.as_deref()).await };
        // Only a valid code gets here, so the keys can be fetched each time, and are never outdated.
        let keys = self.fetch_json(keys, None, None).await.context("its keys")?;
        let owned_provider = provider.clone();
        let claims = spawn_blocking(move || verify_id_token(&tokens, &keys, owned_provider)).await??;
        ensure!(claims["nonce"] == flow.nonce, "its ID token belongs to another sign-in (`nonce`)");
        let mut user = User::from_claims(&provider.issuer, &claims)?;
        let is_allowed = allows(provider, user.email());
        let is_complete = is_allowed && wanted.iter().all(|name| user.has_claim(name));
        if !is_complete && let Some(url) = &endpoints.user {
            let more = self.fetch_json(url, bearer.as_deref(), None).await;
            let merged = more.and_then(|more| user.merge(User::from_claims(&provider.issuer, &more)?));
            match merged.context("its UserInfo endpoint") {
                // AD FS and Entra, for example, refuse their own access token if it is for another resource.
                Err(error) if is_allowed => self.ignore_failure(url, &error),
                merged => merged?,
            }
        }
        Ok(user.with_id_from(issuer_of_ids(provider)))
    }

    async fn github_user(
        &self,
        provider: &SignInProvider,
        endpoints: &Endpoints,
        bearer: Option<&str>,
    ) -> Result<User> {
        let url = endpoints.user.as_ref().context("it has no endpoint for profiles")?;
        let emails_url = Url::parse(&format!("{url}/emails?per_page=100"))?;
        let profile = self.fetch_json(url, bearer, None).await.context("the user's profile")?;
        let emails = match self.fetch_json(&emails_url, bearer, None).await.context("the user's addresses") {
            Err(error) if allows(provider, "") => {
                self.ignore_failure(&emails_url, &error);
                Value::Null
            }
            emails => emails?,
        };
        User::of_github(&profile, &emails)
    }

    /// Logs the failure of a request for data that a sign-in does not need. It is no condition, since users get in.
    fn ignore_failure(&self, url: &Url, error: &anyhow::Error) {
        self.record_outcome(url, None);
        tracing::info!("a user signs in without some claims: {error:#}");
    }

    /// Gets JSON, or posts a form for it.
    async fn fetch_json(&self, url: &Url, authorization: Option<&str>, form: Option<String>) -> Result<Value> {
        self.fetch_with_status(url, authorization, form).await?.1
    }

    /// The status and the [`successful_json`] of a response.
    async fn fetch_with_status(
        &self,
        url: &Url,
        authorization: Option<&str>,
        form: Option<String>,
    ) -> Result<(u32, Result<Value>)> {
        let is_token_request = form.is_some();
        let response = self.send(url, authorization, form).await?;
        // Other refusals are not reported to operators: they may be about a code, which anyone can make up.
        let failure = match response.status {
            _ if is_token_request && response.refuses_client() => Some(CLIENT_REFUSAL),
            500.. => Some("the server answers with an error of its own"),
            _ => None,
        };
        self.record_outcome(url, failure);
        Ok((response.status, successful_json(response.status, response.json)))
    }

    /// Makes one request. Fails, and records that, if the server does not answer.
    async fn send(&self, url: &Url, authorization: Option<&str>, form: Option<String>) -> Result<JsonResponse> {
        let attempt = json_request(url, authorization, form)?;
        let server = url.origin().ascii_serialization();
        let permit = timeout(REQUEST_TIMEOUT, self.http.acquire_permit(SENDER.into(), &server, 0)).await;
        let permit = permit.ok().context("too many requests wait for it")?;
        let (outcome, _memory) = self.http.send(permit, Ok(AllowedRequest::unguarded(attempt))).await;
        let response = match outcome {
            AttemptOutcome::Responded(response, _) => response,
            AttemptOutcome::Refused(why)
            | AttemptOutcome::Postponed(why)
            | AttemptOutcome::NotConnected(why)
            | AttemptOutcome::Broken(why)
            | AttemptOutcome::TimedOut(why)
            | AttemptOutcome::TooLarge(why) => {
                self.record_outcome(url, Some(why.as_str()));
                bail!(why)
            }
        };
        let status = response.status;
        let body = response.body;
        let json = spawn_blocking(move || serde_json::from_slice::<Value>(&body).unwrap_or_default()).await?;
        Ok(JsonResponse { status, json })
    }

    /// Begins or ends the report of an endpoint's failure.
    fn record_outcome(&self, url: &Url, failure: Option<&str>) {
        let endpoint = format!("{}{:.200}", url.origin().ascii_serialization(), url.path());
        self.failures.record(&endpoint, failure);
    }
}

/// Builds a request to a provider that asks for JSON: a POST of the URL-encoded `form` if there is one, and otherwise a
/// GET. `authorization` is the whole value of that header.
fn json_request(url: &Url, authorization: Option<&str>, form: Option<String>) -> Result<Attempt> {
    let mut headers = HeaderMap::new();
    headers.insert(header::ACCEPT, HeaderValue::from_static("application/json"));
    if let Some(text) = authorization {
        let mut value = HeaderValue::from_bytes(text.as_bytes())?;
        value.set_sensitive(true);
        headers.insert(header::AUTHORIZATION, value);
    }
    if form.is_some() {
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/x-www-form-urlencoded"));
    }
    Ok(Attempt {
        method: if form.is_some() { Method::POST } else { Method::GET },
        url: url.clone(),
        headers,
        body: form.unwrap_or_default().into(),
        timeout: REQUEST_TIMEOUT,
        // An admin of the cluster has chosen the issuer, which is often in a private network.
        reach: Reach::Everything,
        wants_content: true,
    })
}

/// The JSON of a response that is no error. GitHub's errors have the status 200.
fn successful_json(status: u32, json: Value) -> Result<Value> {
    if let Some(error) = json["error"].as_str() {
        // Any other text may repeat the request.
        let is_name = error.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
        bail!("the server answers {:.64}", if is_name { error } else { "with an error" });
    }
    ensure!(status == 200, "the server answers with the status {status}");
    ensure!(!json.is_null(), "the server's answer is not JSON");
    Ok(json)
}

/// The claims of the ID token among `tokens` (OpenID Connect Core, 3.1.3.7).
fn verify_id_token(tokens: &Value, keys: &Value, provider: SignInProvider) -> Result<Value> {
    let jwt = tokens["id_token"].as_str().context("it has sent no ID token")?;
    let mut settings = IssuerSettings { issuer: provider.issuer, audience: provider.client_id, ..Default::default() };
    if settings.issuer == GOOGLE && UnverifiedJwt::parse(jwt).is_ok_and(|claimed| !claimed.is_from(&settings)) {
        // Google documents both forms.
        settings.issuer = GOOGLE.replace("https://", "");
    }
    let claims =
        Keys::parse(&keys.to_string())?.verify(jwt, &settings).map_err(|why| anyhow!("its ID token: {why}"))?;
    ensure!(claims.get("azp").is_none_or(|party| *party == settings.audience), "its ID token is for another client");
    Ok(Value::Object(claims))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use telegraft_config::settings::Settings;
    use telegraft_site::sign_in::user_id;
    use tokio::{
        io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
        net::TcpListener,
    };

    use super::*;

    /// The feature, and a server on loopback in GitHub's place.
    struct GitHub {
        sign_in: Arc<SignIn>,
        listener: TcpListener,
        provider: SignInProvider,
        flow: Flow,
    }

    impl GitHub {
        async fn start() -> Self {
            let sign_in = SignIn::new(KeyFile::from_settings(&Settings::default()), Arc::default());
            let provider = SignInProvider { issuer: GITHUB.into(), client_id: "app".into(), ..Default::default() };
            let flow = Flow::new(&provider, "https://a.test".into(), "/".into());
            Self { sign_in, listener: TcpListener::bind("127.0.0.1:0").await.unwrap(), provider, flow }
        }

        /// Answers one request, and returns it.
        async fn answer(&self, status: u16, body: &str) -> String {
            let mut stream = BufReader::new(self.listener.accept().await.unwrap().0);
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                assert_ne!(stream.read_line(&mut head).await.unwrap(), 0);
            }
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
            let mut form = vec![0_u8; length.map_or(0, |text| text.parse::<usize>().unwrap())];
            stream.read_exact(&mut form).await.unwrap();
            let response =
                format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            stream.write_all(response.as_bytes()).await.unwrap();
            format!("{head}{}", String::from_utf8_lossy(&form))
        }

        /// Trades a code, and gets these answers. Also returns the requests.
        async fn trade(&self, answers: &[(u16, &str)]) -> (Result<User>, Vec<String>) {
            let address = self.listener.local_addr().unwrap();
            let local = |url: &Url| Url::parse(&format!("http://{address}{}", url.path())).unwrap();
            let mut endpoints = Endpoints::of_github().unwrap();
            endpoints.token = local(&endpoints.token);
            endpoints.user = endpoints.user.as_ref().map(local);
            let trade = CodeExchange {
                provider: &self.provider,
                endpoints: &endpoints,
                flow: &self.flow,
                secret: Some("the-secret".into()),
                code: "the-code".into(),
            };
            let mut requests = Vec::new();
            let server = async {
                for (status, body) in answers {
                    requests.push(self.answer(*status, body).await);
                }
            };
            let both = async { tokio::join!(Box::pin(self.sign_in.exchange_code(trade, &[])), server).0 };
            let user = timeout(3 * REQUEST_TIMEOUT, both).await.expect("each answer is asked for");
            (user, requests)
        }
    }

    #[tokio::test]
    async fn github_gets_the_secret_in_the_body_and_then_its_token() {
        let github = GitHub::start().await;
        for (verified, expected) in [(true, "ada@a.test"), (false, "")] {
            let emails = json!([
                {"email": "old@a.test", "primary": false, "verified": true},
                {"email": "ada@a.test", "primary": true, "verified": verified},
            ]);
            let tokens = r#"{"access_token": "the-token"}"#;
            let profile = r#"{"id": 7, "email": "shown@a.test"}"#;
            let emails = emails.to_string();
            let (user, requests) = github.trade(&[(200, tokens), (200, profile), (200, emails.as_str())]).await;
            let user = user.unwrap();
            assert_eq!(user.id, user_id(GITHUB, "7"));
            assert_eq!(user.email(), expected);

            let lines = ["POST /login/oauth/access_token ", "GET /user ", "GET /user/emails?per_page=100 "];
            for (request, line) in requests.iter().zip(lines) {
                assert!(request.starts_with(line), "{request}");
                assert!(request.contains("\naccept: application/json\r"), "{request}");
                assert!(request.contains("\nuser-agent: telegraft/"), "{request}");
                let authorization = request.lines().find_map(|one| one.strip_prefix("authorization: "));
                assert_eq!(authorization, line.starts_with("GET").then_some("Bearer the-token"));
            }
            let form = requests[0].lines().next_back().unwrap();
            let verifier = format!("code_verifier={}", github.flow.verifier);
            for pair in ["client_id=app", "client_secret=the-secret", "code=the-code", verifier.as_str()] {
                assert!(form.split('&').any(|one| one == pair), "{pair} is not in {form}");
            }
        }
    }

    #[tokio::test]
    async fn the_addresses_at_github_decide_only_if_the_project_asks_for_one() {
        for (allow, signs_in) in [("*", true), ("*@a.test", false)] {
            let mut github = GitHub::start().await;
            github.provider.allow = vec![allow.to_owned()];
            let answers = [(200, r#"{"access_token": "the-token"}"#), (200, r#"{"id": 7}"#), (503, "")];
            assert_eq!(github.trade(&answers).await.0.is_ok(), signs_in, "{allow}");
            assert_eq!(github.sign_in.failures.conditions().is_empty(), signs_in, "{allow}");
        }
    }

    #[tokio::test]
    async fn a_refused_client_is_reported_with_any_status_but_a_refused_code_is_not() {
        let github = GitHub::start().await;
        for (status, error, is_reported) in [
            (200, "incorrect_client_credentials", true),
            (200, "bad_verification_code", false),
            (400, "invalid_client", true),
            (400, "invalid_grant", false),
            (401, "unauthorized", true),
        ] {
            let body = json!({ "error": error }).to_string();
            let (user, _) = github.trade(&[(status, body.as_str())]).await;
            assert!(user.is_err_and(|why| format!("{why:#}").ends_with(error)), "{error}");
            let has_note = github.sign_in.failures.conditions().iter().any(|one| one.message.contains("id or secret"));
            assert_eq!(has_note, is_reported, "{error}");
        }
    }

    #[test]
    fn only_google_may_name_itself_without_the_scheme() {
        // The claims are {"iss": "accounts.google.com", "aud": "app", "sub": "7", "exp": 9999999999}.
        let jwt = [
            "eyJhbGciOiJFZERTQSJ9",
            "eyJpc3MiOiJhY2NvdW50cy5nb29nbGUuY29tIiwiYXVkIjoiYXBwIiwic3ViIjoiNyIsImV4cCI6OTk5OTk5OTk5OX0",
            "9BoJAg8QTjXYzsj-PqHzssjx5EdkxUIxo7lEWcIi-F_30sFG35QwY8xPmy1KndnPCWTo22PSd1MC6vibNucoDw",
        ];
        let tokens = json!({ "id_token": jwt.join(".") });
        let keys =
            json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": "PM2vqZRalcHQjP5XOJWO5DYEbPeaMLYxuCHhEPJjZTs"}]});
        let of = |issuer: &str| SignInProvider { issuer: issuer.into(), client_id: "app".into(), ..Default::default() };
        assert_eq!(verify_id_token(&tokens, &keys, of(GOOGLE)).unwrap()["sub"], "7");
        assert!(verify_id_token(&tokens, &keys, of("https://a.test")).unwrap_err().to_string().contains("`iss`"));
    }

    #[test]
    fn an_error_counts_with_any_status_and_repeats_no_code() {
        let why = |body: &str| successful_json(200, serde_json::from_str(body).unwrap()).unwrap_err().to_string();
        assert_eq!(why(r#"{"error": "bad_code", "error_description": "c0de"}"#), "the server answers bad_code");
        assert_eq!(why(r#"{"error": "c0de is wrong"}"#), "the server answers with an error");
    }
}
