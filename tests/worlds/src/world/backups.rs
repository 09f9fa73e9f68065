//! The location of the scheduled backups, in the worlds that have them: a folder, or a bucket of a server that runs in
//! simulated time.

use std::{
    cell::{Cell, RefCell},
    fs,
    time::Duration,
};

use anyhow::{Context as _, Result};
use telegraft_buckets::MemoryServer;

use super::{script::Script, stage::Stage};
use crate::plan::{Operation, Plan};

const BUCKET_ADDRESS: &str = "127.0.2.10:9000";
const BUCKET_SECRET: &str = "the-secret-key-of-a-simulated-bucket";
/// The environment with which hosts and commands reach the bucket.
pub const BUCKET_VARIABLES: [(&str, &str); 4] = [
    ("AWS_ENDPOINT_URL", "http://127.0.2.10:9000"),
    ("AWS_ALLOW_HTTP", "true"),
    ("AWS_ACCESS_KEY_ID", "telegraft"),
    ("AWS_SECRET_ACCESS_KEY", BUCKET_SECRET),
];
/// `backups.check_interval` in the worlds that damage backups.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How the names of the files begin by which a restore says that it is running.
const RESTORE_LEASE_PREFIX: &str = "reading-";

pub struct Backups {
    bucket: Option<MemoryServer>,
    /// The number in the location's name. Each new cluster gets another.
    number: Cell<u32>,
    /// The names and the origins of the machines whose backups the world has damaged.
    damaged: RefCell<Vec<String>>,
}

impl Backups {
    /// Draws whether the world has scheduled backups, and where. Starts the bucket's server if they need one.
    pub async fn draw(stage: &Stage, plan: &Plan, script: &Script) -> Result<Option<Self>> {
        let rarity = if script.restores_archives() { 2 } else { 10 };
        if !script.needs_bucket() && !stage.one_in(rarity) {
            return Ok(None);
        }
        let mut bucket = None;
        if script.needs_bucket() || (!plan.no_deferrals && stage.one_in(2)) {
            let server = MemoryServer::start(BUCKET_ADDRESS, BUCKET_SECRET).await?;
            let delay = Duration::from_millis(stage.pick(&[0, 2, 10]));
            stage.note(format_args!("the backups are in a bucket, whose requests take {delay:?}"));
            server.rules().delay = delay;
            bucket = Some(server);
        }
        Ok(Some(Self { bucket, number: Cell::new(0), damaged: RefCell::default() }))
    }

    /// Draws the hosts' settings for the backups.
    pub fn settings(stage: &Stage, script: &Script) -> Vec<(&'static str, String)> {
        // These operations wait until backups are removed. Bundles need 24 intervals of the log between two backups.
        let intervals: &[&str] = if script.plays(Operation::RollBack) {
            &["5s"]
        } else if script.needs_bucket() {
            &["5s", "12s", "12s"]
        } else {
            &["5s", "20s"]
        };
        let mut settings = vec![
            ("TELEGRAFT_BACKUPS_INTERVAL", stage.pick(intervals).to_owned()),
            ("TELEGRAFT_BACKUPS_KEPT", "2".to_owned()),
            ("TELEGRAFT_BACKUPS_LOG_INTERVAL", stage.pick(&["500ms", "1s"]).to_owned()),
        ];
        if script.plays(Operation::DamageBackup) {
            settings.push(("TELEGRAFT_BACKUPS_CHECK_INTERVAL", format!("{}s", CHECK_INTERVAL.as_secs())));
        }
        settings
    }

    /// The server of the bucket.
    pub fn bucket(&self) -> Result<&MemoryServer> {
        self.bucket.as_ref().context("the backups are in no bucket")
    }

    /// The value of `backups.folder`.
    pub fn location(&self) -> String {
        if self.bucket.is_some() { format!("s3://world/{}", self.name()) } else { self.name() }
    }

    /// The name of the folder, or the prefix in the bucket.
    fn name(&self) -> String {
        format!("backups-{}", self.number.get())
    }

    /// Changes to an empty location.
    pub fn begin_new(&self) -> Result<()> {
        self.number.set(self.number.get() + 1);
        if self.bucket.is_none() {
            fs::create_dir(self.name())?;
        }
        Ok(())
    }

    /// The path of a machine's subfolder, or the prefix of its keys.
    pub fn prefix_of(&self, machine: &str) -> String {
        format!("{}/{}/", self.name(), machine.replace('/', "+"))
    }

    /// The paths or the keys of a machine's backups.
    pub fn files_of(&self, machine: &str) -> Vec<String> {
        let prefix = self.prefix_of(machine);
        let mut files: Vec<String> = match &self.bucket {
            Some(bucket) => bucket.objects().sizes(&prefix).into_iter().map(|(key, _)| key).collect(),
            None => fs::read_dir(prefix)
                .into_iter()
                .flatten()
                .flatten()
                .map(|file| file.path().display().to_string())
                .collect(),
        };
        files.retain(|file| file.rsplit('.').next() == Some("tar"));
        files
    }

    /// Removes the leases of restores that the operator has killed. Each would hold up all removals for ten minutes.
    pub fn forget_killed_restores(&self) -> Result<()> {
        let folder = self.prefix_of("_cluster");
        if let Some(bucket) = &self.bucket {
            for (key, _) in bucket.objects().sizes(&format!("{folder}{RESTORE_LEASE_PREFIX}")) {
                bucket.objects().remove(&key);
            }
            return Ok(());
        }
        for file in fs::read_dir(folder).into_iter().flatten().flatten() {
            if file.file_name().to_string_lossy().starts_with(RESTORE_LEASE_PREFIX) {
                fs::remove_file(file.path())?;
            }
        }
        Ok(())
    }

    /// Announces damage to the backups of a machine.
    pub fn expect_damage(&self, machine: &str) {
        let files = self.files_of(machine);
        // A backup's name ends with `-ORIGIN-INDEX.tar`.
        let origins = files.iter().filter_map(|file| Some(format!("-{}-", file.rsplit('-').nth(1)?)));
        self.damaged.borrow_mut().extend(origins.chain([machine.to_owned()]));
    }

    /// Whether a line of a host's log is about backups that the world has damaged.
    pub fn explains_damage(&self, line: &str) -> bool {
        line.contains("backup") && self.damaged.borrow().iter().any(|name| line.contains(name))
    }
}
