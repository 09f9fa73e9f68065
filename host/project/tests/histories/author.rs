//! Edits a project's file at random, so that it stays valid, and builds it.

use std::{collections::BTreeMap, sync::LazyLock, time::Duration};

use rand::{RngExt as _, rngs::SmallRng, seq::IndexedRandom as _};
use telegraft_project::file::{BuildOutput, DeploymentInput, ExternalRules, FileError, ProjectFile};
use telegraft_proto::v1::WantedModule;

/// The values that keys take. `M` is each of [`ENTRIES`]. A table needs its keys with `!`.
const VALUES: &str = "\
hosts = ['one:7400'] | ['two:7400', 'three:7400']
profile = 'one.toml' | 'two.toml'
domains = ['a.example'] | ['a.example', 'b.example'] | []
!machines.shop.module = 'a1' | 'b1' | 'c2' | 'd2'
!machines.team/*.module = 'a1' | 'b1' | 'c2' | 'd2'
!machines.till.module = 'a1' | 'b1'
machines.team/*.quota = 5 | 9
machines.M.replicas = 1 | 3 | 5
machines.M.calls = ['till'] | ['other', 'till'] | []
machines.M.grants = ['read@other'] | ['read@till', 'write@other']
machines.M.destinations = ['https://a', 'https://b'] | [{ pattern = 'https://a', networks = ['10.0.0.0/8'] }] | []
machines.M.settings.color = 'red' | 'blue' | 7
machines.M.limits.fuel = 2000000 | 3000000
machines.M.limits.rows = 2000 | 3000
machines.shop.secrets.pay.variable = 'PAY' | 'OTHER'
machines.shop.secrets.pay.destinations = ['https://a'] | ['https://a', 'https://b'] | []
machines.shop.secrets.pay.dev = 'sandbox' | 'playground'
machines.shop.secrets.sign.variable = 'SIGN'
machines.team/*.secrets.pay.variable = 'PAY' | 'OTHER'
!machines.shop.webhooks.mail.url = 'https://a/in' | 'https://a/in?token' | 'https://ann:password@a/in'
machines.shop.webhooks.mail.topics = ['sold'] | ['paid', 'sold']
machines.shop.webhooks.mail.prefixes = ['a/'] | ['b/']
!machines.team/*.webhooks.feed.url = 'https://a/in' | 'https://b/in'
machines.team/*.webhooks.feed.secret_variable = 'SIGN' | 'OTHER'
!routes.POST /{id}.machine = 'team/{id}' | 'team/x{id}'
!routes.POST /{id}.method = 'a.A/One' | 'a.A/Two'
routes.POST /{id}.public = true | false
routes.POST /{id}.headers = ['accept'] | ['accept', 'origin']
routes.POST /{id}.id_field = 'id' | 'key'
routes.POST /{id}.creates = true | false
routes.POST /{id}.body_bytes = 100 | 200
routes.POST /{id}.rate = 1 | 2
!routes.PUT /hook.machine = 'shop'
!routes.PUT /hook.method = 'a.A/One'
!routes.PUT /hook.public = true
!routes.PUT /hook.id_header = 'x-id' | 'x-key'
routes.PUT /hook.retry_match = 'id' | 'exact'
!routes.PUT /hook.signature.scheme = 'stripe' | 'github'
!routes.PUT /hook.signature.secret = 'sign' | 'pay'
!routes.PUT /mac.machine = 'shop'
!routes.PUT /mac.method = 'a.A/One'
!routes.PUT /mac.public = true
!routes.PUT /mac.signature.scheme = 'hmac'
!routes.PUT /mac.signature.secret = 'sign'
!routes.PUT /mac.signature.header = 'x-mac' | 'x-sum'
!page.folder = 'a' | 'b'
page.build = 'c' | 'd'
page.check = 'c' | 'd'
page.vite = 'one' | 'two'
page.fallback = 'index.html' | 'app.html'
page.headers./*.x-frame-options = 'deny' | 'sameorigin'
page.values.title = 'Shop' | 'Store'
!sign_in.grants = ['read@shop'] | ['write@shop']
sign_in.claims = ['email'] | ['name', 'picture']
sign_in.days = 1 | 7
!sign_in.providers.work.issuer = 'https://a/one' | 'https://a/two'
!sign_in.providers.work.client_id = 'one' | 'two'
!sign_in.providers.work.allow = ['*'] | ['*@a', 'ann@b']
sign_in.providers.work.scopes = ['groups'] | ['phone']
sign_in.providers.work.base_scopes = ['openid'] | ['openid', 'email']
sign_in.providers.work.parameters.audience = 'one' | 'two'
sign_in.providers.work.former_issuer = 'https://a/old' | 'https://a/older'
sign_in.providers.work.secret_variable = 'SIGN' | 'OTHER'
!sign_in.groups.staff.grants = ['read@shop'] | ['write@shop']
!sign_in.groups.staff.addresses = ['ann@b'] | ['bob@b']
sign_in.groups.staff.claims.teams = ['a'] | 'b'
sign_in.groups.staff.provider = 'work' | ''
visitors.methods.shop = ['a.A/One'] | ['a.A/One', 'a.A/Two']
visitors.calls_per_minute = 5 | 9
!files.allow.shop = 'a.A/One' | 'a.A/Two'
!files.bucket = 's3://one' | 's3://two'
!files.endpoint = 'https://a' | 'https://b'
!files.secret = 'sign' | 'pay'
files.secret_variable = 'SIGN' | 'OTHER'
files.region = 'one' | 'two'
files.folder = 'one' | 'two'
files.size_max = 100 | 200
files.quota = 300 | 400
files.keep_deleted = '2d' | '3d'
files.attach_within = '2d' | '3d'
files.former_clusters = ['aaaaaaaa'] | ['bbbbbbbb']
clients.typescript = 'one' | 'two'
clients.python = 'one' | 'two'
clients.rust = 'one' | 'two'
roles.clerk = ['read'] | ['read', 'write']
dev.roles = ['read'] | ['write']
dev.users.ann = ['read'] | ['write']";

const ENTRIES: [&str; 3] = ["shop", "team/*", "team/vip"];

/// The paths that begin like the first need the second, besides those with `!`.
const NEEDS: [(&str, &str); 9] = [
    ("visitors.", "visitors.methods.shop"),
    ("files.", "machines.shop.secrets.pay.dev"),
    ("files.", "files.allow.shop"),
    ("files.", "machines.shop.secrets.sign.variable"),
    ("machines.team/vip.", "machines.team/*.module"),
    ("routes.POST /{id}.", "machines.team/*.module"),
    ("routes.POST /{id}.creates", "machines.team/*.quota"),
    ("routes.PUT", "machines.shop.secrets.sign.variable"),
    ("routes.PUT /hook.signature.", "machines.shop.secrets.pay.dev"),
];

const RULES: ExternalRules = ExternalRules {
    module_keys: &[],
    name: |_| Ok(()),
    pattern: |text| Ok(text.to_owned()),
    covers: |_, _| true,
    network: |text| Ok(text.to_owned()),
    duration: |text| {
        text.trim_end_matches('d').parse().map(|days: u64| Duration::from_hours(24 * days)).map_err(|_| text.to_owned())
    },
    is_loopback: |_| false,
};

struct Key {
    path: String,
    values: Vec<&'static str>,
    /// The beginnings of the paths that need it.
    needed_by: Vec<&'static str>,
}

static KEYS: LazyLock<Vec<Key>> = LazyLock::new(|| {
    let mut all = Vec::new();
    for (path, values) in VALUES.lines().map(|line| line.split_once(" = ").unwrap()) {
        let table = path.strip_prefix('!').map(|path| path.trim_end_matches(|letter| letter != '.'));
        for entry in &ENTRIES[..if path.contains('M') { ENTRIES.len() } else { 1 }] {
            let path = path.trim_start_matches('!').replace('M', entry);
            let needed_by = NEEDS.iter().filter(|need| need.1 == path).map(|need| need.0).chain(table).collect();
            all.push(Key { path, values: values.split(" | ").collect(), needed_by });
        }
    }
    all
});

/// Values in TOML, by their paths.
pub type Values = BTreeMap<&'static str, &'static str>;

/// The texts in a value, or else the value itself.
pub fn words(value: &str) -> Vec<&str> {
    if value.contains(['\'', '[']) { value.split('\'').skip(1).step_by(2).collect() } else { vec![value] }
}

#[derive(Clone, Default)]
pub struct File {
    pub base: Values,
    /// Those of `[environments.live]`.
    pub live: Values,
}

impl File {
    pub fn new(rng: &mut SmallRng) -> Self {
        let mut file =
            Self { base: [("name", "'shop'"), ("machines.shop.module", "'a1'")].into(), live: Values::new() };
        (0..rng.random_range(0..100)).for_each(|_| file.edit(rng));
        file
    }

    pub fn edit(&mut self, rng: &mut SmallRng) {
        let key = KEYS.choose(rng).unwrap();
        let path = key.path.as_str();
        let value = *key.values.choose(rng).unwrap();
        match rng.random_range(0..10) {
            0..3 if path != "machines.shop.module" => self.remove(key),
            3 if self.base.contains_key(path) => _ = self.live.insert(path, value),
            _ => self.set(path, value),
        }
    }

    /// Gives one entry another module, which is the most common edit.
    pub fn rebuild(&mut self, rng: &mut SmallRng, module: &'static str) {
        let path = *["machines.shop.module", "machines.team/*.module", "machines.till.module"].choose(rng).unwrap();
        self.live.remove(path);
        self.set(path, module);
    }

    fn set(&mut self, path: &'static str, value: &'static str) {
        // A file names its cluster in only one of these ways.
        let rival = match path {
            "hosts" => Some("profile"),
            "profile" => Some("hosts"),
            _ => None,
        };
        if let Some(rival) = rival {
            self.base.remove(rival);
            self.live.remove(rival);
        }
        self.base.insert(path, value);
        for key in KEYS.iter().filter(|key| key.needed_by.iter().any(|start| path.starts_with(start))) {
            if !self.base.contains_key(&*key.path) {
                self.set(&key.path, key.values[0]);
            }
        }
    }

    fn remove(&mut self, key: &Key) {
        self.live.remove(&*key.path);
        if self.base.remove(&*key.path).is_some() {
            let needing = KEYS.iter().filter(|other| key.needed_by.iter().any(|start| other.path.starts_with(start)));
            needing.for_each(|other| self.remove(other));
        }
    }

    pub fn values(&self, is_live: bool) -> Values {
        let overrides = if is_live { Some(&self.live) } else { None };
        self.base.iter().chain(overrides.into_iter().flatten()).map(|(path, value)| (*path, *value)).collect()
    }

    /// Does what the command line does. A module's digest repeats its name, and a page's begins with `folder` and
    /// `build`. Each variable has its own name as its value.
    pub fn build(&self, is_live: bool) -> Result<(String, DeploymentInput), FileError> {
        let line = |(path, value): (&&str, &&str)| format!("'{}' = {value}", path.replace('.', "'.'"));
        let [base, live] = [&self.base, &self.live].map(|all| Vec::from_iter(all.iter().map(line)).join("\n"));
        let text = format!("{base}\n[environments.live]\n{live}");
        let file = ProjectFile::parse(".".into(), text, is_live.then_some("live"), &RULES)?;
        file.check()?;
        check_local_keys(&file, &self.values(is_live));
        let mut built =
            BuildOutput { routes: file.routes(|_, method| Ok(method.to_owned()))?, ..BuildOutput::default() };
        built.upload_methods = file.upload_methods(|_, method| Ok(method.to_owned()))?;
        built.visitors = file.visitor_rules(|_, method| Ok(method.to_owned()))?;
        for (machines, folder) in file.machines.iter().filter_map(|(name, keys)| Some((name, keys.module.as_ref()?))) {
            let source = folder.get_ref().display().to_string();
            let digest = source.repeat(32);
            let schema = source[1..].parse().unwrap();
            let module = WantedModule { digest, schema, source, name: "shop".into(), ..WantedModule::default() };
            built.modules.insert(machines.get_ref().clone(), module);
        }
        if let Some(page) = file.page.as_ref().map(toml::Spanned::get_ref) {
            built.page = format!("{}{:0<63}", page.folder.display(), page.build.as_deref().unwrap_or_default());
        }
        Ok((file.name.clone(), file.deployment_input(built, false, |name| Some(name.to_owned()))?))
    }
}

/// Checks the keys that only the command line acts on.
fn check_local_keys(file: &ProjectFile, values: &Values) {
    let folder = |path: &Option<std::path::PathBuf>| Vec::from_iter(path.iter().map(|path| path.display().to_string()));
    let secrets = file.machines.values().flat_map(|keys| keys.secrets.values());
    let mut users = file.test_users().unwrap();
    let mut roles = users.remove("*").unwrap_or_default();
    let of_sign_in = roles.split_off(file.dev.roles.len());
    let page = file.page.as_ref().map(toml::Spanned::get_ref);
    for (path, has) in [
        ("page.check", page.and_then(|page| page.check.clone()).into_iter().collect()),
        ("page.vite", folder(&page.and_then(|page| page.vite.clone()))),
        ("clients.typescript", folder(&file.clients.typescript)),
        ("clients.python", folder(&file.clients.python)),
        ("clients.rust", folder(&file.clients.rust)),
        ("hosts", file.hosts.iter().map(|host| host.get_ref().clone()).collect()),
        ("profile", folder(&file.profile.as_ref().map(|path| path.get_ref().clone()))),
        ("dev.roles", roles),
        ("sign_in.grants", of_sign_in),
        ("dev.users.ann", users.remove("ann").unwrap_or_default()),
        ("machines.shop.secrets.pay.dev", secrets.filter_map(|secret| secret.dev.clone()).collect()),
    ] {
        assert_eq!(has, words(values.get(path).unwrap_or(&"[]")), "{path}");
    }
}
