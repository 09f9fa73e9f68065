//! Converts a project's file to what a deployment submits. The manifest never contains a *hidden value*, which is the
//! value of a secret, the bucket's key, or the whole URL or the secret of a webhook: those travel separately.
//! `telegraft dev` uses no secret and no webhook of production, unless `[environments.dev]` names it.

use std::collections::BTreeMap;

use telegraft_proto::v1::{
    DeployedModule, Deployment, HiddenValue, Manifest, Route, SignInRules, VisitorRules, WantedMachines, WantedModule,
    WantedRole, WantedSecret, WantedWebhook, hidden_value::Kind,
};
use telegraft_site::sign_in::secret_name;

use super::{
    keys::{Page, Secret, Webhook},
    project::{FileError, ProjectFile},
};

/// The results of a project's build.
#[derive(Clone, Default)]
pub struct BuildOutput {
    /// By the name or the prefix of their machines.
    pub modules: BTreeMap<String, WantedModule>,
    /// From [`ProjectFile::routes`].
    pub routes: Vec<Route>,
    /// From [`ProjectFile::upload_methods`].
    pub upload_methods: BTreeMap<String, String>,
    /// From [`ProjectFile::visitor_rules`].
    pub visitors: Option<VisitorRules>,
    /// The page's digest; empty if there is none.
    pub page: String,
}

/// What a deployment submits.
#[derive(Clone, Default)]
pub struct DeploymentInput {
    /// The manifest, without the hashes that hosts fill in.
    pub manifest: Manifest,
    /// The hidden values. A value whose environment variable is not set is missing.
    pub values: Vec<HiddenValue>,
    /// What `telegraft dev` does not take from the file, for people.
    pub left_out: Vec<String>,
}

impl ProjectFile {
    /// What a deployment submits. `variable` reads an environment variable. The hidden values do not depend on `built`.
    ///
    /// # Errors
    ///
    /// A value is malformed. [`Self::check`] finds more mistakes.
    pub fn deployment_input(
        &self,
        built: BuildOutput,
        for_dev: bool,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<DeploymentInput, FileError> {
        let mut collector =
            HiddenValueCollector { file: self, for_dev, variable: &variable, values: Vec::new(), left_out: Vec::new() };
        let mut machines = Vec::new();
        for (selector, keys) in &self.machines {
            let selector = selector.get_ref();
            let used = keys.secrets.iter().filter(|(name, _)| !self.is_of_unused_bucket(name.get_ref(), for_dev));
            let secrets = used.map(|(name, secret)| collector.secret(selector, name.get_ref(), secret));
            let secrets = secrets.collect::<Result<_, _>>()?;
            let webhooks =
                keys.webhooks.iter().filter_map(|(name, one)| collector.webhook(selector, name.get_ref(), one));
            machines.push(WantedMachines {
                machines: selector.clone(),
                module: built.modules.get(selector).cloned(),
                replicas: keys.replicas,
                quota: keys.quota,
                grants: self.grants(keys)?,
                destinations: self.destinations(selector, keys)?,
                settings: self.settings(keys)?,
                limits: self.limits(keys)?,
                secrets,
                webhooks: webhooks.collect(),
            });
        }
        let roles =
            self.roles.iter().map(|(name, all)| WantedRole { name: name.get_ref().clone(), permissions: all.clone() });
        let files = self.file_storage(&built.upload_methods, for_dev)?;
        if let Some(storage) = &files {
            collector.bucket_key(&storage.secret_variable);
        }
        let deployment = Deployment { sign_in: collector.sign_in(&mut machines)?, files, ..self.deployment(built)? };
        let manifest = Manifest { machines, roles: roles.collect(), deployment: Some(deployment) };
        Ok(DeploymentInput { manifest, values: collector.values, left_out: collector.left_out })
    }

    /// Combines the build's output with the file's page into what hosts serve: routes, modules, page and domains. A
    /// project that serves no path and names no domain gets no domains.
    fn deployment(&self, built: BuildOutput) -> Result<Deployment, FileError> {
        let modules = built.modules.into_iter().map(|(machines, one)| DeployedModule { machines, digest: one.digest });
        let mut deployment = Deployment { routes: built.routes, modules: modules.collect(), ..Deployment::default() };
        deployment.visitors = built.visitors;
        if let Some(page) = &self.page {
            let Page { fallback, values, .. } = page.get_ref();
            deployment.page = built.page;
            deployment.fallback = fallback.clone().unwrap_or_default();
            deployment.headers = self.page_headers()?;
            deployment.values =
                serde_json::to_string(values).map_err(|error| self.error(page.span(), error.to_string()))?;
            if deployment.values.contains("$__toml_private_datetime") {
                return Err(
                    self.error(page.span(), "JSON has no dates: put those among the page's `values` into quotes")
                );
            }
        }
        let has_paths = self.page.is_some() || self.sign_in.is_some() || self.files.is_some();
        if has_paths || !deployment.routes.is_empty() || !self.domains.is_empty() {
            deployment.domains = self.domains();
        }
        Ok(deployment)
    }
}

/// Splits secrets and webhooks into the parts that go into the manifest, and their hidden values, which it collects.
struct HiddenValueCollector<'a> {
    file: &'a ProjectFile,
    for_dev: bool,
    variable: &'a dyn Fn(&str) -> Option<String>,
    values: Vec<HiddenValue>,
    left_out: Vec<String>,
}

impl HiddenValueCollector<'_> {
    /// Returns the manifest's description of a secret, and adds its value to the hidden values. The value comes from
    /// the secret's environment variable, or in `telegraft dev` otherwise from its key `dev`.
    fn secret(&mut self, machines: &str, name: &str, secret: &Secret) -> Result<WantedSecret, FileError> {
        let variable = secret.variable.as_deref().filter(|variable| {
            let otherwise = format!("does not read {variable} for the secret {name}");
            self.uses_key(machines, ["secrets", name, "variable"], &otherwise)
        });
        let fallback = if self.for_dev { secret.dev.clone() } else { None };
        let value = self.read_variable(variable).or(fallback);
        self.add_hidden_value(Kind::Secret, machines, name, value);
        Ok(WantedSecret {
            name: name.to_owned(),
            destinations: self.file.patterns(&secret.destinations)?,
            variable: variable.unwrap_or_default().to_owned(),
            ..WantedSecret::default()
        })
    }

    /// Returns the manifest's description of a webhook, and adds its full URL and its signing secret to the hidden
    /// values. `None` if `telegraft dev` leaves the webhook out, because its URL may be meant for production.
    fn webhook(&mut self, machines: &str, name: &str, webhook: &Webhook) -> Option<WantedWebhook> {
        let url = visible_url(&webhook.url);
        let otherwise = format!("leaves out the webhook {name} to {url}");
        let is_loopback = (self.file.rules.is_loopback)(&webhook.url);
        if !is_loopback && !self.uses_key(machines, ["webhooks", name, "url"], &otherwise) {
            return None;
        }
        let variable = webhook.secret_variable.as_deref().filter(|variable| {
            let otherwise = format!("does not sign the webhook {name} with {variable}");
            self.uses_key(machines, ["webhooks", name, "secret_variable"], &otherwise)
        });
        self.add_hidden_value(Kind::WebhookUrl, machines, name, Some(webhook.url.clone()));
        self.add_hidden_value(Kind::WebhookSecret, machines, name, self.read_variable(variable));
        Some(WantedWebhook {
            name: name.to_owned(),
            url,
            topics: webhook.topics.clone(),
            prefixes: webhook.prefixes.clone(),
            secret_variable: variable.unwrap_or_default().to_owned(),
            ..WantedWebhook::default()
        })
    }

    /// The rules of sign-in. Adds each provider's client secret to the first of the `machines`, bound to the provider's
    /// issuer.
    fn sign_in(&mut self, machines: &mut [WantedMachines]) -> Result<Option<SignInRules>, FileError> {
        let file = self.file;
        let Some((mut rules, keys)) = file.sign_in_rules()?.zip(file.sign_in.as_ref()) else { return Ok(None) };
        for (key, provider) in &keys.providers {
            let name = key.get_ref().as_str();
            if self.for_dev && !file.dev_has(&["sign_in", "providers", name]) {
                rules.providers.retain(|one| one.name != name);
                self.left_out.push(format!("dev leaves out the provider {name}, unless [environments.dev] has it"));
            } else if let Some((variable, entry)) = provider.secret_variable.clone().zip(machines.first_mut()) {
                let origin = provider.issuer.split('/').take(3).collect::<Vec<_>>().join("/");
                let destinations = vec![(file.rules.pattern)(&origin).map_err(|why| file.error(key.span(), why))?];
                let name = secret_name(name);
                self.add_hidden_value(
                    Kind::Secret,
                    &entry.machines,
                    &name,
                    self.read_variable(Some(variable.as_str())),
                );
                entry.secrets.push(WantedSecret { name, destinations, variable, ..WantedSecret::default() });
                entry.secrets.sort_by(|one, other| one.name.cmp(&other.name));
            }
        }
        Ok(Some(rules))
    }

    /// Adds the bucket's key to the hidden values, if `[files]` names a `variable` for it.
    fn bucket_key(&mut self, variable: &str) {
        if variable.is_empty() {
            return;
        }
        if self.for_dev && !self.file.dev_has(&["files", "secret_variable"]) {
            let note = format!("dev does not read {variable}, unless [environments.dev.files] has `secret_variable`");
            return self.left_out.push(note);
        }
        self.add_hidden_value(Kind::BucketKey, "", "", self.read_variable(Some(variable)));
    }

    /// Whether the deployment uses a key that may be meant for production. `path` is the key's path below `machines`.
    /// `telegraft dev` uses such a key only if its own environment has it. If not, a note says what dev does
    /// `otherwise`.
    fn uses_key(&mut self, machines: &str, path: [&str; 3], otherwise: &str) -> bool {
        let [table, name, key] = path;
        let is_used = !self.for_dev || self.file.dev_has(&["machines", machines, table, name, key]);
        if !is_used {
            self.left_out.push(format!("{machines}: dev {otherwise}, unless [environments.dev] has its `{key}`"));
        }
        is_used
    }

    /// The trimmed value of an environment variable; `None` if it is not set or is empty.
    fn read_variable(&self, variable: Option<&str>) -> Option<String> {
        (self.variable)(variable?).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
    }

    fn add_hidden_value(&mut self, kind: Kind, machines: &str, name: &str, value: Option<String>) {
        let machines = machines.to_owned();
        let name = name.to_owned();
        self.values.extend(value.map(|value| HiddenValue { kind: kind.into(), machines, name, value }));
    }
}

/// A URL without its password and its query, which a cluster does not list.
pub fn visible_url(url: &str) -> String {
    let (scheme, rest) = url.split(['?', '#']).next().unwrap_or_default().split_once("://").unwrap_or_default();
    let (server, path) = rest.split_once('/').unwrap_or((rest, ""));
    format!("{scheme}://{}/{path}", server.rsplit('@').next().unwrap_or_default())
}
