//! Makes each controller of a host hang, fail and panic in turn. The hosts list their controllers themselves, so a new
//! one is tested without a change here, unless it needs a setting to run.

use std::{collections::BTreeSet, fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use telegraft_tests::{
    issuer::IssuerSite,
    polling::{PATIENCE, until},
    ports::PortBlock,
};

use crate::tls::site::{Site, text};

/// Pause before each `telegraft status`. Without it, three loops of commands would take the hosts' CPU time.
const STATUS_PAUSE: Duration = Duration::from_millis(200);
const HOSTS: [u64; 3] = [1, 2, 3];
/// The duties, and controllers that run only with the settings of [`FaultyCluster::start`]. Without these in the hosts'
/// list, a test would pass without having tried much.
const EXPECTED: [&str; 11] = [
    "backups",
    "credential_files",
    "healing",
    "issuer_keys",
    "revisions",
    "rollouts",
    "scrubber",
    "snapshots",
    "tls_files",
    "trace_export",
    "unneeded_modules",
];
/// The controllers of ACME. They get a cluster of their own, because orders that fail move all duties.
const OF_ACME: [&str; 2] = ["certificate_loading", "certificate_orders"];

/// A fault, by its name in a file of simulated conditions, and the words with which a condition describes it.
#[derive(Clone, Copy)]
struct Fault {
    name: &'static str,
    words: &'static str,
}

/// Three hosts with the settings that the optional controllers need.
struct FaultyCluster {
    site: Site,
    fault: Fault,
    _issuer: IssuerSite,
    _closed_ports: PortBlock,
}

fn items<'v>(status: &'v Value, key: &str) -> impl Iterator<Item = &'v Value> {
    status[key].as_array().into_iter().flatten()
}

fn controller<'v>(status: &'v Value, host: u64, name: &str) -> Result<&'v Value> {
    items(status, "controllers")
        .find(|controller| controller["host_id"] == host && controller["name"] == name)
        .with_context(|| format!("host {host} does not list the controller {name}"))
}

/// The names of the controllers whose scope `includes` accepts.
fn names(status: &Value, includes: impl Fn(&Value) -> bool) -> Vec<String> {
    let controllers = items(status, "controllers").filter(|controller| includes(&controller["scope"]));
    let names: BTreeSet<&str> = controllers.filter_map(|controller| controller["name"].as_str()).collect();
    names.into_iter().map(str::to_owned).collect()
}

/// The messages of the conditions that a host reports about a controller.
fn messages<'v>(status: &'v Value, host: u64, name: &str) -> Vec<&'v str> {
    let of_host = items(status, "conditions").filter(|condition| items(condition, "reported_by").any(|id| id == host));
    let messages = of_host.filter_map(|condition| condition["message"].as_str());
    messages.filter(|message| message.contains(&format!("the controller {name} "))).collect()
}

/// Number of steps that a host's other controllers have made.
fn other_steps(status: &Value, host: u64, name: &str) -> u64 {
    let others = items(status, "controllers").filter(|other| other["host_id"] == host && other["name"] != name);
    others.filter_map(|other| other["succeeded_steps"].as_u64()).sum()
}

impl FaultyCluster {
    async fn start(fault: Fault, has_acme: bool) -> Result<Self> {
        let mut site = Site::prepare(3).await?;
        let issuer = IssuerSite::start().await?;
        let access = issuer.with_a_key().await;
        let closed_ports = PortBlock::reserve()?;
        let closed = closed_ports.addresses(1).client;
        let folder = site.cluster.folder()?;
        fs::write(folder.join("secrets.key"), "ab".repeat(32))?;
        // A step that really fails is retried after up to a minute, and keeps a simulated fault's message until then.
        fs::create_dir(folder.join("backups"))?;
        let acme = if has_acme {
            format!("[tls.acme]\nurl = 'https://{closed}/dir'\ndomains = ['shop.test']\n")
        } else {
            String::new()
        };
        let settings = format!(
            "{acme}[secrets]\nkey_file = '{folder}/secrets.key'\n\
             [backups]\nfolder = '{folder}/backups'\n\
             {access}",
            folder = text(&folder),
        );
        for id in HOSTS {
            site.configure(id, id, &settings)?;
            let config = site.cluster.host(id)?.config();
            let telemetry = format!("[telemetry]\ntrace_endpoint = 'http://{closed}'");
            fs::write(&config, fs::read_to_string(&config)?.replace("[telemetry]", &telemetry))?;
            site.cluster.host(id)?.simulate("")?;
            site.cluster.host_mut(id)?.start()?;
        }
        for id in HOSTS {
            site.wait_for_status(id, "belongs to no cluster yet").await?;
        }
        site.ask(1, &["cluster", "init"]).await?.json()?;
        until("three voters", PATIENCE, async || {
            let hosts = site.hosts().await?;
            ensure!(hosts.iter().filter(|host| host["votes"].as_u64() >= Some(2)).count() == 3, "{hosts:?}");
            Ok(())
        })
        .await?;
        Ok(Self { site, fault, _issuer: issuer, _closed_ports: closed_ports })
    }

    /// The output of `telegraft status --controllers --json`, whatever its exit code.
    async fn status(&self) -> Result<Value> {
        tokio::time::sleep(STATUS_PAUSE).await;
        Ok(serde_json::from_str(&self.site.ask(1, &["status", "--controllers"]).await?.stdout)?)
    }

    /// Injects the fault, and waits for its condition. Then checks that the host's other controllers make steps, and
    /// that the cluster takes a write through this host.
    async fn break_controller(&self, host: u64, name: &str) -> Result<()> {
        self.site.cluster.host(host)?.simulate(&format!("controllers.{name} = '{}'", self.fault.name))?;
        let steps_before = until(&format!("a condition of {name}"), PATIENCE, async || {
            let status = self.status().await?;
            let messages = messages(&status, host, name);
            ensure!(messages.iter().any(|message| message.contains(self.fault.words)), "{messages:?}");
            ensure!(controller(&status, host, name)?["last_error"].is_string(), "no last error");
            Ok(other_steps(&status, host, name))
        })
        .await?;
        self.until_other_work(host, name, steps_before).await
    }

    /// Waits until a host's other controllers have made more steps than before, and a write through it succeeds.
    async fn until_other_work(&self, host: u64, name: &str, steps_before: u64) -> Result<()> {
        until(&format!("other work while {name} is broken"), PATIENCE, async || {
            ensure!(other_steps(&self.status().await?, host, name) > steps_before, "no other controller makes steps");
            self.site.ask(host, &["machine", "limits", "--set", "value_bytes=2MiB"]).await?.json()
        })
        .await
        .map(drop)
    }

    /// Like [`Self::break_controller`], for a duty. Returns the host that has it. A duty can move at any moment, so
    /// all hosts get the fault until one of them reports it.
    async fn break_duty(&self, name: &str) -> Result<u64> {
        for id in HOSTS {
            self.site.cluster.host(id)?.simulate(&format!("controllers.{name} = '{}'", self.fault.name))?;
        }
        let (owner, steps_before) = until(&format!("a condition of {name}"), PATIENCE, async || {
            let status = self.status().await?;
            let reports = |id: &u64| messages(&status, *id, name).iter().any(|text| text.contains(self.fault.words));
            let owner = HOSTS.into_iter().find(reports).context("no host reports it")?;
            ensure!(controller(&status, owner, name)?["last_error"].is_string(), "no last error");
            Ok((owner, other_steps(&status, owner, name)))
        })
        .await?;
        for id in HOSTS.into_iter().filter(|id| *id != owner) {
            self.site.cluster.host(id)?.simulate("")?;
        }
        self.until_other_work(owner, name, steps_before).await.map(|()| owner)
    }

    /// Ends the fault, and waits until the host no longer reports it as its own.
    async fn mend_controller(&self, host: u64, name: &str) -> Result<()> {
        self.site.cluster.host(host)?.simulate("")?;
        until(&format!("the end of the condition of {name}"), PATIENCE, async || {
            let status = self.status().await?;
            let mut messages = messages(&status, host, name);
            messages.retain(|message| message.contains(self.fault.words) && !message.contains("taken it over"));
            ensure!(messages.is_empty(), "{messages:?}");
            Ok(())
        })
        .await
    }

    /// Waits until exactly one host has a duty, and is not `former_owner`.
    async fn until_moved(&self, name: &str, former_owner: u64) -> Result<()> {
        until(&format!("an owner of {name} other than {former_owner}"), 2 * PATIENCE, async || {
            let status = self.status().await?;
            let is_owner = |id: &u64| controller(&status, *id, name).is_ok_and(|duty| duty["active"] == true);
            let owners: Vec<u64> = HOSTS.into_iter().filter(is_owner).collect();
            ensure!(owners.len() == 1 && owners[0] != former_owner, "its owners are {owners:?}");
            Ok(())
        })
        .await
    }
}

/// Plays the cluster's fault on each controller whose name `includes` accepts, and checks that `expected` are among them.
async fn play(cluster: FaultyCluster, includes: impl Fn(&str) -> bool, expected: &[&str]) -> Result<()> {
    let status = cluster.status().await?;
    let mut duties = names(&status, |scope| scope == "cluster");
    let mut others = names(&status, |scope| scope != "cluster");
    duties.retain(|name| includes(name));
    others.retain(|name| includes(name));
    for name in expected {
        ensure!(duties.iter().chain(&others).any(|listed| listed == name), "no {name} in {duties:?} or {others:?}");
    }

    // Each host takes a third of the controllers, which shortens the test.
    let play_on_host = async |host: u64| {
        for name in others.iter().skip(host as usize - 1).step_by(HOSTS.len()) {
            cluster.break_controller(host, name).await?;
            cluster.mend_controller(host, name).await?;
        }
        anyhow::Ok(())
    };
    tokio::try_join!(play_on_host(1), play_on_host(2), play_on_host(3))?;

    for name in &duties {
        let owner = cluster.break_duty(name).await?;
        cluster.until_moved(name, owner).await?;
        cluster.mend_controller(owner, name).await?;
    }
    cluster.site.cluster.passed()
}

async fn play_on_each_controller(fault: Fault) -> Result<()> {
    play(FaultyCluster::start(fault, false).await?, |_| true, &EXPECTED).await?;
    play(FaultyCluster::start(fault, true).await?, |name| OF_ACME.contains(&name), &OF_ACME).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_controller_that_hangs_is_reported_holds_up_no_other_work_and_passes_its_duty_on() -> Result<()> {
    play_on_each_controller(Fault { name: "hang", words: "has made no progress" }).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_controller_that_fails_is_reported_holds_up_no_other_work_and_passes_its_duty_on() -> Result<()> {
    play_on_each_controller(Fault { name: "fail", words: "a test makes this step fail" }).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_controller_that_panics_is_reported_holds_up_no_other_work_and_passes_its_duty_on() -> Result<()> {
    play_on_each_controller(Fault { name: "panic", words: "a test makes this step panic" }).await
}
