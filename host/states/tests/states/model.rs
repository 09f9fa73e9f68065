//! Draws the steps of a store's life from a seed. Each state must equal the plain copy of its commit for as long as it
//! exists. `STATE_SEEDS=1000` tries more seeds.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use fastrand::Rng;
use telegraft_ports::MachineFault;
use telegraft_sqlite::{CompactionOutcome, compact};
use telegraft_states::{
    Bundle, FileImage, Image, IoThrottle, OpenedImage, PinnedCommit, ScrubReport, State, Store, WatchedFile, fork,
};

use crate::live::{DATABASE, LiveDatabase, WAL, checkpoint, compare, connect, noise, plain_copy, write};

const STEPS: usize = 120;
/// Maximum number of pins, of lists, and of open states without a list.
const HELD_MAX: usize = 3;

type Outcome = Result<(), String>;

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    MissedPage,
    EarlyRemoval,
}

struct Model {
    rng: Rng,
    bug: Option<Bug>,
    /// Each of these has its plain copy, and the oldest comes first.
    pins: Vec<(PinnedCommit, Vec<u8>)>,
    lists: Vec<(String, Vec<u8>)>,
    unlisted: Vec<(Arc<State>, Vec<u8>)>,
    live: LiveDatabase,
    /// The rare cases that have occurred.
    seen: BTreeSet<&'static str>,
}

/// An image that cannot be read from an offset on.
struct FailingImage(PinnedCommit, u64);

impl Image for FailingImage {
    fn bytes(&self) -> u64 {
        self.0.bytes()
    }

    fn read(&self, offset: u64, to: &mut [u8]) -> Result<(), MachineFault> {
        if offset + to.len() as u64 > self.1 { Err(MachineFault::new("no power")) } else { self.0.read(offset, to) }
    }
}

/// The contents of a machine's files, by their paths within its folder.
fn files_in(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let entries = [folder.to_owned(), folder.join("states")].into_iter().flat_map(|one| fs::read_dir(one).unwrap());
    let files = entries.map(|entry| entry.unwrap().path()).filter(|path| path.is_file());
    files.map(|path| (path.strip_prefix(folder).unwrap().to_owned(), fs::read(&path).unwrap())).collect()
}

/// Spoils what a file has got since it was `synced`.
fn spoil(name: &Path, synced: &[u8], bytes: &mut Vec<u8>, rng: &mut Rng) {
    let changed: Vec<usize> = (0..bytes.len()).filter(|at| synced.get(*at) != Some(&bytes[*at])).collect();
    if name != Path::new(WAL) {
        changed.into_iter().for_each(|at| bytes[at] = 0xa5);
    } else if let Some((first, last)) = changed.first().zip(changed.last()) {
        // The WAL's salts are random, and must not decide how many numbers are drawn.
        let share = rng.f64();
        let garbage = rng.usize(..9_000);
        bytes.truncate(first + ((last - first) as f64 * share) as usize);
        bytes.extend(noise(rng, garbage));
    }
}

impl Model {
    /// Returns the rare cases that have occurred, or the first difference.
    fn run(seed: u64, bug: Option<Bug>) -> Result<BTreeSet<&'static str>, String> {
        let mut rng = Rng::with_seed(seed);
        let live = LiveDatabase::new(&mut rng);
        let mut model =
            Model { rng, bug, pins: Vec::new(), lists: Vec::new(), unlisted: Vec::new(), live, seen: BTreeSet::new() };
        model.take()?;
        (0..STEPS).try_for_each(|step| model.step().map_err(|why| format!("seed {seed}, step {step}: {why}")))?;
        model.compare_all().map(|()| model.seen)
    }

    fn step(&mut self) -> Outcome {
        let writer = &self.live.writer;
        match self.rng.u8(..40) {
            0..12 => write(writer, &mut self.rng),
            12..17 => checkpoint(writer, self.rng.choice(["PASSIVE", "PASSIVE", "RESTART", "TRUNCATE"]).unwrap()),
            17..20 if self.pins.len() < HELD_MAX => self.pins.push((self.live.pin(), self.live.copy())),
            17..28 => self.take()?,
            28 => writer.execute_batch("VACUUM").unwrap(),
            29 => self.stop_a_take(),
            30 => self.live.store.stop_sharing_chunks().unwrap(),
            31 => self.replace()?,
            32 => self.send_bundle()?,
            33 => self.write_to_overlay()?,
            34..36 => self.lose_power()?,
            36..38 if self.bug == Some(Bug::MissedPage) => {
                self.pins.clear();
                self.live.write_unseen(&mut self.rng);
            }
            _ => self.sweep()?,
        }
        Ok(())
    }

    fn open(&self, name: &str) -> Result<Arc<State>, String> {
        self.live.store.open(&self.live.path(name)).map_err(|fault| fault.to_string())
    }

    /// Any state that has a list.
    fn draw(&mut self) -> Result<(Arc<State>, Vec<u8>), String> {
        let (name, copy) = &self.lists[self.rng.usize(..self.lists.len())];
        let state = self.open(name)?;
        compare(&*state, copy).map(|()| (state, copy.clone()))
    }

    fn compare_all(&self) -> Outcome {
        self.lists.iter().try_for_each(|(name, copy)| compare(&*self.open(name)?, copy))?;
        self.unlisted.iter().try_for_each(|(state, copy)| compare(&**state, copy))?;
        self.pins.iter().try_for_each(|(pinned, copy)| compare(pinned, copy))
    }

    /// Takes the state of the newest commit or of an earlier one, and may remove another state.
    fn take(&mut self) -> Outcome {
        let at = self.rng.usize(..=self.pins.len());
        let name = format!("{}.state", self.rng.u64(..));
        let (pinned, copy) =
            if at < self.pins.len() { self.pins.remove(at) } else { (self.live.pin(), self.live.copy()) };
        let state =
            self.live.store.take(&pinned, Some(&self.live.path(&name)), &mut IoThrottle::unthrottled()).unwrap();
        compare(&*state, &copy)?;
        self.lists.push((name, copy));
        if self.lists.len() > HELD_MAX {
            let (name, copy) = self.lists.remove(self.rng.usize(..self.lists.len()));
            if self.unlisted.len() < HELD_MAX && self.rng.u8(..3) == 0 {
                self.unlisted.push((self.open(&name)?, copy));
            }
            fs::remove_file(self.live.path(&name)).unwrap();
        }
        Ok(())
    }

    fn stop_a_take(&mut self) {
        let has_begun = Cell::new(false);
        let stop = || has_begun.replace(true);
        // Forgetting the written chunks makes the take read all of them, which is long enough to be stopped midway.
        self.live.file.forget_writes();
        if self.live.store.take(&self.live.pin(), None, &mut IoThrottle::in_background(0, &stop)).is_err() {
            self.seen.insert("a stopped take");
        }
    }

    fn sweep(&mut self) -> Outcome {
        match self.bug {
            Some(Bug::EarlyRemoval) => self.live.sweep_without(&self.lists[0].0),
            _ => self.live.sweep(),
        }
        self.compare_all()?;
        self.seen.extend(self.unlisted.pop().map(|_| "a sweep beside an open state"));
        if self.bug.is_none() {
            let checked =
                self.live.store.scrub(&[], Some(&self.live.pin()), 0..usize::MAX, &mut IoThrottle::unthrottled());
            assert_eq!(checked.unwrap(), ScrubReport::default());
        }
        Ok(())
    }

    /// Replaces the database by an earlier state, which may be shrunk.
    fn replace(&mut self) -> Outcome {
        let (state, _) = self.draw()?;
        let new = self.live.path("new.db");
        if self.rng.bool() {
            let opened = OpenedImage::new(state, &self.live.path("opened")).unwrap();
            assert!(compact(opened.path(), &new, &|| false).unwrap() == CompactionOutcome::Done);
            self.seen.insert("a shrunk file");
        } else {
            FileImage::write(&*state, &new, &mut IoThrottle::unthrottled()).unwrap();
            self.seen.insert("an earlier file");
        }
        self.pins.clear();
        self.live.while_closed(|path| fs::rename(new, path).unwrap());
        Ok(())
    }

    /// Sends all states to another store, and continues there from one of them.
    fn send_bundle(&mut self) -> Outcome {
        self.compare_all()?;
        let states: Vec<_> = (0..).zip(self.lists.iter().map(|(name, _)| self.open(name).unwrap())).collect();
        let folder = tempfile::tempdir().unwrap();
        let (id, bytes) = Bundle::describe(&states);
        let store = Store::for_machine(folder.path());
        let path = |name: &str| folder.path().join(name);
        FileImage::write(&Bundle::new(&states), &path("bundle"), &mut IoThrottle::unthrottled()).unwrap();
        assert_eq!(fs::metadata(path("bundle")).unwrap().len(), bytes);
        assert!(Bundle::is_intact(&path("bundle"), &id).unwrap());
        Bundle::unpack(&path("bundle"), &store, |label| path(&self.lists[label as usize].0)).unwrap();
        let list = path(&self.lists[self.rng.usize(..self.lists.len())].0);
        FileImage::write(&*store.open(&list).unwrap(), &path(DATABASE), &mut IoThrottle::unthrottled()).unwrap();
        fs::hard_link(list, path("link")).unwrap();
        store.continue_from(&path("link")).unwrap();
        let file = WatchedFile::new(&path(DATABASE)).unwrap();
        self.pins = Vec::new();
        self.unlisted = Vec::new();
        self.live = LiveDatabase::open(folder, file);
        self.seen.insert("a bundle");
        self.compare_all()
    }

    /// Makes the same writes to an overlay and to a plain file. Its forks must keep their commits.
    fn write_to_overlay(&mut self) -> Outcome {
        let (base, copy): (Arc<dyn Image>, _) = match self.draw()? {
            (state, copy) if self.rng.bool() => (state, copy),
            _ => (Arc::new(self.live.pin()), self.live.copy()),
        };
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join(DATABASE), &copy).unwrap();
        let overlay = WatchedFile::create_overlay(&folder.path().join("overlay.db"), base.clone()).unwrap();
        let writers = [connect(overlay.path()), connect(&folder.path().join(DATABASE))];
        let mut images = vec![(base, copy)];
        for _ in 0..3 {
            let seed = self.rng.u64(..);
            let copies = self.rng.bool();
            writers.iter().for_each(|writer| write(writer, &mut Rng::with_seed(seed)));
            if copies {
                writers.iter().for_each(|writer| checkpoint(writer, "PASSIVE"));
            }
            let forked = fork(&PinnedCommit::newest(&overlay).unwrap(), &mut IoThrottle::unthrottled()).unwrap();
            images.push((forked, plain_copy(folder.path())));
            write(&self.live.writer, &mut self.rng);
        }
        self.seen.insert("an overlay");
        images.iter().try_for_each(|(image, copy)| compare(&**image, copy))
    }

    /// Commits twice and begins a state, and continues with what a disk may have kept of that.
    fn lose_power(&mut self) -> Outcome {
        let like = self.draw()?.0;
        let synced = files_in(self.live.folder.path());
        let mut commits = vec![self.live.copy()];
        for is_pinned in [true, false] {
            write(&self.live.writer, &mut self.rng);
            commits.push(self.live.copy());
            self.pins.extend(is_pinned.then(|| (self.live.pin(), commits[1].clone())));
        }
        let failing = FailingImage(self.live.pin(), self.rng.u64(..commits[2].len() as u64));
        assert!(
            self.live
                .store
                .add(&failing, &like, &self.live.path("never.state"), &mut IoThrottle::unthrottled())
                .is_err()
        );

        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("states")).unwrap();
        for (name, mut bytes) in files_in(self.live.folder.path()) {
            spoil(&name, synced.get(&name).map_or(&[], Vec::as_slice), &mut bytes, &mut self.rng);
            fs::write(folder.path().join(name), bytes).unwrap();
        }
        let file = WatchedFile::new(&folder.path().join(DATABASE)).unwrap();
        let recovered = plain_copy(folder.path());
        let newest = commits.iter().position(|commit| *commit == recovered).expect("SQLite has lost a synced commit");
        for (pinned, copy) in std::mem::take(&mut self.pins) {
            if let Some(again) = PinnedCommit::again(&file, pinned.position()).unwrap() {
                self.seen.insert("a commit that is pinned again");
                self.pins.push((again, copy));
            } else {
                assert!(commits[newest..].contains(&copy), "a pinned commit is lost, although a later one is not");
                self.seen.insert("a pinned commit that is undone");
            }
        }
        self.unlisted = Vec::new();
        self.live = LiveDatabase::open(folder, file);
        checkpoint(&self.live.writer, "PASSIVE");
        self.compare_all()
    }
}

#[test]
fn each_state_equals_a_plain_copy_of_its_commit() {
    let seeds = std::env::var("STATE_SEEDS").map_or(3, |seeds| seeds.parse().unwrap());
    let seen: BTreeSet<_> = (0..seeds).flat_map(|seed| Model::run(seed, None).unwrap()).collect();
    assert_eq!(seen.len(), 8, "some rare cases are missing: {seen:?}");
}

#[test]
fn the_model_finds_a_missed_page_and_a_chunk_that_is_removed_too_early() {
    for (bug, expected) in [(Bug::MissedPage, "differs from the copy"), (Bug::EarlyRemoval, "is damaged")] {
        let found = (0..10).find_map(|seed| Model::run(seed, Some(bug)).err());
        assert!(found.as_ref().is_some_and(|why| why.contains(expected)), "{found:?}");
    }
}
