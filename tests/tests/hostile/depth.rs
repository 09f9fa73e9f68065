//! The depth at which a recursion ends is a result, so every build for one kind of processor must find the same.
//! `make optimized-check` runs this test with the optimized one, also under an emulator.

use anyhow::{Context as _, Result, bail, ensure};
use telegraft_proto::v1::{ReadCall, WriteCall};
use telegraft_tests::{
    client::HostClient,
    cluster::{Cluster, Plan, upload_once},
    polling::PATIENCE,
};

use super::components::component_of;

/// The greatest depth at which a call succeeds. There it calls no import (0), selects (1), or reads a setting (2).
async fn deepest(host: &HostClient, writes: bool, import: u8) -> Result<u32> {
    let mut fits = 0_u32;
    let mut too_deep = 1 << 16;
    while fits + 1 < too_deep {
        let depth = fits.midpoint(too_deep);
        let method = "depth.v1.Depth/Down".to_owned();
        let payload = [&depth.to_le_bytes()[..], &[import]].concat().into();
        let answer = if writes {
            host.write(WriteCall { method, payload, ..Default::default() }, PATIENCE).await
        } else {
            host.query(ReadCall { method, payload, ..Default::default() }, PATIENCE).await
        };
        match answer {
            Ok(_) => fits = depth,
            Err(status) if status.message().contains("call stack is exhausted") => too_deep = depth,
            Err(status) => bail!("at depth {depth}: {status}"),
        }
    }
    Ok(fits)
}

#[tokio::test]
async fn a_recursion_ends_at_the_recorded_depth_also_if_it_runs_sql_there() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Default::default() }).await?;
    cluster.install(&component_of(include_str!("depth.wat"))).await?;
    let mut depths = Vec::new();
    for (writes, import) in [(true, 0), (false, 0), (true, 1), (false, 1)] {
        depths.push(deepest(cluster.client(1)?, writes, import).await?);
    }
    // With SQL, only the frames on the guest's way to the import are added, and none of the host.
    assert!(depths[0] == depths[1] && depths[2] == depths[3] && depths[0] - depths[2] < 8, "{depths:?}");
    let is_arm = cluster.machine(1).await?.engine.contains("aarch64");
    assert_eq!(depths, if is_arm { [16378, 16378, 16377, 16377] } else { [16380, 16380, 16378, 16378] });

    cluster.install(&wat::parse_str(include_str!("depth-0.2.wat"))?).await?;
    let host = cluster.client(1)?;
    let depths = [deepest(host, true, 0).await?, deepest(host, true, 1).await?, deepest(host, true, 2).await?];
    assert!(depths[0] - depths[1] < 8 && depths[0] - depths[2] < 8, "{depths:?}");
    assert_eq!(depths, if is_arm { [16377; 3] } else { [16378; 3] });
    cluster.passed()
}

/// A guest's allocator has a stack of its own, so the two together are as large as the stack of an ordinary thread.
#[tokio::test]
async fn an_upload_survives_a_description_that_fills_its_own_stack_and_that_of_its_allocator() -> Result<()> {
    let deep_select = "(global.set $selects (i32.const 1)) (call $down (i32.const 16370))";
    let endless_recursion = "(call $down (i32.const -1))";
    let text = include_str!("depth.wat")
        .replace(r#"#describe") (result i32)"#, &format!(r#"#describe") (result i32) {deep_select}"#))
        .replace(
            "(param i32 i32 i32 i32) (result i32)",
            &format!("(param i32 i32 i32 i32) (result i32) {endless_recursion}"),
        );
    let cluster = Cluster::start_with(Plan { hosts: 1, ..Default::default() }).await?;
    let refusal = upload_once(cluster.client(1)?, "", &component_of(&text)).await.err().context("it was accepted")?;
    ensure!(refusal.message().contains("call stack is exhausted"), "{refusal}");
    cluster.passed()
}
