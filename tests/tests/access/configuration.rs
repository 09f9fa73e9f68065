//! Configuration that must be equal on all hosts.

use super::*;

/// Changes a host's configuration, and restarts the host.
fn reconfigure(closed: &mut Closed, id: u64, old: &str, new: &str) -> Result<()> {
    let host = closed.cluster.host_mut(id)?;
    let text = fs::read_to_string(host.config())?;
    ensure!(text.contains(old), "{text}");
    host.terminate(PATIENCE)?;
    fs::write(host.config(), text.replace(old, new))?;
    host.start()
}

/// Waits until `status` has this exit code, and names exactly these differences.
async fn until_differences(closed: &Closed, code: i32, differences: &[&str]) -> Result<()> {
    until("the differences between the hosts", PATIENCE, async || {
        let status = closed.run(1, ADMIN, "status").await?;
        let text = status.stdout.split_whitespace().collect::<Vec<_>>().join(" ");
        let has_all = differences.iter().all(|difference| text.contains(difference));
        let has_no_other = text.matches(" differs between ").count() == differences.len();
        ensure!(status.code == code && has_all && has_no_other, "expected {differences:?}: {status:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn status_names_the_keys_in_which_hosts_differ_until_a_rolling_change_is_complete() -> Result<()> {
    let settings = "[web]\nallowed_origins = ['https://a.example', 'https://b.example']\n[heal]\nafter = '10m'";
    let mut closed = Closed::start(3, settings, &[]).await?;
    let heal_after = "heal.after differs between hosts 1, 2 and host 3";

    // The order of a list does not count.
    let path = closed.cluster.host(3)?.config();
    let reordered = "'https://b.example', 'https://a.example'";
    fs::write(&path, fs::read_to_string(&path)?.replace("'https://a.example', 'https://b.example'", reordered))?;
    reconfigure(&mut closed, 3, "'10m'", "'20m'")?;
    until_differences(&closed, 0, &[heal_after]).await?;

    reconfigure(&mut closed, 2, "required = true", "required = false")?;
    until_differences(&closed, 1, &[heal_after, "access.required differs between hosts 1, 3 and host 2"]).await?;
    // The difference does not keep the operator from restarting the next host.
    until("the permission to stop a host", PATIENCE, async || closed.json(1, ADMIN, "status --may-stop").await).await?;

    reconfigure(&mut closed, 2, "required = false", "required = true")?;
    until_differences(&closed, 0, &[heal_after]).await?;
    reconfigure(&mut closed, 3, "'20m'", "'600s'")?;
    until_differences(&closed, 0, &[]).await?;
    closed.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn status_fails_while_a_host_encrypts_with_a_key_that_another_one_lacks() -> Result<()> {
    let [old_key, new_key] = ["a1", "b2"].map(|byte| byte.repeat(32));
    let files = [("shared.key", &*old_key), ("own.key", &*old_key)];
    let mut closed = Closed::start(3, "[secrets]\nkey_file = 'FOLDER/shared.key'", &files).await?;
    reconfigure(&mut closed, 3, "shared.key", "own.key")?;
    until_differences(&closed, 0, &[]).await?;

    // The hosts learn of changed files without a restart.
    fs::write(closed.file("own.key"), format!("{new_key}\n{old_key}\n"))?;
    until_differences(&closed, 1, &["secrets.key_file differs between hosts 1, 2 and host 3"]).await?;
    // This is the middle of the manual's rotation: all hosts have both keys, in different orders.
    fs::write(closed.file("shared.key"), format!("{old_key}\n{new_key}\n"))?;
    until_differences(&closed, 0, &[]).await?;

    fs::write(closed.file("own.key"), "not a key")?;
    until("a warning about the unusable file", PATIENCE, async || {
        let status = closed.run(1, ADMIN, "status").await?;
        ensure!(status.code == 0 && status.stdout.contains("own.key"), "{status:?}");
        Ok(())
    })
    .await?;
    closed.cluster.passed()
}
