//! The *tenants*: machines of a template, which first writes create. Owns their quota, and what was written to them. A
//! world has none until an episode needs them. Each write has a key of its own, so the keys show which writes were
//! applied, and how often.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;
use telegraft_client::{Applied, Client, Error};
use telegraft_proto::kv::{GetReply, GetRequest, PutReply, PutRequest};

use super::{
    clients::{PUT, connect, is_final, versions},
    hosts::{ADMIN_TOKEN, Hosts},
    operator::Operator,
    stage::Stage,
};
use crate::plan::Feature;

/// The selector of all tenants.
pub const TENANTS: &str = "t/*";

/// A name that is only ever read.
const UNWRITTEN: &str = "t/unwritten";
/// Number of tenants before their first episode. A rollout tries its module on so many, so later ones are its rest.
const AT_FIRST: usize = 3;

pub struct Tenants {
    stage: Rc<Stage>,
    hosts: Rc<Hosts>,
    operator: Operator,
    /// 0 while there is no template.
    quota: Cell<usize>,
    /// Number of names that have been drawn.
    names: Cell<usize>,
    /// The machine of each write, and whether it was applied. Its key is its place here.
    writes: RefCell<Vec<(String, Applied)>>,
    /// The Raft group of each tenant at the last check.
    groups: RefCell<BTreeMap<String, Value>>,
}

impl Tenants {
    pub fn new(stage: &Rc<Stage>, hosts: &Rc<Hosts>, operator: &Operator) -> Rc<Self> {
        let (quota, names, writes, groups) = Default::default();
        let stage = stage.clone();
        let hosts = hosts.clone();
        let operator = operator.clone();
        Rc::new(Self { stage, hosts, operator, quota, names, writes, groups })
    }

    /// Raises the quota by one or two, before a fault. The first time, creates the template and some tenants.
    pub async fn make_room(&self) -> Result<()> {
        if self.quota.get() == 0 {
            self.set_quota(AT_FIRST, " --module kv.wasm --create-on-write").await?;
            self.settle().await?;
        }
        self.set_quota(self.quota.get() + self.stage.pick(&[1, 1, 2]), "").await
    }

    async fn set_quota(&self, quota: usize, flags: &str) -> Result<()> {
        self.operator.insist(&format!("template set {TENANTS} --quota {quota}{flags}")).await?;
        self.quota.set(quota);
        // All hosts learn of it.
        self.stage.pause(200..201).await;
        self.read(&self.roaming()?, UNWRITTEN).await
    }

    fn roaming(&self) -> Result<Client> {
        connect(&self.stage, &self.hosts.members(), ADMIN_TOKEN)
    }

    fn new_name(&self) -> String {
        format!("t/{}", self.names.replace(self.names.get() + 1))
    }

    /// Has a client of each host write to more new names than the quota allows, and to a tenant, and read missing
    /// names. All of that begins within a moment.
    pub fn rush(self: &Rc<Self>) -> Result<()> {
        let old: Vec<String> = self.groups.borrow().keys().cloned().collect();
        let new: Vec<String> = (old.len()..=self.quota.get()).map(|_| self.new_name()).collect();
        let moment_ms = self.stage.pick(&[1, 20, 300]);
        for host in self.hosts.members() {
            let client = connect(&self.stage, &[host], ADMIN_TOKEN)?;
            let one_of = |names: &[String]| names[self.stage.draw(|rng| rng.usize(..names.len()))].clone();
            let writes = new.iter().cloned().chain([one_of(&old)]).map(|name| (name, true));
            for (name, writes) in writes.chain([(UNWRITTEN.to_owned(), false), (one_of(&new), false)]) {
                let this = self.clone();
                let client = client.clone();
                self.stage.spawn(async move {
                    this.stage.pause(0..moment_ms).await;
                    if writes { this.write(&client, &name).await.map(drop) } else { this.read(&client, &name).await }
                });
            }
        }
        Ok(())
    }

    /// Writes a new key. The outer error is an answer that no fault excuses.
    async fn write(&self, client: &Client, name: &str) -> Result<Result<(), Error>> {
        let key = self.writes.borrow().len();
        self.writes.borrow_mut().push((name.to_owned(), Applied::Unknown));
        let request = PutRequest { key: key.to_string(), ..PutRequest::default() };
        let result = client.machine(name).write::<PutReply>(PUT, &request).await.map(drop);
        self.writes.borrow_mut()[key].1 = result.as_ref().map_or_else(|error| error.applied, |()| Applied::Yes);
        self.judge(&format!("write {key} to {name}"), &result)?;
        Ok(result)
    }

    /// Reads a key that nobody writes.
    async fn read(&self, client: &Client, name: &str) -> Result<()> {
        let client = client.machine(name);
        let request = GetRequest { key: "none".to_owned() };
        self.judge(&format!("read of {name}"), &client.read::<GetReply>("kv.v1.Kv/Get", &request).await.map(drop))
    }

    /// Notes the result of a call. Fails if no fault excuses it.
    fn judge(&self, call: &str, result: &Result<(), Error>) -> Result<()> {
        let Err(error) = result else {
            self.stage.note(format_args!("{call}: done"));
            return Ok(());
        };
        self.stage.note(format_args!("{call}: {}, applied: {:?}, {error}", error.reason, error.applied));
        ensure!(error.reason != "NO_MODULE", "a call does not wait for a tenant's module: {call}: {error}");
        ensure!(!is_final(error.code), "a passing condition gives a final error: {call}: {error}");
        Ok(())
    }

    /// The tenants by name, as `machine list` shows them once all hosts agree and each one has a module.
    pub async fn listed(&self) -> Result<BTreeMap<String, Value>> {
        let with_modules = async || {
            let all = self.operator.machines().await?.into_iter();
            let named = all.filter_map(|one| Some((one["name"].as_str()?.to_owned(), one)));
            let tenants: BTreeMap<_, _> =
                named.filter(|(name, _)| name.starts_with(TENANTS.trim_end_matches('*'))).collect();
            match tenants.values().find(|one| one["module"].is_null()) {
                Some(empty) => bail!("{empty}"),
                None => Ok(tenants),
            }
        };
        self.stage.until("a tenant has no module", with_modules).await
    }

    /// After a fault, uses up the quota, so that no late write creates a machine. Then checks all tenants. Returns
    /// whether there are any.
    pub async fn settle(&self) -> Result<bool> {
        if self.quota.get() == 0 {
            return Ok(false);
        }
        let client = self.roaming()?;
        let mut listed = self.listed().await?;
        while listed.len() < self.quota.get() {
            let name = self.new_name();
            let write = async || match self.write(&client, &name).await {
                // A write from the time of the fault may have taken the place.
                Ok(Err(error)) if error.reason == "QUOTA_USED" && self.listed().await?.len() >= self.quota.get() => {
                    Ok(Ok(()))
                }
                Ok(result) => Ok(Ok(result?)),
                Err(inexcusable) => Ok(Err(inexcusable)),
            };
            self.stage.until("a first write within the quota keeps failing", write).await??;
            listed = self.listed().await?;
        }
        ensure!(!listed.contains_key(UNWRITTEN), "a read has created a machine");
        let quota = self.quota.get();
        let names = listed.keys();
        ensure!(listed.len() == quota, "first writes have exceeded the quota of {quota}: {names:?}");
        let groups: BTreeMap<_, _> = listed.into_iter().map(|(name, mut one)| (name, one["group"].take())).collect();
        let before = self.groups.replace(groups.clone());
        for (name, group) in &before {
            ensure!(groups.get(name) == Some(group), "the tenant {name} is no longer the same machine");
        }
        for name in groups.keys().filter(|name| !before.contains_key(*name)) {
            self.stage.note(format_args!("a first write has created {name}"));
            self.stage.occurs(Feature::CreatedByWrite);
        }
        self.check_writes(&client, groups.keys()).await.map(|()| true)
    }

    /// Checks that each acknowledged write was applied once, each refused one never, and no other one twice.
    async fn check_writes(&self, client: &Client, tenants: impl Iterator<Item = &String>) -> Result<()> {
        let writes = self.writes.borrow().clone();
        let mut stored = BTreeMap::new();
        for name in tenants {
            let client = client.machine(name);
            let keys = self.stage.until("a tenant cannot be read", async || versions(&client, "").await).await;
            stored.insert(name, keys.with_context(|| name.clone())?);
        }
        for (key, (name, applied)) in writes.iter().enumerate() {
            let times = stored.get(name).and_then(|keys| keys.get(&key.to_string())).copied().unwrap_or(0);
            match (applied, times) {
                (Applied::Yes, 0) => bail!("the acknowledged write {key} to {name} is lost"),
                (Applied::No, 1..) => bail!("the refused write {key} to {name} was applied"),
                (_, 2..) => bail!("the write {key} to {name} was applied {times} times"),
                _ => {}
            }
        }
        Ok(())
    }
}
