//! [`Player`]: carries out the steps of one history, and checks the rules after them.
//!
//! No rule has a time limit. A check is told from an earlier one by the time of its beginning, which its verdict has.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result, ensure};
use fastrand::Rng;
use prost::Message as _;
use telegraft_proto::{
    kv::{DeleteRequest, PutRequest},
    v1::WriteCall,
};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::telegraft,
    polling::{PATIENCE, until},
};

use super::{
    drill::{Drill, offered_ranges},
    model::Model,
    script::{CHECK_INTERVAL, Damage, FileKind, Fork, Harm, Setup, Step, Write, draw_steps},
    store::{HarmedFile, Store, copy_folder, last_index_in},
};
use crate::backups::scheduled::{noise, until_removed};

pub struct Player {
    setup: Setup,
    random: Rng,
    cluster: Cluster,
    /// `backups.folder`. It is within the cluster's folder, and so is kept after a failure.
    root: Store,
    model: Model,
    /// The harmed files of the store to which the hosts write now, by name.
    harmed: BTreeMap<String, HarmedFile>,
    has_forked: bool,
    drill: Drill,
    copy_count: u64,
}

fn now_us() -> Result<u64> {
    Ok(SystemTime::UNIX_EPOCH.elapsed()?.as_micros().try_into()?)
}

impl Player {
    pub async fn play(seed: u64) -> Result<()> {
        let mut random = Rng::with_seed(seed);
        let setup = Setup::draw(&mut random);
        let steps = draw_steps(&mut random, setup);
        println!("  {setup:?}");
        let mut player = Self::start(setup, random).await?;
        for step in steps {
            println!("  {step:?}");
            Box::pin(player.take(&step)).await.with_context(|| format!("{step:?}"))?;
        }
        player.drill.passed()?;
        player.cluster.passed()
    }

    async fn start(setup: Setup, mut random: Rng) -> Result<Self> {
        let mut cluster = Cluster::prepare(Plan { hosts: setup.hosts, ..Plan::default() }).await?;
        let root = Store(cluster.folder()?.join("backups"));
        fs::create_dir(&root.0)?;
        for id in cluster.ids() {
            let config = cluster.host(id)?.config();
            let others = fs::read_to_string(&config)?;
            fs::write(config, format!("{others}\n[backups]\nfolder = {:?}\n{}", root.0, setup.keys()))?;
        }
        cluster.start_all().await?;
        cluster.wait_for_leader().await?;
        cluster.install(telegraft_modules::KV).await?;
        let drill = Drill::start(random.fork()).await?;
        let model = Model::default();
        Ok(Self {
            setup,
            random,
            cluster,
            root,
            model,
            harmed: BTreeMap::new(),
            has_forked: false,
            drill,
            copy_count: 0,
        })
    }

    async fn take(&mut self, step: &Step) -> Result<()> {
        match step {
            Step::Write(writes) => self.write(writes).await,
            Step::Save if self.setup.has_regular_backups => self.until_saved_in(&[FileKind::Backup]).await,
            Step::Save => self.until_saved_in(&[FileKind::Backup, FileKind::Segment]).await,
            Step::Prune => self.prune().await,
            Step::Restart { host } => {
                self.kill(*host)?;
                self.cluster.start_host(*host).await
            }
            Step::Damage(damages) => {
                self.damage(damages).await?;
                self.restore_after_check().await
            }
            Step::Fork(fork) => self.fork(fork).await,
            Step::Drill => {
                self.until_restorable().await?;
                self.until_offered().await?;
                self.restore_after_check().await
            }
        }
    }

    /// The store to which the hosts write now.
    fn store(&self) -> Result<Store> {
        self.root.newest_branch()
    }

    async fn write(&mut self, writes: &[Write]) -> Result<()> {
        for write in writes {
            let (key, value) = match *write {
                Write::Put { key, bytes } => (key.to_string(), Some(noise(self.random.u64(..), bytes))),
                Write::Delete { key } => (key.to_string(), None),
            };
            let (method, payload) = match value.clone() {
                Some(value) => ("kv.v1.Kv/Put", PutRequest { key: key.clone(), value: value.into() }.encode_to_vec()),
                None => ("kv.v1.Kv/Delete", DeleteRequest { key: key.clone() }.encode_to_vec()),
            };
            let call = WriteCall { method: method.to_owned(), payload: payload.into(), ..WriteCall::default() };
            // The client repeats the call under one id, so the write has exactly one index.
            let reply = self.cluster.client(1)?.write(call, PATIENCE).await?;
            self.model.record(reply.index, key, value);
        }
        println!("    written up to index {}", self.model.last_index());
        Ok(())
    }

    /// Waits until a file of one of these kinds has the newest write.
    async fn until_saved_in(&self, kinds: &[FileKind]) -> Result<()> {
        until("a file with the newest write", PATIENCE, async || {
            let store = self.store()?;
            ensure!(kinds.iter().any(|kind| store.last_index(*kind) >= self.model.last_index()), "there is none");
            Ok(())
        })
        .await
    }

    /// Waits for a check which shows that the newest write can be restored, and that no repair needs a backup.
    async fn until_restorable(&self) -> Result<()> {
        let since_us = now_us()?;
        until("a check that reaches the newest write", PATIENCE, async || {
            let verdict = self.store()?.verdict()?;
            let is_complete = verdict.restorable_index >= self.model.last_index() && !verdict.needs_backup;
            ensure!(verdict.checked_us > since_us && is_complete, "{verdict:?}");
            Ok(())
        })
        .await
    }

    /// Waits until the newest write is offered. Unless files were harmed, so is every point since the oldest backup.
    async fn until_offered(&self) -> Result<()> {
        let may_have_gaps = !self.setup.archives_log() || !self.harmed.is_empty();
        until("the offer", PATIENCE, async || {
            let ranges = offered_ranges(&self.store()?).await?;
            let has_newest_write = ranges.last().is_some_and(|range| *range.end() >= self.model.last_index());
            ensure!(has_newest_write && (may_have_gaps || ranges.len() == 1), "{ranges:?}");
            Ok(())
        })
        .await
    }

    async fn prune(&mut self) -> Result<()> {
        let store = self.store()?;
        let oldest = store.names(FileKind::Backup).pop_first().context("there is no backup")?;
        // One more than are kept, because the first one may count as an early backup.
        for _ in 0..=self.setup.kept {
            let write = Write::draw(&mut self.random);
            self.write(&[write]).await?;
            self.until_saved_in(&[FileKind::Backup]).await?;
        }
        until_removed([&store.main().join(oldest)]).await
    }

    fn kill(&mut self, host: u64) -> Result<()> {
        self.cluster.kill(host)?;
        self.root.age_drafts_of(host)
    }

    fn kill_all(&mut self) -> Result<()> {
        self.cluster.ids().into_iter().try_for_each(|host| self.kill(host))
    }

    /// Runs `work` while no host changes a file.
    fn while_paused<T>(&mut self, work: impl FnOnce(&Store) -> Result<T>) -> Result<T> {
        self.cluster.ids().into_iter().try_for_each(|id| self.cluster.host_mut(id)?.pause())?;
        let result = self.store().and_then(|store| work(&store));
        self.cluster.ids().into_iter().try_for_each(|id| self.cluster.host_mut(id)?.resume())?;
        result
    }

    /// Waits for the verdict of the first check that begins after a time. Returns a copy of the store: what a disaster in
    /// that moment would leave. In the store itself, hosts would prune the points that are about to be restored.
    async fn copy_after_check(&mut self, since_us: u64) -> Result<Store> {
        until("a check", PATIENCE, async || {
            let verdict = self.store()?.verdict()?;
            ensure!(verdict.checked_us > since_us, "{verdict:?}");
            Ok(())
        })
        .await?;
        self.copy_count += 1;
        let copy = Store(self.cluster.folder()?.join(format!("backups-copy-{}", self.copy_count)));
        self.while_paused(|store| copy_folder(&store.0, &copy.0))?;
        Ok(copy)
    }

    /// Harms files, and checks that the next check reports each backup and segment that is unusable now, and no other.
    async fn damage(&mut self, damages: &[Damage]) -> Result<()> {
        let harm_all = |store: &Store| damages.iter().map(|damage| store.damage(*damage)).collect::<Result<Vec<_>>>();
        let mut delay = Duration::ZERO;
        for file in self.while_paused(harm_all)?.into_iter().flatten() {
            println!("    harmed {}", file.name);
            if file.kind == FileKind::Module {
                // Checks do not read a module again within this time.
                delay = CHECK_INTERVAL / 2;
            }
            self.harmed.entry(file.name.clone()).or_insert(file);
        }
        let backups = self.store()?.names(FileKind::Backup);
        let copy = self.copy_after_check(now_us()? + u64::try_from(delay.as_micros())?).await?;
        let reported = copy.verdict()?.damaged;
        println!("    reported: {reported:?}");

        // This command reads a backup as a restore does, which is not how a check reads it.
        let left = copy.names(FileKind::Backup);
        for name in backups.intersection(&left).filter(|name| !reported.contains(*name)) {
            let ran = telegraft(&["backup", "verify", &copy.main().join(name).to_string_lossy()]).await?;
            ensure!(ran.code == 0, "the check has not reported {name}: {ran:?}");
        }
        // No restore needs a segment that ends before the oldest backup.
        let oldest_index = left.iter().filter_map(|name| last_index_in(name)).min();
        for file in self.harmed.values().filter(|file| file.kind == FileKind::Segment && copy.has_changed(file)) {
            let is_needed = last_index_in(&file.name) > oldest_index;
            ensure!(!is_needed || reported.contains(&file.name), "the check has not reported {}", file.name);
        }
        self.ensure_no_false_alarm(&copy)?;
        self.until_status_agrees().await
    }

    /// Checks that the verdict names only harmed files, unless a pack or a module was harmed, which any file may need.
    fn ensure_no_false_alarm(&self, store: &Store) -> Result<()> {
        let has_shared_file = self.harmed.values().any(|file| matches!(file.kind, FileKind::Pack | FileKind::Module));
        let mut sound = store.verdict()?.damaged;
        sound.retain(|name| !self.harmed.contains_key(name));
        if self.harmed.values().any(|file| matches!(file.harm, Harm::Remove)) {
            // A gap is reported under the name of the segment after it.
            sound.retain(|name| !name.ends_with(".segment"));
        }
        ensure!(has_shared_file || sound.is_empty(), "the check has reported sound files: {sound:?}");
        Ok(())
    }

    /// Waits until `status` reports damage exactly if the stored verdict has some, and a fork exactly if there was one.
    async fn until_status_agrees(&self) -> Result<()> {
        until("the conditions to agree with the folder", PATIENCE, async || {
            let mut kinds = BTreeSet::new();
            for host in self.cluster.clients() {
                let conditions = host.status(false).await?.conditions.unwrap_or_default().conditions;
                kinds.extend(conditions.into_iter().map(|condition| condition.kind));
            }
            let verdict = self.store()?.verdict()?;
            let reports_damage = kinds.contains("backup_damaged") || kinds.contains("backup_unrestorable");
            ensure!(reports_damage != verdict.damaged.is_empty(), "{kinds:?} {verdict:?}");
            ensure!(kinds.contains("backup_forked") == self.has_forked, "{kinds:?}");
            Ok(())
        })
        .await
    }

    /// Restores what is offered in a moment in which a check has seen all backups.
    async fn restore_after_check(&mut self) -> Result<()> {
        let copy = until("a check of all backups", PATIENCE, async || {
            let backups = self.store()?.names(FileKind::Backup);
            let copy = self.copy_after_check(now_us()?).await?;
            ensure!(copy.names(FileKind::Backup).is_subset(&backups), "there are ever new backups");
            Ok(copy)
        })
        .await?;
        self.ensure_no_false_alarm(&copy)?;
        self.drill.restore_offered(&copy, &self.model).await?;
        self.until_status_agrees().await
    }

    /// Checks that the original leaves the store to a copy of itself, and that each store then has only one history.
    async fn fork(&mut self, fork: &Fork) -> Result<()> {
        // No host will check or repair the store after the fork.
        self.until_restorable().await?;
        let contested = self.store()?;
        let model_of_copy = self.run_copy(fork).await?;
        if fork.writes_unseen {
            self.write_without_folder(&fork.original_writes).await?;
            self.cluster.start_all().await?;
        } else {
            self.cluster.start_all().await?;
            self.write(&fork.original_writes).await?;
        }
        until("a branch", PATIENCE, async || (self.store()? != contested).then_some(()).context("there is none"))
            .await?;
        self.has_forked = true;
        self.harmed.clear();
        self.until_restorable().await?;
        self.until_status_agrees().await?;

        let end = offered_ranges(&contested).await?.pop().map(|range| *range.end());
        ensure!(end >= Some(model_of_copy.last_index()), "the copy's backups end at {end:?}");
        self.drill.restore_offered(&contested, &model_of_copy).await.context("the copy's backups")
    }

    /// Runs the hosts on a copy of their disks, and puts the original disks back. The hosts stay stopped. Returns the
    /// model of the copy.
    async fn run_copy(&mut self, fork: &Fork) -> Result<Model> {
        let originals = tempfile::tempdir()?;
        let original_model = self.model.clone();
        self.kill_all()?;
        for id in self.cluster.ids() {
            copy_folder(&self.cluster.host(id)?.data_dir(), &originals.path().join(id.to_string()))?;
        }
        self.cluster.start_all().await?;
        self.write(&fork.copy_writes).await?;
        if fork.awaits_backup && self.setup.has_regular_backups {
            self.until_saved_in(&[FileKind::Backup]).await?;
        }
        // A whole file does not tell whose it is.
        let kinds: &[FileKind] =
            if self.setup.whole_files { &[FileKind::Segment] } else { &[FileKind::Backup, FileKind::Segment] };
        self.until_saved_in(kinds).await?;
        self.kill_all()?;
        for id in self.cluster.ids() {
            let data_dir = self.cluster.host(id)?.data_dir();
            fs::remove_dir_all(&data_dir)?;
            copy_folder(&originals.path().join(id.to_string()), &data_dir)?;
        }
        Ok(std::mem::replace(&mut self.model, original_model))
    }

    /// Starts the hosts without `backups.folder`, writes, and stops them again.
    async fn write_without_folder(&mut self, writes: &[Write]) -> Result<()> {
        let with_folder = format!("folder = {:?}", self.root.0);
        let without_folder = "folder = \"\"";
        self.edit_configs(&with_folder, without_folder)?;
        self.cluster.start_all().await?;
        self.write(writes).await?;
        self.kill_all()?;
        self.edit_configs(without_folder, &with_folder)
    }

    fn edit_configs(&self, from: &str, to: &str) -> Result<()> {
        for id in self.cluster.ids() {
            let config = self.cluster.host(id)?.config();
            fs::write(&config, fs::read_to_string(&config)?.replace(from, to))?;
        }
        Ok(())
    }
}
