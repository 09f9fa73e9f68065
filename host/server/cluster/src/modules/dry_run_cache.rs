//! The module of the newest dry run, which a host keeps for a while if the caller asks for that. So a caller that tries
//! it on many machines sends it once, and the host compiles it once.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use telegraft_ports::Digest;
use telegraft_server_access::who::Who;
use telegraft_server_base::{
    process::tasks::spawn_request_task,
    refusal::{Cause, Refusal},
};
use tokio::task::block_in_place;

/// How long a module is kept after its last dry run has begun.
const CACHE_TTL: Duration = Duration::from_secs(60);

/// Holds the module of the newest dry run, and no other.
#[derive(Default)]
pub struct DryRunCache(Arc<Mutex<Option<Arc<CachedModule>>>>);

struct CachedModule {
    /// Who has sent it, and how that was proven. Nobody else may use it: its reports tell much about it.
    sender: (String, String),
    digest: Digest,
    bytes: Bytes,
}

impl DryRunCache {
    /// Keeps and returns the module with this digest. If no `bytes` were sent, that is the one which `who` has sent
    /// before.
    ///
    /// # Errors
    ///
    /// Fails if this host does not have that module, or if the bytes have another digest.
    pub fn store_or_get(&self, who: &Who, digest: &str, bytes: Bytes) -> Result<Bytes, Refusal> {
        let sender = who.actor().map(|actor| (actor.principal, actor.proof)).unwrap_or_default();
        let (own_digest, bytes) = if bytes.is_empty() {
            let kept = self.0.lock().clone().filter(|kept| kept.sender == sender && kept.digest.to_string() == digest);
            let missing = || Refusal::new(Cause::BadModule, "this host does not have the module: send its bytes too");
            kept.map(|kept| (kept.digest, kept.bytes.clone())).ok_or_else(missing)?
        } else {
            (block_in_place(|| Digest::of(&bytes)), bytes)
        };
        if own_digest.to_string() != digest {
            return Err(Refusal::bad_call("`digest` is not the SHA-256 of the module, in lowercase hexadecimal"));
        }
        let kept = Arc::new(CachedModule { sender, digest: own_digest, bytes: bytes.clone() });
        let place = self.0.clone();
        let this_use = Arc::downgrade(&kept);
        *place.lock() = Some(kept);
        spawn_request_task(async move {
            tokio::time::sleep(CACHE_TTL).await;
            // A later use has replaced the entry, and has a timer of its own.
            place.lock().take_if(|kept| Arc::as_ptr(kept) == this_use.as_ptr());
        });
        Ok(bytes)
    }

    /// The digest of the module that is kept.
    pub fn digest(&self) -> Option<Digest> {
        self.0.lock().as_ref().map(|kept| kept.digest)
    }
}
