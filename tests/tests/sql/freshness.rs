//! What a read gets without any flag: current data, and random values of its own.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::at,
    probe::{PROBE, RUN, write},
};

use super::sql;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_is_cut_off_answers_only_if_it_is_asked_for_its_own_data() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 3, network: true, ..Plan::default() }).await?;
    cluster.install(&PROBE.build()?).await?;
    let count = "SELECT count(*) FROM t";
    let isolated = cluster.client(3)?;
    sql(isolated, &["--json", count, "--consistency", "linearizable"]).await?.json()?;
    cluster.cut([(1, 3), (3, 1), (2, 3), (3, 2)])?;

    let refused = sql(isolated, &[count, "--timeout", "3s"]).await?;
    ensure!(refused.code != 0 && refused.stderr.contains("--consistency local"), "{refused:?}");
    sql(isolated, &["--json", count, "--consistency", "local"]).await?.json()?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_read_repeats_the_random_bytes_of_a_write_or_of_another_read() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    cluster.install(&PROBE.build()?).await?;
    let host = cluster.client(1)?;
    write(host, RUN, "INSERT INTO t(v) VALUES (hex(randomblob(16)))").await?;
    let draw = "SELECT hex(randomblob(16)) AS v";
    let mut values = BTreeSet::new();
    for command in [
        &["sql", "--csv", "SELECT v FROM t"][..],
        &["sql", "--csv", draw],
        &["sql", "--csv", draw],
        &["export", "-", "--format", "csv", "--query", draw],
    ] {
        let ran = at(host, command).await?;
        let value = ran.stdout.lines().nth(1).unwrap_or_default().trim_matches('"').to_owned();
        ensure!(value.len() == 32 && values.insert(value), "{ran:?} after {values:?}");
    }
    cluster.passed()
}
