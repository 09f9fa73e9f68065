//! Has the hosts serve a module for which the benchmark has a load.

use std::time::{Duration, Instant};

use telegraft_cli_base::{
    connect::{Connection, Timeout},
    descriptors::Service,
    failure::Failure,
    modules::{digest_of, list, upload},
    streams::stderr_line,
    switch::activate,
};
use telegraft_proto::v1::ModuleInfo;

use crate::{
    cluster::Cluster,
    workload::{Api, DEPOSIT, PUT, SEND_MESSAGE},
};

/// Time limit for all hosts to apply the module's activation.
const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Has all hosts serve a module, and returns it with its service.
pub async fn install(
    cluster: &Cluster,
    module: Option<bytes::Bytes>,
    reuse: bool,
    timeout: Timeout,
) -> Result<(ModuleInfo, Api), Failure> {
    let (connection, module) = serve(cluster, module, reuse, timeout).await?;
    let service = Service::active(&connection).await?;
    let methods = [(SEND_MESSAGE, Api::Chat), (PUT, Api::Kv), (DEPOSIT, Api::Teller)]
        .map(|(path, api)| (path.trim_start_matches('/'), api));
    match methods.iter().find(|(method, _)| service.as_ref().is_some_and(|service| service.method(method).is_ok())) {
        Some((_, api)) => Ok((module, *api)),
        None => Err(Failure::refused(format!(
            "the active module {} has no method {}, which the load needs",
            module.name,
            methods.map(|(method, _)| method).join(" or ")
        ))),
    }
}

/// Has all hosts serve a module, whatever its service is. Returns it, and a connection to one of the hosts.
pub async fn serve(
    cluster: &Cluster,
    module: Option<bytes::Bytes>,
    reuse: bool,
    timeout: Timeout,
) -> Result<(Connection, ModuleInfo), Failure> {
    let connection = Connection::to_any(&cluster.addresses, timeout).await?.to_machine(&cluster.machine);
    let module = active_module(&connection, module, reuse).await?;
    wait_for_module(cluster, &module.digest, timeout).await?;
    Ok((connection, module))
}

/// Returns the active module. Uploads and activates one if none is active.
async fn active_module(
    connection: &Connection,
    module: Option<bytes::Bytes>,
    reuse: bool,
) -> Result<ModuleInfo, Failure> {
    let active = list(connection).await?.into_iter().find(|module| module.active);
    let active = match (active, module) {
        (Some(active), given) => {
            if given.is_some_and(|bytes| digest_of(&bytes) != active.digest || reuse != active.reuse) {
                stderr_line(format_args!(
                    "warning: {} {} ({}) is active already and is used instead",
                    active.name, active.version, active.digest
                ));
            }
            active
        }
        (None, Some(bytes)) => {
            let uploaded = upload(connection, bytes, false).await?;
            let activated = activate(connection, &uploaded.digest, reuse, Vec::new()).await?;
            activated.module.ok_or_else(|| Failure::refused("the host did not say which module it activated"))?
        }
        (None, None) => {
            return Err(Failure::usage("no module is active: give chat.wasm or kv.wasm with --module FILE"));
        }
    };
    Ok(active)
}

/// Waits until all hosts have applied the module's activation, because clients call each of them.
async fn wait_for_module(cluster: &Cluster, digest: &str, timeout: Timeout) -> Result<(), Failure> {
    let begin = Instant::now();
    for host in &cluster.addresses {
        loop {
            let connection =
                Connection::to_any(std::slice::from_ref(host), timeout).await?.to_machine(&cluster.machine);
            if list(&connection).await?.iter().any(|module| module.active && module.digest == digest) {
                break;
            }
            if begin.elapsed() > ACTIVATION_TIMEOUT {
                return Err(Failure::refused(format!(
                    "{host} has not activated the module within {} s",
                    ACTIVATION_TIMEOUT.as_secs()
                )));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    Ok(())
}
