//! Uses what a release has left in its cluster `papers`: snapshots and backups that share chunks, two revisions of a
//! project, logins, and an uploaded file.

use std::{fs, path::Path, process::Command};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use telegraft_tests::{
    client::HostClient,
    cluster::Cluster,
    command::{at, telegraft},
    http,
    polling::{PATIENCE, until},
    sign_in::Browser,
};

use super::stored::{Release, ask, compare, compare_kept_state, items, run, wait_for_engine};

const DOMAIN: &str = "papers.test";

fn text<'v>(value: &'v Value, key: &str) -> Result<&'v str> {
    value[key].as_str().with_context(|| format!("no {key} in {value}"))
}

/// Prepares the host with its clock at the time of the recording. A login lasts for 90 days at most, and these files
/// for longer.
async fn prepare(release: &Release) -> Result<Cluster> {
    let cluster = Cluster::prepare(release.plan("papers")?).await?;
    cluster.host(1)?.set_clock(release.clock_offset_s("papers")?)?;
    Ok(cluster)
}

/// Prepares the host on the release's data folder.
async fn prepare_with_data(release: &Release) -> Result<Cluster> {
    let cluster = prepare(release).await?;
    fs::rename(release.path("papers/host-1/data"), cluster.host(1)?.data_dir())?;
    Ok(cluster)
}

fn browser_with(cookie: &Value) -> Result<Browser> {
    let mut browser = Browser::new(DOMAIN);
    browser.cookies.push(cookie.as_str().context("no cookie")?.to_owned());
    Ok(browser)
}

/// The user whose login is in a cookie, or null.
async fn user_of(host: &HostClient, cookie: &Value) -> Result<Value> {
    let mut browser = browser_with(cookie)?;
    Ok(until("a session", PATIENCE, async || browser.session(host.address()).await).await?["user"].take())
}

async fn expect_page(host: &HostClient, path: &str, body: &str) -> Result<()> {
    until(path, PATIENCE, async || {
        let page = http::send(host.address(), &format!("GET {path}"), &[("host", DOMAIN)], "").await?;
        ensure!(page.status == 200 && page.body == body, "{page:?}");
        Ok(())
    })
    .await
}

async fn check_logins(host: &HostClient, logins: &Value) -> Result<()> {
    assert_eq!(user_of(host, &logins["cookie"]).await?, logins["user"]);
    for cookie in items(&logins["ended_cookies"])? {
        assert_eq!(user_of(host, cookie).await?, Value::Null);
    }
    let signed_out = browser_with(&logins["cookie"])?.send(host.address(), "POST /_telegraft/sign-out").await?;
    ensure!(signed_out.status == 200, "{signed_out:?}");
    assert_eq!(user_of(host, &logins["cookie"]).await?, Value::Null);
    Ok(())
}

/// Compares the machine's row of the uploaded file, and gets its bytes through a new link.
async fn check_file(host: &HostClient, file: &Value) -> Result<()> {
    let listed = ask(host, "docs", &["call", "orders.v1.Papers/List", "--consistency", "linearizable"]).await?;
    let paper = &listed["reply"]["papers"][0];
    for key in ["id", "name", "type", "size", "sha256", "uploader"] {
        assert_eq!(text(paper, key)?, text(&file["listed"], key)?, "{key}");
    }
    expect_page(host, text(paper, "link")?, text(file, "content")?).await
}

async fn check_revisions(release: &Release, host: &HostClient) -> Result<()> {
    let project = release.path("projects/papers");
    expect_page(host, "/", "page 2").await?;
    let status = ask(host, "", &["deploy", &project, "--status"]).await?;
    ensure!(status["served"] == 2 && status["drift"]["steps"] == json!([]), "{status}");
    // The first revision is complete: it has its own setting, which a rollback would leave alone.
    at(host, &["--json", "deploy", &project, "--revision", "1"]).await?.json()?;
    expect_page(host, "/", "page 1").await?;
    compare(host, "docs", &release.reported["papers"]["first_settings"]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logins_a_file_revisions_and_a_kept_list_of_chunks_go_on() -> Result<()> {
    for release in Release::with_cluster("papers")? {
        let reported = &release.reported["papers"];
        let mut cluster = prepare_with_data(&release).await?;
        cluster.host_mut(1)?.start()?;
        wait_for_engine(&cluster).await?;
        let host = cluster.client(1)?;
        check_logins(host, &reported["logins"]).await?;
        check_file(host, &reported["file"]).await?;
        // The release has made this link, which pages may still show.
        expect_page(host, text(&reported["file"]["listed"], "link")?, text(&reported["file"], "content")?).await?;
        check_revisions(&release, host).await?;
        compare(host, "main", &reported["main"]).await?;
        compare_kept_state(host, &reported["kept"]).await?;
        cluster.passed()?;
    }
    Ok(())
}

/// A rebuild begins with the oldest snapshot, and only the release's engine could apply the writes that follow that
/// one.
fn keep_newest_snapshot(snapshots: &Path) -> Result<()> {
    let mut indexes = Vec::new();
    for entry in fs::read_dir(snapshots)? {
        indexes.push(entry?.file_name().to_string_lossy().parse::<u64>()?);
    }
    indexes.sort_unstable();
    indexes.pop();
    for index in indexes {
        fs::remove_dir_all(snapshots.join(index.to_string()))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_database_is_rebuilt_from_a_snapshot_of_chunks() -> Result<()> {
    for release in Release::with_cluster("papers")? {
        let reported = &release.reported["papers"];
        let mut cluster = prepare_with_data(&release).await?;
        let folder = cluster.host(1)?.data_dir().join(format!("machines/{}", reported["main_group"]));
        fs::write(folder.join("machine.db"), "no database")?;
        if folder.join("machine.db-wal").exists() {
            fs::remove_file(folder.join("machine.db-wal"))?;
        }
        keep_newest_snapshot(&folder.join("snapshots"))?;
        cluster.host_mut(1)?.start()?;
        wait_for_engine(&cluster).await?;
        cluster.host(1)?.until_logged("rebuilt from a snapshot").await?;
        compare(cluster.client(1)?, "main", &reported["main"]).await?;
        cluster.passed()?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_restored_from_backups_that_share_chunks() -> Result<()> {
    for release in Release::with_cluster("papers")? {
        let reported = &release.reported["papers"];
        let backups = release.path("papers/backups");
        let mut cluster = prepare(&release).await?;
        cluster.host_mut(1)?.start()?;
        let host = cluster.client(1)?;
        until("the host to answer", PATIENCE, async || Ok(host.status(false).await?)).await?;
        at(host, &["--json", "cluster", "init", "--from", &backups]).await?.json()?;
        compare(host, "main", &reported["main"]).await?;
        expect_page(host, "/", "page 2").await?;
        // No backup has the bytes of files. They are merged into the folder, which may already have the host's claims.
        let old_files = release.path("papers/host-1/data/files/.");
        let new_files = cluster.host(1)?.data_dir().join("files");
        fs::create_dir_all(new_files.join("uploads/papers"))?;
        run(Command::new("cp").arg("-R").arg(old_files).arg(new_files))?;
        check_file(host, &reported["file"]).await?;
        // No login is valid in another cluster.
        assert_eq!(user_of(host, &reported["logins"]["cookie"]).await?, Value::Null);

        for (number, backup) in items(&reported["backups"])?.iter().enumerate() {
            let file = Path::new(&backups).join("main").join(text(backup, "name")?).display().to_string();
            let machine = format!("backup-{number}");
            telegraft(&["--json", "backup", "verify", &file]).await?.json()?;
            at(host, &["--json", "restore", &file, "--into", &machine]).await?.json()?;
            compare(host, &machine, &backup["reports"]).await?;
        }
        cluster.passed()?;
    }
    Ok(())
}
