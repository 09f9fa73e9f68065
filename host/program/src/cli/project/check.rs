//! The rules of a project's file that need no cluster. Its values become the API's messages here, in the forms that a cluster lists.

use std::collections::BTreeMap;

use prost_reflect::DescriptorPool;
use telegraft_author::check_name;
use telegraft_cli_base::failure::Failure;
use telegraft_config::settings::parse_size;
use telegraft_directory::{BUILT_IN_ROLES, Grant, Permission, bad_name, check_machines};
use telegraft_ports::settings;
use telegraft_proto::{
    Selector,
    route::{REQUEST, RESPONSE},
    v1,
};
use telegraft_server_outside::{addresses::Network, destinations};
use telegraft_site::{check_domain, route, signature::Signature};
use toml::{Spanned, Value};

use super::file::{Destination, Machines, ProjectFile, Route};
use crate::cli::{machine::Setting as Limit, many::is_prefix};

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
    pub fn check(&self) -> Result<(), Failure> {
        if self.name.is_empty() {
            return Err(self.error(0..0, "the project needs a name before the first table, such as name = \"polls\""));
        }
        check_name(&self.name).map_err(|why| self.error(0..0, format!("`name`: {why}")))?;
        self.domains.iter().try_for_each(|domain| self.at(domain, check_domain(domain.get_ref())))?;
        for (name, machines) in &self.machines {
            self.check_machines(name, machines)?;
            self.settings(machines)?;
            self.limits(machines)?;
            self.grants(machines)?;
            self.destinations("", machines)?;
            for (name, secret) in &machines.secrets {
                self.at(name, settings::check_name(name.get_ref()))?;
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
        self.routes(|_, _| Ok("a.A/B".to_owned())).map(drop)
    }

    fn at<K, T>(&self, place: &Spanned<K>, result: Result<T, impl AsRef<str>>) -> Result<T, Failure> {
        result.map_err(|why| self.error(place.span(), why))
    }

    fn check_machines(&self, key: &Spanned<String>, machines: &Machines) -> Result<(), Failure> {
        let name = key.get_ref();
        self.at(key, check_machines(name))?;
        let wider = self
            .machines
            .iter()
            .find(|(other, has)| *other != key && has.module.is_some() && Selector(other.get_ref()).covers(name));
        let why = match (&machines.module, wider) {
            _ if !is_prefix(name) && bad_name(name).is_some() => format!("{name:?} cannot be the name of a machine"),
            (Some(_), Some((wider, _))) => format!("{name} has the module of {wider}, and cannot have another one"),
            (None, None) => format!("{name} needs a module: add module = \"FOLDER\""),
            _ if machines.quota.is_some() && !is_prefix(name) => {
                "`quota` is for a prefix, whose machines writes create".to_owned()
            }
            _ if machines.replicas.is_some_and(|count| ![1, 3, 5].contains(&count)) => {
                "a machine has 1, 3 or 5 replicas".to_owned()
            }
            (Some(module), _) if !self.folder.join(module.get_ref()).exists() => {
                return Err(self.error(
                    module.span(),
                    format!("{} does not exist: name a module's folder, or a .wasm file", module.get_ref().display()),
                ));
            }
            _ => return Ok(()),
        };
        Err(self.error(key.span(), why))
    }

    /// The settings of machines.
    pub fn settings(&self, machines: &Machines) -> Result<Vec<v1::Setting>, Failure> {
        let setting = |(name, value): (&Spanned<String>, &Value)| {
            let value = self
                .at(name, text_of(value).and_then(|value| settings::check(name.get_ref(), &value).map(|()| value)))?;
            Ok(v1::Setting { name: name.get_ref().clone(), value, source: String::new() })
        };
        machines.settings.iter().map(setting).collect()
    }

    /// Their limits.
    pub fn limits(&self, machines: &Machines) -> Result<Vec<Limit>, Failure> {
        machines
            .limits
            .iter()
            .map(|(name, value)| {
                self.at(name, text_of(value).and_then(|value| format!("{name}={value}").parse::<Limit>()))
            })
            .collect()
    }

    /// The grants with which they call other machines.
    pub fn grants(&self, machines: &Machines) -> Result<Vec<String>, Failure> {
        let of_call = |called: &Spanned<String>| {
            let advice = if called.get_ref().contains("://") { ". A server belongs into `destinations`" } else { "" };
            if called.get_ref().starts_with('.') {
                return Err(self.error(
                    called.span(),
                    "`calls` has the names of machines here; folders belong into the file of the module",
                ));
            }
            self.at(
                called,
                check_machines(called.get_ref()).map(|()| format!("write@{called}")).map_err(|why| why + advice),
            )
        };
        machines.calls.iter().map(of_call).chain(machines.grants.iter().map(|grant| self.grant(grant))).collect()
    }

    fn grant(&self, grant: &Spanned<String>) -> Result<String, Failure> {
        self.at(grant, Grant::parse(grant.get_ref())).map(|_| grant.get_ref().clone())
    }

    /// The destinations of the machines with this name.
    pub fn destinations(&self, name: &str, machines: &Machines) -> Result<Vec<v1::Destination>, Failure> {
        let destination = |one: &Spanned<Destination>| {
            let (pattern, networks) = match one.get_ref() {
                Destination::Public(pattern) => (pattern, &[][..]),
                Destination::Within { pattern, networks } => (pattern, &networks[..]),
            };
            let networks =
                networks.iter().map(|text| self.at(one, text.parse::<Network>()).map(|network| network.to_string()));
            let networks = networks.collect::<Result<std::collections::BTreeSet<_>, _>>()?.into_iter().collect();
            Ok(v1::Destination {
                machines: name.to_owned(),
                pattern: self.at(one, destinations::normal(pattern))?,
                networks,
            })
        };
        machines.destinations.iter().map(destination).collect()
    }

    /// The destinations of a secret.
    pub fn patterns(&self, patterns: &[Spanned<String>]) -> Result<Vec<String>, Failure> {
        let all = patterns.iter().map(|one| self.at(one, destinations::normal(one.get_ref())));
        Ok(all.collect::<Result<std::collections::BTreeSet<_>, _>>()?.into_iter().collect())
    }

    /// The grants of test users, by name. All have those of `*`.
    pub fn test_users(&self) -> Result<BTreeMap<&str, Vec<String>>, Failure> {
        let users = self.dev.users.iter().map(|(name, roles)| (&**name, roles)).chain([("*", &self.dev.roles)]);
        users
            .map(|(name, roles)| Ok((name, roles.iter().map(|role| self.grant(role)).collect::<Result<_, _>>()?)))
            .collect()
    }

    /// The routes. `method` finds the full name of a method, given the machines that have its module.
    pub fn routes(
        &self,
        mut method: impl FnMut(&str, &str) -> Result<String, String>,
    ) -> Result<Vec<v1::Route>, Failure> {
        let names = self.machine_names();
        let mut routes = self
            .routes
            .iter()
            .map(|(key, route)| self.at(key, self.route(key.get_ref(), route)))
            .collect::<Result<Vec<_>, _>>()?;
        let wrong = |(place, why): (usize, String)| {
            let key = self.routes.keys().nth(place);
            self.error(
                key.map(Spanned::span).unwrap_or_default(),
                format!("the route {}: {why}", key.map_or("", |key| key.get_ref())),
            )
        };
        for (place, route) in routes.iter_mut().enumerate() {
            let fixed = route.machine.replace('{', "*");
            let mut owners = self.machines.iter().filter(|(name, _)| Selector(name.get_ref()).covers(&fixed));
            let secret = route.signature.as_ref().map(|signature| signature.secret.as_str());
            let has = |secret: &str| {
                owners.clone().any(|(_, machines)| machines.secrets.keys().any(|name| name.get_ref() == secret))
            };
            if let Some(secret) = secret.filter(|secret| owners.clone().count() > 0 && !has(secret)) {
                return Err(wrong((place, format!("its machines have no secret {secret}: add it to their `secrets`"))));
            }
            if route.creates && owners.clone().all(|(_, machines)| machines.quota.unwrap_or(0) == 0) {
                return Err(wrong((place, "it can create machines only if their prefix has a `quota`".to_owned())));
            }
            if let Some((name, _)) = owners.find(|(_, machines)| machines.module.is_some()) {
                route.method = method(name.get_ref(), &route.method).map_err(|why| wrong((place, why)))?;
            }
        }
        route::checked(&routes, &names).map_err(wrong).map(|_| routes)
    }

    fn route(&self, key: &str, route: &Route) -> Result<v1::Route, String> {
        let (http_method, path) = key
            .split_once(' ')
            .ok_or("write a route as [routes.\"METHOD /PATH\"], such as [routes.\"POST /hooks/{team}\"]")?;
        let only = Some(self.machine_names())
            .filter(|all| all.len() == 1)
            .and_then(|mut all| all.pop())
            .filter(|name| !is_prefix(name));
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
        let usual = signature.as_ref().map(Signature::new).transpose()?.map(|signature| signature.usual_id());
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
            creates: route.creates,
            body_bytes: body_bytes.map_or(0, |bytes| u32::try_from(bytes.max(1)).unwrap_or(u32::MAX)),
            rate: route.rate.map_or(0, u32::from),
        })
    }
}

/// The full name of the method that answers a route, among a module's descriptors. `name` may lack its package or its service.
pub fn route_method(descriptors: &[u8], name: &str) -> Result<String, String> {
    let pool = DescriptorPool::decode(descriptors).map_err(|error| error.to_string())?;
    let methods = pool.services().flat_map(|service| service.methods().collect::<Vec<_>>());
    let all: Vec<_> =
        methods.map(|method| (format!("{}/{}", method.parent_service().full_name(), method.name()), method)).collect();
    let is_named =
        |full: &str| full.strip_suffix(name).is_some_and(|before| before.is_empty() || before.ends_with(['.', '/']));
    match &all.iter().filter(|(full, _)| is_named(full)).collect::<Vec<_>>()[..] {
        [(full, method)] if (method.input().full_name(), method.output().full_name()) == (REQUEST, RESPONSE) => {
            Ok(full.clone())
        }
        [_] => {
            Err(format!("{name} must take {REQUEST} and return {RESPONSE}, from `import \"telegraft_route.proto\";`"))
        }
        [] => Err(format!("its module has no method {name}")),
        _ => Err(format!("its module has several methods {name}: add the service, as in SERVICE/{name}")),
    }
}
