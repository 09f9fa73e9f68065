//! Outages of the bucket that has the scheduled backups, and damage to its objects. The [diary](super::diary) shows
//! what can be restored afterward.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use telegraft_buckets::{MemoryServer, Outage};

use super::{
    backups::{Backups, CHECK_INTERVAL},
    conditions::conditions,
    diary::Diary,
    episode::Episode,
    hosts::output,
    idlers::RECOVERY,
};
use crate::plan::Feature;

/// The time within which a damaged backup that cannot be repaired must be removed in its turn. Early backups, which are
/// kept in addition, go only when the regular ones before them have gone.
const ROTATION_TIME: Duration = Duration::from_secs(120);

/// What is wrong with the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trouble {
    Outage(Outage),
    /// Each request takes so many milliseconds.
    Slow(u64),
    /// It refuses to remove or overwrite objects.
    Locked,
}

const TROUBLES: [Trouble; 9] = [
    Trouble::Outage(Outage::Down),
    Trouble::Outage(Outage::Frozen),
    Trouble::Outage(Outage::Throttling),
    Trouble::Outage(Outage::Denying),
    Trouble::Outage(Outage::LosingAnswers),
    Trouble::Slow(300),
    Trouble::Slow(2_000),
    Trouble::Locked,
    Trouble::Locked,
];

/// What happens to an object.
#[derive(Clone, Copy, Debug)]
enum Damage {
    FlippedBit,
    CutOff,
    Removed,
}

fn backups<'a>(episode: &Episode<'a>) -> Result<&'a Backups> {
    episode.hosts.backups.as_ref().context("there are no scheduled backups")
}

/// Lets the bucket have trouble through the fault and beyond. Writes must go on, and backups must catch up afterward.
pub async fn break_bucket(episode: &Episode<'_>) -> Result<()> {
    let stage = episode.stage;
    let bucket = backups(episode)?.bucket()?;
    let diary = Diary::create(episode).await?;
    // Otherwise the trouble may meet the machine's first backup.
    if !stage.one_in(4) {
        diary.until_archived().await?;
    }
    let trouble = stage.pick(&TROUBLES);
    let usual_delay = bucket.rules().delay;
    stage.note(format_args!("the bucket has the trouble {trouble:?}"));
    match trouble {
        Trouble::Outage(outage) => bucket.rules().outage = Some(outage),
        Trouble::Slow(delay_ms) => bucket.rules().delay = Duration::from_millis(delay_ms),
        Trouble::Locked => bucket.rules().locks_objects = true,
    }
    let time = Duration::from_secs(stage.draw(|rng| rng.u64(1..10)));
    episode.during_fault(diary.keep_writing(time)).await?;
    diary.write().await?;

    match trouble {
        // Hosts repeat a request for five minutes before they report one of the other outages.
        Trouble::Outage(Outage::Down | Outage::Denying) => {
            until_reported(episode, &diary, &["backup_failing", "archive_failing"]).await?;
            stage.occurs(Feature::ReportedFailingBucket);
        }
        Trouble::Locked => {
            until_reported(episode, &diary, &["backup_removal_refused"]).await?;
            diary.write().await?;
            diary.until_archived().await?;
            diary.until_backed_up().await?;
            stage.occurs(Feature::KeptLockedBackups);
        }
        _ => {}
    }
    end_trouble(bucket, usual_delay);
    stage.note("the bucket's trouble ends");
    diary.write().await?;
    diary.until_archived().await?;
    diary.until_backed_up().await?;
    diary.check_restores().await?;
    diary.discard().await
}

fn end_trouble(bucket: &MemoryServer, usual_delay: Duration) {
    let mut rules = bucket.rules();
    rules.outage = None;
    rules.delay = usual_delay;
    rules.locks_objects = false;
}

/// Writes until `status` has a condition of one of these kinds.
async fn until_reported(episode: &Episode<'_>, diary: &Diary<'_>, kinds: &[&str]) -> Result<()> {
    let Episode { stage, hosts, operator, .. } = episode;
    let is_reported = async || {
        diary.write().await?;
        let status = operator.attempt(stage.pick(&hosts.members()), "status").await?.document;
        let is_wanted = |condition: &Value| kinds.iter().any(|kind| condition["kind"] == *kind);
        ensure!(conditions(&status).any(is_wanted), "none of {kinds:?} is in {}", status["conditions"]);
        Ok(())
    };
    stage.until("a bucket's trouble has no condition", is_reported).await
}

/// Damages an object of an idle machine. Its host must find that, and make the newest state restorable again.
pub async fn damage_backup(episode: &Episode<'_>) -> Result<()> {
    let Episode { stage, hosts, operator, .. } = episode;
    let diary = Diary::create(episode).await?;
    diary.until_archived().await?;
    diary.keep_writing(Duration::from_secs(2)).await;
    diary.until_backed_up().await?;
    if stage.one_in(3) {
        return damage_cluster_file(episode, diary).await;
    }
    damage_object(episode, &diary)?;
    episode.during_fault(stage.pause(0..6_000)).await?;

    let has_logged = |text: &str, subject: &str| {
        let is_about_it = |line: &str| line.contains(text) && line.contains(subject);
        hosts.members().into_iter().any(|host| output(host).is_ok_and(|log| log.lines().any(is_about_it)))
    };
    let verify = async || operator.run(&format!("backup verify {}", diary.place)).await.map(drop);
    // A repair may end the condition within milliseconds, so the log is the evidence. Damage may also do no harm, or
    // meet a file that is about to be removed.
    let is_found = async || {
        if has_logged("a check has found damage", &diary.name) {
            stage.occurs(Feature::ReportedDamagedBackup);
            return Ok(());
        }
        verify().await
    };
    stage.within(CHECK_INTERVAL + RECOVERY, "no host finds the damage to a backup", is_found).await?;
    diary.check_restores().await?;
    let group = operator.groups().await?.get(&diary.name).copied().context("the diary is gone")?;
    if has_logged("lost chunks of backups were written again", &format!(".{group}\"")) {
        stage.occurs(Feature::MendedBackup);
    }

    // What cannot be repaired has a condition until newer backups take its place.
    let is_sound_or_reported = async || {
        let Err(error) = verify().await else { return Ok(()) };
        let status = operator.run("status").await?;
        let is_about_it = |one: &Value| one["kind"] == "backup_damaged" && one["subject"] == diary.name;
        ensure!(conditions(&status).any(is_about_it), "{error:#}; {}", status["conditions"]);
        Ok(())
    };
    stage.within(CHECK_INTERVAL + RECOVERY, "a damaged backup has no condition", is_sound_or_reported).await?;
    let is_sound = async || {
        diary.write().await?;
        let status = operator.run("status").await?;
        ensure!(conditions(&status).all(|one| one["subject"] != diary.name), "{}", status["conditions"]);
        verify().await
    };
    stage.within(ROTATION_TIME, "a damaged backup stays", is_sound).await?;
    diary.discard().await
}

/// Drops the diary, and cuts off its newest backup or the newest records. A host must report that until the object is
/// sound again.
async fn damage_cluster_file(episode: &Episode<'_>, diary: Diary<'_>) -> Result<()> {
    let Episode { stage, hosts, operator, .. } = episode;
    let backups = backups(episode)?;
    let objects = backups.bucket()?.objects();
    let name = diary.name.clone();
    diary.discard().await?;
    let folder = stage.pick(&[name.as_str(), "_cluster"]);
    let keys = objects.sizes(&backups.prefix_of(folder)).into_iter().map(|(key, _)| key);
    let key =
        keys.filter(|key| matches!(key.rsplit('.').next(), Some("tar" | "records"))).max().context("no object")?;
    let file = key.rsplit('/').next().unwrap_or_default();
    stage.note(format_args!("{key} is cut off"));
    backups.expect_damage(&name);
    backups.expect_damage(file);
    let mut lost_end = Vec::new();
    objects.damage(&key, |content| lost_end = content.split_off(10));
    episode.during_fault(stage.pause(0..6_000)).await?;

    let is_found = async || {
        let status = operator.attempt(stage.pick(&hosts.members()), "status").await?.document;
        let names_file = |one: &Value| one["message"].as_str().is_some_and(|message| message.contains(file));
        let is_reported = conditions(&status).any(|one| one["kind"] == "backup_damaged" && names_file(one));
        // Records are removed when newer ones have taken their place.
        ensure!(is_reported || objects.sizes(&key).is_empty(), "no condition names {file}");
        Ok(())
    };
    // A host that takes the checks over must first find the files.
    let time_max = CHECK_INTERVAL * 2 + RECOVERY;
    stage.within(time_max, "no host reports damage to a file of the cluster", is_found).await?;
    // This command fails while the newest records are damaged.
    operator.insist(&format!("backup list {}", backups.location())).await?;

    objects.damage(&key, |content| content.append(&mut lost_end));
    let has_ended = async || {
        let status = operator.run("status").await?;
        ensure!(!status["conditions"].to_string().contains(file), "a condition names {file}");
        Ok(())
    };
    stage.within(time_max, "a sound file of the cluster is reported as damaged", has_ended).await
}

/// Damages the largest pack of the diary, its newest backup or its newest segment.
fn damage_object(episode: &Episode<'_>, diary: &Diary<'_>) -> Result<()> {
    let stage = episode.stage;
    let backups = backups(episode)?;
    let objects = backups.bucket()?.objects();
    let sizes = objects.sizes(&backups.prefix_of(&diary.name));
    let with_ending = |ending: &'static str| sizes.iter().filter(move |(key, _)| key.ends_with(ending));
    let pack = with_ending(".pack").max_by_key(|(_, bytes)| *bytes).context("the backups have no pack")?;
    let backup = with_ending(".tar").next_back();
    let segment = with_ending(".segment").next_back();
    let (key, bytes) = stage.pick(&[None, None, backup, segment]).unwrap_or(pack);
    let damage = stage.pick(&[Damage::FlippedBit, Damage::FlippedBit, Damage::CutOff, Damage::Removed]);
    let at = stage.draw(|rng| rng.usize(..*bytes));
    stage.note(format_args!("{key} of {bytes} bytes gets the damage {damage:?} at {at}"));
    backups.expect_damage(&diary.name);
    match damage {
        Damage::FlippedBit => objects.damage(key, |content| content[at] ^= 1),
        Damage::CutOff => objects.damage(key, |content| content.truncate(at)),
        Damage::Removed => objects.remove(key),
    }
    Ok(())
}
