//! Keeps a copy of a data folder from taking the place of its original. Owns the file `duplicate`, with which a process
//! that was once found to be one stays out.
//!
//! A copy looks like a host that has moved, except that the original still runs. So before a host starts, it asks at
//! the addresses where that would be. If it cannot reach the original, other hosts may still hear both
//! (`messages::roster`).

use std::{fs, io, path::Path, sync::Arc, time::Duration};

use anyhow::Context as _;
use telegraft_ports::{anchor, chain};
use telegraft_proto::internal::MembersRequest;
use telegraft_server_base::{
    disk::files::replace_file,
    process::faults::{Fault, Faults},
    refusal::ORIGINAL_KEY,
};
use telegraft_server_member::{
    calling::{
        client::{Call, Failure},
        dial::Callee,
        identity::channel,
        refusals,
    },
    folder::{advice::replace_command, identity::Identity},
    host::state::HostState,
};
use tokio::task::spawn_blocking;

use super::{joining::save_identity, newcomer::Newcomer};

/// The file's name in the data folder. It has the original's peer address, as a string in JSON.
pub const FILE: &str = "duplicate";

/// Interval at which a duplicate calls its original, which reports it to operators.
const REMINDER_INTERVAL: Duration = Duration::from_secs(10);

/// The address of the original, if this process is a duplicate and must not start. Otherwise records the host's
/// address.
pub async fn find_original(host: &HostState, identity: &Identity) -> anyhow::Result<Option<String>> {
    let settings = &host.settings;
    let own = &host.address.peer;
    let path = settings.data_dir.join(FILE);
    match fs::read(&path) {
        Ok(bytes) => return Ok(Some(serde_json::from_slice(&bytes).unwrap_or_default())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
    // The original may run at the folder's last address. It may also run at this host's own address, if the copy has
    // the original's settings. An address on which this process itself listens needs no call.
    let former = identity.last_address.iter().filter(|last| *last != own);
    for address in former.chain([own]).filter(|at| identity.has_log && **at != settings.peer_listen.to_string()) {
        if runs_at(host, address).await {
            mark_as_duplicate(&settings.data_dir, address);
            return Ok(Some(address.clone()));
        }
    }
    if identity.last_address.as_ref() != Some(own)
        && let Err(error) = save_identity(settings, &Identity { last_address: Some(own.clone()), ..identity.clone() })
    {
        // The next start tries again.
        tracing::warn!(error = chain(&*error), "this host's address cannot be recorded");
    }
    Ok(None)
}

/// Whether another process serves as this host at an address.
async fn runs_at(host: &HostState, address: &str) -> bool {
    let Ok(channel) = channel(address, Callee::any_host(&host.ports.peer)) else { return false };
    // This call has no effect on a host that does not know the metadata.
    let answer = Call::over_channel(host, channel).before_start().members(MembersRequest::default()).await;
    matches!(answer, Err(Failure::Status(status)) if refusals::from_status(&status).metadata.contains_key(ORIGINAL_KEY))
}

/// Says why this duplicate does not serve, and lets the original know, again and again, that it still runs.
pub async fn stay_out(host: &HostState, original: &str, newcomer: &Newcomer) {
    let advice = advice(host, original);
    tracing::error!("{advice}");
    newcomer.set_wait_reason(advice);
    let remind = async {
        loop {
            runs_at(host, original).await;
            tokio::time::sleep(REMINDER_INTERVAL).await;
        }
    };
    tokio::select! {
        () = newcomer.report_waiting(Duration::ZERO) => {}
        () = remind => {}
    }
}

/// Stops the host, for good, when another one refuses it as a duplicate.
pub async fn stop_when_refused(host: Arc<HostState>, faults: Faults) {
    let Some(original) = host.outsiders.until_refused_as_duplicate().await else { return };
    let why = advice(&host, &original);
    let _ = spawn_blocking(move || mark_as_duplicate(&host.settings.data_dir, &original)).await;
    // The host may be stopping already.
    let _ = faults.send(Fault::Duplicate(why));
}

/// Why a duplicate stays out, and what to do.
fn advice(host: &HostState, original: &str) -> String {
    format!(
        "this data folder is a duplicate, and stays out of its cluster: host {} was running at {original} at the same time. To \
         make a separate cluster of it, stop this process, and run `telegraft cluster recover --copy`. If this is the real host \
         after all, stop both processes, remove {}, and start this one again. If it is an old copy, and the real data is lost, \
         stop this process, and run {}; see docs/operating/repair/copied-disk.md",
        host.id(),
        anchor::name_of(&host.settings.data_dir.join(FILE)).display(),
        replace_command(&host.settings.data_dir, host.other_client_address().as_deref())
    )
}

/// Keeps a data folder from serving, because its member was running at the peer address `original` with another one.
pub(super) fn mark_as_duplicate(data_dir: &Path, original: &str) {
    if let Err(error) = replace_file(data_dir, FILE, &original) {
        tracing::error!(%error, "the file `{FILE}` cannot be written: do not start this process again");
    }
}

/// Lets a data folder start again, because it no longer is that of the original's member.
///
/// # Errors
///
/// Fails if the file exists, and cannot be removed.
pub fn clear_duplicate_mark(data_dir: &Path) -> io::Result<()> {
    fs::remove_file(data_dir.join(FILE)).or_else(|e| if e.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(e) })
}
