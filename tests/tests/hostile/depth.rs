//! The depth at which a recursion ends is a result, so every build of the program must find the same. `make optimized-check` runs
//! this test with the optimized one.

use anyhow::{Result, bail};
use telegraft_proto::v1::{ReadCall, WriteCall};
use telegraft_tests::{
    client::HostClient,
    cluster::{Cluster, Plan},
    polling::PATIENCE,
};

use super::components::component_of;

/// The greatest depth at which a call succeeds.
async fn deepest(host: &HostClient, writes: bool, selects: bool) -> Result<u32> {
    let (mut fits, mut too_deep) = (0_u32, 1 << 16);
    while fits + 1 < too_deep {
        let depth = fits.midpoint(too_deep);
        let method = "depth.v1.Depth/Down".to_owned();
        let payload = [&depth.to_le_bytes()[..], &[u8::from(selects)]].concat().into();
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
    for (writes, selects) in [(true, false), (false, false), (true, true), (false, true)] {
        depths.push(deepest(cluster.client(1)?, writes, selects).await?);
    }
    // With SQL, only the frames on the guest's way to the import are added, and none of the host.
    assert!(depths[0] == depths[1] && depths[2] == depths[3] && depths[0] - depths[2] < 8, "{depths:?}");
    #[cfg(target_arch = "x86_64")]
    assert_eq!(depths, [8188, 8188, 8186, 8186]);
    cluster.passed()
}
