//! The endpoints of sign-in, under a project's domain. Only the provider's redirect may come from elsewhere than the
//! project's page.

use std::sync::Arc;

use bytes::Bytes;
use http::{Method, Response, StatusCode, request::Parts};
use serde_json::{Map, Value, json};
use telegraft_directory::{Rules, command};
use telegraft_ports::chain;
use telegraft_proto::{
    internal::{EndLogins, Login, LoginId, directory_command::Body},
    v1::{SignInProvider, SignInRules},
};
use telegraft_server_access::{credentials::now_us, logins::Logins};
use telegraft_server_base::{
    admission::bounds::Bound,
    refusal::{Cause, Refusal},
};
use telegraft_server_cluster::machines::Machines;
use telegraft_server_outside::{client::Url, destinations::Pattern};
use telegraft_site::{
    RESERVED_PATH,
    credentials::Credential,
    groups,
    sign_in::{DAY_US, DAYS_MAX, allows, issuer_of_ids},
};

use crate::{
    browser::{self, CHOICE_COOKIE, LOGIN_COOKIE, parameter, set_cookie},
    flow::Flow,
    requests::{CodeExchange, SignIn},
    user::User,
};

const SECOND_US: u64 = 1_000_000;
/// The life of the token that a page's scripts get. They cannot read the cookie.
const TOKEN_LIFETIME_US: u64 = 15 * 60 * SECOND_US;

type HttpResult = Result<Response<Bytes>, Refusal>;

/// What a request asks for.
#[derive(Clone, Copy)]
pub enum Endpoint {
    /// The user, and a token.
    Session,
    /// The URL at which a sign-in begins.
    Begin,
    /// The login for a provider's answer.
    Callback,
    /// The end of the login.
    SignOut,
}

impl Endpoint {
    /// The endpoint of a request, if it has one.
    pub fn from_request(method: &Method, path: &str) -> Option<Self> {
        match (method.as_str(), path.strip_prefix(RESERVED_PATH)?) {
            ("POST", "session") => Some(Self::Session),
            ("POST", "sign-in") => Some(Self::Begin),
            ("POST", "sign-out") => Some(Self::SignOut),
            ("GET", rest) if rest.starts_with("callback/") => Some(Self::Callback),
            _ => None,
        }
    }
}

/// One request, and what answers it.
pub struct SignInRequest<'a> {
    /// The feature.
    pub feature: &'a SignIn,
    /// The machines that run on this host.
    pub machines: &'a Machines,
    /// Makes and checks tokens.
    pub logins: &'a Logins,
    /// The project under whose domain the request has come.
    pub project: &'a str,
    /// The request.
    pub head: &'a Parts,
}

fn denied(why: impl Into<String>) -> Refusal {
    Refusal::new(Cause::Denied, why)
}

/// When a script's token expires. It never outlasts its login, so a token that is sent as the cookie gets no later one.
fn token_expiry_us(login_expires_us: u64, now_us: u64) -> u64 {
    login_expires_us.min(now_us.saturating_add(TOKEN_LIFETIME_US))
}

impl SignInRequest<'_> {
    /// Whether the request may lead to one to a provider. Other sites cannot have their visitors' browsers send such a
    /// request.
    pub fn may_ask_provider(&self, endpoint: Endpoint) -> bool {
        match endpoint {
            Endpoint::Begin => browser::own_origin(self.head).is_ok(),
            Endpoint::Callback => Flow::from_callback(self.head, &self.feature.keys.current(), self.project).is_some(),
            Endpoint::Session | Endpoint::SignOut => false,
        }
    }

    /// Answers the request.
    pub async fn answer(&self, endpoint: Endpoint) -> HttpResult {
        match (endpoint, browser::own_origin(self.head)) {
            (Endpoint::Callback, _) => Ok(self.callback().await),
            (_, Err(refusal)) => Err(refusal),
            (Endpoint::Session, Ok(_)) => self.session().await,
            (Endpoint::Begin, Ok(origin)) => self.begin(origin).await,
            (Endpoint::SignOut, Ok(_)) => self.sign_out().await,
        }
    }

    /// The project's rules, and the cluster's secrets.
    async fn rules(&self) -> Result<(Arc<SignInRules>, Rules), Refusal> {
        let directory = self.machines.host.confirmations.recent().await?;
        let rules = self.logins.rules(&directory, self.project).ok_or_else(|| denied("the project has no sign-in"))?;
        Ok((rules, directory.rules))
    }

    /// The login in the cookie. It may have been ended.
    fn login(&self) -> Option<Login> {
        self.logins
            .decrypt_token(browser::cookie(self.head, LOGIN_COOKIE)?)
            .ok()
            .filter(|login| login.project == self.project)
    }

    /// Tells the page who is signed in, with a short-lived token. Without a valid login, the user and the token are
    /// null.
    async fn session(&self) -> HttpResult {
        let (rules, _) = self.rules().await?;
        let providers: Vec<&str> = rules.providers.iter().map(|one| one.name.as_str()).collect();
        let users = self.logins.test_users();
        let mut body = json!({"user": null, "token": null, "expiresIn": 0, "providers": providers, "testUsers": users});
        let Some(login) = self.login() else { return Ok(browser::json(&body)) };
        let identity = match self.logins.verify(&login).await {
            Err(refusal) if refusal.cause == Cause::Unauthenticated => return Ok(browser::json(&body)),
            verified => verified?.0,
        };
        let claims: Map<String, Value> =
            identity.claims.iter().map(|claim| (claim.name.clone(), Value::from(claim.value.as_str()))).collect();
        let expires_us = token_expiry_us(identity.expires_us, now_us());
        body["user"] = json!({"id": login.principal, "provider": login.provider, "claims": claims});
        body["expiresIn"] = (expires_us.saturating_sub(now_us()) / SECOND_US).into();
        body["token"] = self.logins.issue_token(&Login { expires_us, ..login })?.into();
        Ok(browser::json(&body))
    }

    /// Begins a sign-in: returns the provider's URL, and sets the flow's cookie. A test user is signed in at once.
    async fn begin(&self, origin: String) -> HttpResult {
        let return_to = browser::return_path(parameter(self.head, "return_to").as_deref().unwrap_or("/"))?;
        let (rules, _) = self.rules().await?;
        if let Some(name) = parameter(self.head, "test_user") {
            let login = self.new_login(self.new_id().await?, &User::for_test(&name), &rules);
            // Only a host of `telegraft dev` takes a login without an issuer.
            self.logins.verify(&login).await?;
            return self.with_login(browser::json(&json!({ "url": return_to })), login).await;
        }
        let requested_name = parameter(self.head, "provider");
        let is_requested = |one: &&SignInProvider| {
            requested_name.as_ref().map_or(rules.providers.len() == 1, |name| *name == one.name)
        };
        let Some(provider) = rules.providers.iter().find(is_requested) else {
            let names: Vec<&str> = rules.providers.iter().map(|one| one.name.as_str()).collect();
            return Err(Refusal::bad_call(format!("name one of the project's providers: [{}]", names.join(", "))));
        };
        let endpoints =
            self.feature.endpoints(&provider.issuer).await.map_err(|error| self.record_failure(provider, &error))?;
        let flow = Flow::new(provider, origin, return_to).with_login_id(self.machines.host.directory.current().index);
        let offers_choice = browser::cookie(self.head, CHOICE_COOKIE).is_some();
        let url = endpoints.authorization_url(provider, &flow, offers_choice);
        let mut response = browser::json(&json!({ "url": url.as_str() }));
        flow.store_in_cookie(&mut response, self.head, &self.feature.keys.current(), self.project)?;
        Ok(response)
    }

    /// Answers the provider's redirect. A browser shows the response, so failures are pages.
    async fn callback(&self) -> Response<Bytes> {
        let Some(flow) = Flow::from_callback(self.head, &self.feature.keys.current(), self.project) else {
            // The browser's back button leads here.
            if let Some(login) = self.login()
                && self.logins.verify(&login).await.is_ok()
            {
                return browser::redirect("/");
            }
            let why = "this sign-in is over, or has begun in another browser, or this browser refuses cookies";
            return browser::refusal_page(StatusCode::FORBIDDEN, why, "/");
        };
        let mut response = match self.finish(&flow).await {
            Ok(response) => response,
            // The flow stays, so that a reload or a proxy's next host can finish it.
            Err(refusal) if refusal.cause != Cause::Denied => {
                return browser::refusal_page(StatusCode::SERVICE_UNAVAILABLE, &refusal.message, &flow.return_to);
            }
            Err(refusal) => {
                self.offer_choice(browser::refusal_page(StatusCode::FORBIDDEN, &refusal.message, &flow.return_to))
            }
        };
        flow.remove_cookie(&mut response, self.head);
        response
    }

    /// Checks the provider's answer, exchanges its code for the user, and sets the login's cookie.
    async fn finish(&self, flow: &Flow) -> HttpResult {
        // A code works once, so all that needs a majority comes before it is used.
        let id = self.new_id().await?;
        let (rules, secrets) = self.rules().await?;
        let provider = rules.providers.iter().find(|one| one.name == flow.provider && one.issuer == flow.issuer);
        let provider = provider.ok_or_else(|| denied("the project no longer has this provider"))?;
        let endpoints =
            self.feature.endpoints(&provider.issuer).await.map_err(|error| self.record_failure(provider, &error))?;
        let name = &provider.name;
        if !endpoints.may_answer(parameter(self.head, "iss").as_deref()) {
            return Err(denied(format!("the answer does not come from {name} (`iss`)")));
        }
        if let Some(error) = parameter(self.head, "error") {
            let description = parameter(self.head, "error_description").unwrap_or_default();
            return Err(denied(format!("{name} has refused with {error:.64}. {description:.500}")));
        }
        let code = parameter(self.head, "code").ok_or_else(|| denied(format!("{name} has sent no code")))?;
        let exchange =
            CodeExchange { provider, endpoints: &endpoints, flow, secret: self.secret(provider, &secrets)?, code };
        let mut wanted_claims = rules.claims.clone();
        wanted_claims.extend(groups::claim_names(&rules).map(str::to_owned));
        // A failure counts as a denial, not as a 503: the code may be used up, so a retry cannot help, and a proxy
        // would take hosts that answer 503 out of service.
        let user = self
            .feature
            .exchange_code(exchange, &wanted_claims)
            .await
            .map_err(|error| denied(self.record_failure(provider, &error).message))?;
        if !allows(provider, user.email()) {
            return Err(denied(match user.email() {
                "" => format!("{name} has not verified your email address"),
                email => format!("{email} may not sign in here"),
            }));
        }
        tracing::debug!(project = self.project, principal = user.id.as_str(), "a user has signed in");
        user.log_unusable_claims(self.project, name, &rules);
        let issuer = issuer_of_ids(provider).to_owned();
        let login = Login { provider: name.clone(), issuer, ..self.new_login(id, &user, &rules) };
        self.with_login(browser::redirect(&flow.return_to), login).await
    }

    /// The secret of a provider's client; `None` for a public client.
    fn secret(&self, provider: &SignInProvider, secrets: &Rules) -> Result<Option<String>, Refusal> {
        let Some(credential) = Credential::of_provider(provider) else { return Ok(None) };
        let covers_issuer =
            |pattern: &str| Url::parse(&provider.issuer).is_ok_and(|url| Pattern::split(pattern).matches(&url));
        let secret = secrets.credential(self.project, &credential, covers_issuer);
        secret.and_then(|secret| self.feature.keys.current().decrypt(secret)).map(Some).ok_or_else(|| {
            self.record_failure(provider, &anyhow::anyhow!("this host lacks the client's secret, or its key"))
        })
    }

    /// Counts and logs a failure that an operator may have to repair.
    fn record_failure(&self, provider: &SignInProvider, error: &anyhow::Error) -> Refusal {
        let why = format!("signing in with {} has failed: {}", provider.name, chain(&**error));
        self.machines.host.ports.bounds.count_refusal(Bound::RouteAccess, &format!("{}: {why:?}", self.project));
        Refusal::new(Cause::IssuerDown, why)
    }

    /// The id of a new login. It has the directory's current index, so no earlier sign-out of the user applies to it.
    async fn new_id(&self) -> Result<LoginId, Refusal> {
        let directory =
            self.machines.directory.current_state(self.machines.directory.replica.writes.deadline(None)).await?;
        Ok(LoginId { index: directory.index, random: rand::random() })
    }

    /// Builds the login of a `user` who has just signed in, with the claims that the `rules` choose. It lasts the
    /// rules' days from now, at most `DAYS_MAX`. Nothing is stored.
    fn new_login(&self, id: LoginId, user: &User, rules: &SignInRules) -> Login {
        let began_us = now_us();
        Login {
            project: self.project.to_owned(),
            principal: user.id.clone(),
            id: Some(id),
            email: user.email().to_owned(),
            claims: user.chosen_claims(&rules.claims),
            group_claims: user.group_claims(rules),
            began_us,
            expires_us: began_us.saturating_add(u64::from(rules.days.min(DAYS_MAX)) * DAY_US),
            ..Login::default()
        }
    }

    /// Makes `login` the browser's only one.
    async fn with_login(&self, mut response: Response<Bytes>, login: Login) -> HttpResult {
        let login = self.succeed_earlier_logins(login).await?;
        let life_s = (login.expires_us - login.began_us) / SECOND_US;
        set_cookie(&mut response, self.head, LOGIN_COOKIE, &self.logins.issue_token(&login)?, life_s);
        if browser::cookie(self.head, CHOICE_COOKIE).is_some() {
            set_cookie(&mut response, self.head, CHOICE_COOKIE, "", 0);
        }
        Ok(response)
    }

    /// A new cookie hides the browser's earlier one from a later sign-out. So the logins of one user in one browser
    /// share their id, and that of another user is ended here.
    async fn succeed_earlier_logins(&self, login: Login) -> Result<Login, Refusal> {
        let mut shared_id = Flow::oldest_login_id(self.head, &self.feature.keys.current(), self.project);
        match self.login() {
            Some(earlier) if earlier.principal == login.principal => shared_id = earlier.id,
            Some(earlier) => self.end_login(earlier).await?,
            None => {}
        }
        if shared_id.is_none() {
            return Ok(login);
        }
        let shared = Login { id: shared_id, ..login.clone() };
        let directory = self.machines.host.confirmations.recent().await?;
        Ok(if directory.has_login_ended(&shared, directory.confirmation) { login } else { shared })
    }

    /// Ends a login in the directory, unless it has ended already, so that its tokens and any copy of its cookie stop
    /// working too.
    async fn end_login(&self, login: Login) -> Result<(), Refusal> {
        let directory = self.machines.host.confirmations.recent().await?;
        if directory.has_login_ended(&login, directory.confirmation) {
            return Ok(());
        }
        let end = EndLogins { project: login.project, principal: login.principal, only: login.id, time_us: now_us() };
        let writes = &self.machines.directory.replica.writes;
        let deadline = writes.deadline(None);
        let (index, _) = writes.submit(command(Body::EndLogins(end)), deadline).await?;
        self.machines.host.directory.wait_until(deadline, |state| state.index >= index).await;
        Ok(())
    }

    /// Ends the browser's login, and clears its cookie.
    async fn sign_out(&self) -> HttpResult {
        if let Some(login) = self.login() {
            self.end_login(login).await?;
        }
        let mut response = browser::json(&json!({}));
        set_cookie(&mut response, self.head, LOGIN_COOKIE, "", 0);
        Ok(self.offer_choice(response))
    }

    /// Has the browser's next sign-in ask for an account. The provider still has its session, and would otherwise send
    /// the same account again.
    fn offer_choice(&self, mut response: Response<Bytes>) -> Response<Bytes> {
        set_cookie(&mut response, self.head, CHOICE_COOKIE, "yes", u64::from(DAYS_MAX) * DAY_US / SECOND_US);
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_lasts_15_minutes_and_cannot_renew_itself() {
        let first = token_expiry_us(DAY_US, SECOND_US);
        assert_eq!(first, 901 * SECOND_US);
        assert_eq!(token_expiry_us(first, 900 * SECOND_US), first);
    }
}
