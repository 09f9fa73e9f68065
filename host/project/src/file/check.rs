//! Checks the rules of a project's file that need no cluster, and converts its values to the API's messages, in the
//! normal forms in which a cluster lists them.

use std::collections::{BTreeMap, BTreeSet};

use telegraft_directory::{BUILT_IN_ROLES, Grant, Permission, check_machines, machine_name_mistake};
use telegraft_ports::{limit_names, settings, sizes::parse_size};
use telegraft_proto::{Selector, v1};
use telegraft_site::{
    check_domain,
    groups::{self, Candidate},
    page_headers::Headers,
    route, sign_in,
    signature::Signature,
};
use toml::{Spanned, Value};

use super::{
    keys::{Destination, Machines, Route},
    project::{FileError, ProjectFile},
};

/// The text of a TOML value that must be a scalar: a string without its quotes, any other scalar as TOML writes it. The
/// error is a message for the user.
fn text_of(value: &Value) -> Result<String, String> {
    match value {
        Value::String(text) => Ok(text.clone()),
        Value::Array(_) => Err("its value must be a text, a number or a boolean".to_owned()),
        Value::Table(_) => {
            Err("its value must be a text, a number or a boolean: put a name with dots into quotes".to_owned())
        }
        other => Ok(other.to_string()),
    }
}

impl ProjectFile {
    /// Checks all that needs neither a cluster nor the modules.
    ///
    /// # Errors
    ///
    /// The first mistake.
    pub fn check(&self) -> Result<(), FileError> {
        if self.name.is_empty() {
            return Err(self.error(0..0, "the project needs a name before the first table, such as name = \"polls\""));
        }
        (self.rules.name)(&self.name).map_err(|why| self.error(0..0, format!("`name`: {why}")))?;
        if let Some(host) =
            self.hosts.iter().find(|host| host.get_ref().is_empty() || host.get_ref().contains([',', ' ']))
        {
            return Err(self.error(host.span(), "each of `hosts` is one address, such as \"10.0.0.1:7400\""));
        }
        self.domains.iter().try_for_each(|domain| self.locate(domain, check_domain(domain.get_ref())))?;
        for (name, machines) in &self.machines {
            self.check_machines(name, machines)?;
            self.settings(machines)?;
            self.limits(machines)?;
            self.grants(machines)?;
            self.destinations("", machines)?;
            for (name, secret) in &machines.secrets {
                self.locate(name, settings::check_name(name.get_ref()))?;
                self.patterns(&secret.destinations)?;
            }
        }
        for (role, permissions) in &self.roles {
            let is_custom = Grant::parse(role.get_ref()).is_ok_and(|grant| {
                grant.machines.is_none() && BUILT_IN_ROLES.iter().all(|(name, _)| *name != grant.role)
            });
            if !is_custom {
                return Err(self.error(role.span(), "a role needs a name in lowercase that no built-in role has"));
            }
            if let Some(unknown) =
                permissions.iter().find(|name| Permission::LISTED.iter().all(|known| known.name() != *name))
            {
                let known = Permission::LISTED.map(Permission::name).join(", ");
                return Err(self.error(role.span(), format!("there is no permission {unknown:?}: they are {known}")));
            }
        }
        self.test_users()?;
        self.page_headers()?;
        self.sign_in_rules()?;
        self.check_files()?;
        // The modules are not built yet, so a placeholder stands for each method's full name.
        self.visitor_rules(|_, _| Ok("a.A/B".to_owned()))?;
        self.routes(|_, _| Ok("a.A/B".to_owned())).map(drop)
    }

    /// Turns the error of `result` into a [`FileError`] at the line of `place`.
    fn locate<K, T>(&self, place: &Spanned<K>, result: Result<T, impl AsRef<str>>) -> Result<T, FileError> {
        result.map_err(|why| self.error(place.span(), why))
    }

    /// Checks the name of one `[machines]` entry, and that it gets exactly one module: its own, or that of a wider
    /// prefix.
    fn check_machines(&self, key: &Spanned<String>, machines: &Machines) -> Result<(), FileError> {
        let name = key.get_ref();
        self.locate(key, check_machines(name))?;
        let wider = self
            .machines
            .iter()
            .find(|(other, has)| *other != key && has.module.is_some() && Selector(other.get_ref()).covers(name));
        let is_prefix = Selector(name).is_prefix();
        let why = if !is_prefix && machine_name_mistake(name).is_some() {
            format!("{name:?} cannot be the name of a machine")
        } else if machines.module.is_some()
            && let Some((wider, _)) = wider
        {
            format!("{name} has the module of {wider}, and cannot have another one")
        } else if machines.module.is_none() && wider.is_none() {
            format!("{name} needs a module: add module = \"FOLDER\"")
        } else if machines.quota.is_some() && !is_prefix {
            "`quota` is for a prefix, whose machines writes create".to_owned()
        } else if machines.replicas.is_some_and(|count| ![1, 3, 5].contains(&count)) {
            "a machine has 1, 3 or 5 replicas".to_owned()
        } else {
            return Ok(());
        };
        Err(self.error(key.span(), why))
    }

    /// The settings of machines.
    pub(super) fn settings(&self, machines: &Machines) -> Result<Vec<v1::Setting>, FileError> {
        let setting = |(name, value): (&Spanned<String>, &Value)| {
            let value = self.locate(
                name,
                text_of(value).and_then(|value| settings::check(name.get_ref(), &value).map(|()| value)),
            )?;
            Ok(v1::Setting { name: name.get_ref().clone(), value, source: String::new() })
        };
        machines.settings.iter().map(setting).collect()
    }

    /// The limits of machines; `None` if the file sets none.
    pub(super) fn limits(&self, machines: &Machines) -> Result<Option<v1::Limits>, FileError> {
        let mut limits: Option<v1::Limits> = None;
        for (name, value) in &machines.limits {
            let limit = text_of(value).and_then(|value| format!("{name}={value}").parse::<limit_names::Setting>());
            self.locate(name, limit)?.apply_to(limits.get_or_insert_default());
        }
        Ok(limits)
    }

    /// The grants with which machines call others. Each name in `calls` stands for the grant `write@NAME`.
    pub(super) fn grants(&self, machines: &Machines) -> Result<Vec<String>, FileError> {
        let of_call = |called: &Spanned<String>| {
            let advice = if called.get_ref().contains("://") { ". A server belongs into `destinations`" } else { "" };
            if called.get_ref().starts_with('.') {
                return Err(self.error(
                    called.span(),
                    "`calls` has the names of machines here; folders belong into the file of the module",
                ));
            }
            self.locate(
                called,
                check_machines(called.get_ref()).map(|()| format!("write@{called}")).map_err(|why| why + advice),
            )
        };
        let all = machines.calls.iter().map(of_call).chain(machines.grants.iter().map(|grant| self.grant(grant)));
        Ok(all.collect::<Result<BTreeSet<_>, _>>()?.into_iter().collect())
    }

    fn grant(&self, grant: &Spanned<String>) -> Result<String, FileError> {
        self.locate(grant, Grant::parse(grant.get_ref())).map(|_| grant.get_ref().clone())
    }

    /// The destinations of the machines with this name.
    pub(super) fn destinations(&self, name: &str, machines: &Machines) -> Result<Vec<v1::Destination>, FileError> {
        let destination = |one: &Spanned<Destination>| -> Result<v1::Destination, FileError> {
            let (pattern, networks) = match one.get_ref() {
                Destination::Public(pattern) => (pattern, &[][..]),
                Destination::Within { pattern, networks } => (pattern, &networks[..]),
            };
            let networks = networks.iter().map(|text| self.locate(one, (self.rules.network)(text)));
            let networks = networks.collect::<Result<BTreeSet<_>, _>>()?.into_iter().collect();
            Ok(v1::Destination {
                machines: name.to_owned(),
                pattern: self.locate(one, (self.rules.pattern)(pattern))?,
                networks,
            })
        };
        let mut all = BTreeMap::new();
        for one in &machines.destinations {
            let new = destination(one)?;
            if all.insert(new.pattern.clone(), new.clone()).is_some_and(|old| old != new) {
                return Err(self.error(one.span(), format!("{} is there twice, with other networks", new.pattern)));
            }
        }
        Ok(all.into_values().collect())
    }

    /// The destinations of a secret.
    pub(super) fn patterns(&self, patterns: &[Spanned<String>]) -> Result<Vec<String>, FileError> {
        let all = patterns.iter().map(|one| self.locate(one, (self.rules.pattern)(one.get_ref())));
        Ok(all.collect::<Result<BTreeSet<_>, _>>()?.into_iter().collect())
    }

    /// The headers of the page's files.
    pub(super) fn page_headers(&self) -> Result<Vec<v1::PageHeader>, FileError> {
        let mut all = Vec::new();
        let mut spans = Vec::new();
        for (files, headers) in self.page.iter().flat_map(|page| &page.get_ref().headers) {
            for (key, value) in headers {
                let name = key.get_ref().to_ascii_lowercase();
                all.push(v1::PageHeader { files: files.get_ref().clone(), name, value: value.clone() });
                spans.push(key.span());
            }
        }
        Headers::new(&all).map_err(|(place, why)| self.error(spans.get(place).cloned().unwrap_or_default(), why))?;
        Ok(all)
    }

    /// The grants of test users, by name. All have those of `*`, which include what sign-in gives every user. A
    /// user who is listed also has the grants of the groups with that user's address.
    ///
    /// # Errors
    ///
    /// A grant is malformed, or no real user could have it.
    pub fn test_users(&self) -> Result<BTreeMap<&str, Vec<String>>, FileError> {
        let users = self.dev.users.iter().map(|(name, roles)| (&**name, roles)).chain([("*", &self.dev.roles)]);
        let mut all = BTreeMap::new();
        for (name, roles) in users {
            all.insert(name, roles.iter().map(|role| self.grant(role)).collect::<Result<Vec<_>, _>>()?);
        }
        let Some(rules) = self.sign_in_rules()? else { return Ok(all) };
        if self.is_for_dev
            && self.visitors.is_some()
            && let Some(grant) = self.dev.roles.iter().chain(self.dev.users.values().flatten()).next()
        {
            let why = format!(
                "no real user gets {grant} from [dev]: move it to [sign_in], or to a table [sign_in.groups.NAME]. Test \
                 users have addresses such as ada@example.test"
            );
            return Err(self.error(grant.span(), why));
        }
        for (name, grants) in &mut all {
            if *name == "*" {
                grants.extend_from_slice(&rules.grants);
            } else {
                let email = sign_in::address_of_test_user(name);
                grants.extend(groups::grants_of(&rules, Candidate { provider: None, email: &email, claims: &[] }));
            }
        }
        Ok(all)
    }

    /// The routes. `method` resolves a method to its full name. It gets the name or the prefix of the machines that
    /// have the module, and the method as the file writes it.
    ///
    /// # Errors
    ///
    /// A route is malformed, or does not fit its machines.
    pub fn routes(
        &self,
        mut method: impl FnMut(&str, &str) -> Result<String, String>,
    ) -> Result<Vec<v1::Route>, FileError> {
        let names = self.machine_names();
        let mut routes = self
            .routes
            .iter()
            .map(|(key, route)| self.locate(key, self.route(key.get_ref(), route)))
            .collect::<Result<Vec<_>, _>>()?;
        let route_error = |(place, why): (usize, String)| {
            let key = self.routes.keys().nth(place);
            self.error(
                key.map(Spanned::span).unwrap_or_default(),
                format!("the route {}: {why}", key.map_or("", |key| key.get_ref())),
            )
        };
        for (place, route) in routes.iter_mut().enumerate() {
            // `team/{id}` names machines of the prefix `team/*`, and with a star it can be compared like a prefix.
            let pattern = route.machine.replace('{', "*");
            let mut owners = self.machines.iter().filter(|(name, _)| Selector(name.get_ref()).covers(&pattern));
            let secret = route.signature.as_ref().map(|signature| signature.secret.as_str());
            let has = |secret: &str| {
                owners.clone().any(|(_, machines)| machines.secrets.keys().any(|name| name.get_ref() == secret))
            };
            if let Some(secret) = secret.filter(|secret| owners.clone().count() > 0 && !has(secret)) {
                return Err(route_error((
                    place,
                    format!("its machines have no secret {secret}: add it to their `secrets`"),
                )));
            }
            if route.creates && owners.clone().all(|(_, machines)| machines.quota.unwrap_or(0) == 0) {
                return Err(route_error((
                    place,
                    "it can create machines only if their prefix has a `quota`".to_owned(),
                )));
            }
            if let Some((name, _)) = owners.find(|(_, machines)| machines.module.is_some()) {
                route.method = method(name.get_ref(), &route.method).map_err(|why| route_error((place, why)))?;
            }
        }
        route::parse_routes(&routes, &names).map_err(route_error).map(|_| routes)
    }

    /// Converts the route with a key such as `POST /hooks/{team}`.
    fn route(&self, key: &str, route: &Route) -> Result<v1::Route, String> {
        let (http_method, path) = key
            .split_once(' ')
            .ok_or("write a route as [routes.\"METHOD /PATH\"], such as [routes.\"POST /hooks/{team}\"]")?;
        // A project with a single machine need not name it in its routes.
        let only = match &self.machine_names()[..] {
            [name] if !Selector(name).is_prefix() => Some(name.clone()),
            _ => None,
        };
        let machine =
            route.machine.clone().or(only).ok_or("the route needs `machine`, such as machine = \"team/{team}\"")?;
        if route.method.is_empty() {
            return Err("the route needs `method`: the module's method that answers it".to_owned());
        }
        let signature = route.signature.as_ref().map(|one| v1::RouteSignature {
            scheme: one.scheme.clone(),
            secret: one.secret.clone(),
            header: one.header.to_ascii_lowercase(),
        });
        let usual = signature.as_ref().map(Signature::new).transpose()?.map(|signature| signature.default_id_source());
        // Unless the route says where a request's id is, it is where the signature's scheme usually has it.
        let (id_header, id_field) = match (route.id_header.as_deref(), route.id_field.as_deref()) {
            (None, None) => usual.unwrap_or_default(),
            (header, field) => (header.unwrap_or_default(), field.unwrap_or_default()),
        };
        let body_bytes =
            route.body_bytes.as_ref().map(|size| text_of(size).and_then(|size| parse_size(&size))).transpose()?;
        Ok(v1::Route {
            http_method: http_method.to_owned(),
            path: path.trim().to_owned(),
            machine,
            method: route.method.clone(),
            public: route.public,
            headers: route.headers.iter().map(|name| name.to_ascii_lowercase()).collect(),
            signature,
            id_header: id_header.to_ascii_lowercase(),
            id_field: id_field.to_owned(),
            retry_match: route.retry_match.clone(),
            creates: route.creates,
            body_bytes: body_bytes.map_or(0, |bytes| u32::try_from(bytes.max(1)).unwrap_or(u32::MAX)),
            rate: route.rate.map_or(0, u32::from),
        })
    }
}
