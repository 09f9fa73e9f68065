//! A bucket's key, and links, through moves of the bucket, rollbacks and rotations.

use std::{fs, process::Command};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use telegraft_buckets::{Outage, Server};
use telegraft_tests::command::Ran;

use super::{
    deploy_with,
    files::{Papers, expect},
    succeeded,
};
use crate::access::closed::refused;

const SECOND_KEY: &str = "the-key-of-the-second-server";

impl Papers {
    /// Deploys with this secret access key in the variable `BUCKET_KEY`. An empty one leaves the variable empty.
    async fn deploy_with_key(&self, key: &str, flags: &str) -> Result<Ran> {
        let value = if key.is_empty() { String::new() } else { format!("telegraft:{key}") };
        deploy_with(&self.hosts, &format!("BUCKET_KEY={value}"), flags).await
    }

    async fn serves(&self, file: &Value, content: &str) -> Result<()> {
        expect(self.get(1, file, &[]).await?, 200, content)
    }

    async fn check_machines_have_no_secret(&self) -> Result<()> {
        assert_eq!(self.run("secret list --machine docs").await?["secrets"], json!([]));
        Ok(())
    }
}

fn url_of(server: &Server) -> String {
    format!("http://{}", server.address())
}

fn copy_objects(from: &Server, to: &Server) -> Result<()> {
    let copied = Command::new("cp").arg("-R").arg(from.folder().join("files")).arg(to.folder()).status()?;
    ensure!(copied.success());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_move_and_no_rollback_leads_links_to_a_bucket_that_cannot_serve_them() -> Result<()> {
    let papers = Papers::start_on(1).await?;
    let early = papers.attach(1, "early").await?;
    papers.run("secret remove bucket --machine docs").await?;
    let second = Server::start("files", SECOND_KEY).await?;
    let first_url = url_of(&papers.server);
    papers.edit(&format!("secrets.bucket = {{ destinations = [\"{first_url}\"] }}"), "")?;
    papers.edit(&format!("destinations = [\"{first_url}\"]"), "")?;
    papers.edit("secret = \"bucket\"", "secret_variable = \"BUCKET_KEY\"")?;
    papers.edit(&first_url, &url_of(&second))?;
    for (key, why) in [
        ("", "the key of the bucket is missing: set the variable BUCKET_KEY"),
        ("a-wrong-key", "files cannot be served from s3://files"),
        (SECOND_KEY, "first copy all files"),
    ] {
        refused(&papers.deploy_with_key(key, "").await?, &["nothing was changed", why])?;
        papers.serves(&early, "early").await?;
    }

    copy_objects(&papers.server, &second)?;
    succeeded(&papers.deploy_with_key(SECOND_KEY, "").await?, "store the key of the bucket")?;
    papers.check_machines_have_no_secret().await?;
    let late = papers.attach(1, "late").await?;
    succeeded(&papers.deploy_with_key("", "--rollback").await?, "files stay in s3://files")?;
    papers.serves(&early, "early").await?;
    papers.serves(&late, "late").await?;

    // The cluster still has the first server's key, and does not take the second one's for it.
    let incomplete = papers.deploy_with_key(SECOND_KEY, "--revision 1 --allow-wider-access").await?;
    refused(&incomplete, &["first copy all files"])?;
    assert!(!incomplete.stderr.contains("--skip-probes"), "{incomplete:?}");
    copy_objects(&second, &papers.server)?;
    succeeded(&papers.deploy_with_key(SECOND_KEY, "--revision 1 --allow-wider-access").await?, "is deployed")?;
    second.rules().outage = Some(Outage::Down);
    papers.serves(&late, "late").await?;
    papers.check_machines_have_no_secret().await?;
    papers.hosts.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_is_replaced_only_on_request_and_only_a_changed_bucket_is_tried() -> Result<()> {
    let papers = Papers::start_on(1).await?;
    let file = papers.attach(1, "paper").await?;

    // The command of 0.5.0 works with the machines' copy of the key, and without it.
    for key in ["the-first-rotation", "the-second-rotation"] {
        papers.server.set_secret(key);
        fs::write(papers.hosts.file("secret"), format!("telegraft:{key}"))?;
        papers.run("secret set bucket --machine docs --file FOLDER/secret").await?;
        if key == "the-first-rotation" {
            papers.run("secret remove bucket --machine docs").await?;
        }
        papers.serves(&file, "paper").await?;
    }

    papers.edit("secrets.bucket = {", "secrets.bucket = { variable = \"BUCKET_KEY\",")?;
    succeeded(&papers.deploy_with_key("a-wrong-key", "").await?, "has another value in the cluster, and keeps it")?;
    let replacement = papers.deploy_with_key("a-wrong-key", "--replace-credentials").await?;
    refused(&replacement, &["files cannot be served", "correct the value of the variable"])?;
    assert!(!replacement.stderr.contains("add --replace-credentials"), "{replacement:?}");
    papers.serves(&file, "paper").await?;
    papers.server.set_secret(SECOND_KEY);
    succeeded(&papers.deploy_with_key(SECOND_KEY, "--replace-credentials").await?, "replace the key of the bucket")?;
    papers.serves(&file, "paper").await?;
    papers.check_machines_have_no_secret().await?;

    papers.server.rules().outage = Some(Outage::Denying);
    papers.edit("6MiB", "7MiB")?;
    succeeded(&papers.deploy_with_key("", "").await?, "is deployed")?;
    papers.edit("[files]", "[files]\nregion = \"eu-west-1\"")?;
    refused(&papers.deploy_with_key("", "").await?, &["files cannot be served", "--skip-probes"])?;
    succeeded(&papers.deploy_with_key("", "--skip-probes").await?, "is deployed")?;
    papers.server.rules().outage = None;
    papers.hosts.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deploy_stops_for_a_copy_of_the_key_that_modules_could_use_again() -> Result<()> {
    const ADVICE: &str = "telegraft secret remove bucket --machine 'docs'";
    let papers = Papers::start_on(1).await?;
    succeeded(&papers.deploy_with_key("", "--dry-run").await?, "")?;
    papers.edit(&format!("secrets.bucket = {{ destinations = [\"{}\"] }}", url_of(&papers.server)), "")?;
    papers.edit("secret = \"bucket\"", "secret_variable = \"BUCKET_KEY\"")?;
    refused(&papers.deploy_with_key("", "").await?, &["nothing was changed", ADVICE, "--allow-wider-access"])?;
    succeeded(&papers.deploy_with_key("", "--dry-run --allow-wider-access").await?, "")?;
    papers.run("secret remove bucket --machine docs").await?;
    succeeded(&papers.deploy_with_key("", "").await?, "is deployed")?;
    papers.hosts.cluster.passed()
}
