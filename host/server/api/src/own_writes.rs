//! Lets a connection read its own writes: a read that asks for no consistency waits for the index of the connection's
//! newest write. A host that relays such a read passes that index on in the metadata.

use http::HeaderMap;
use telegraft_proto::{
    ORIGIN_METADATA,
    v1::{CallReply, Consistency, ReadCall},
};
use telegraft_server_base::admission::memory::Account;
use telegraft_server_member::host::state::HostState;

use crate::codec::metadata::{INDEX, index_and_origin};

/// Metadata of a relayed call: the newest write of the client's connection, as `INDEX@ORIGIN`.
const WRITTEN: &str = "telegraft-forwarded-written";

/// Records the reply to a write.
pub fn record(account: &Account, reply: &CallReply) {
    record_index(account, &reply.origin, reply.index);
}

/// Records the index of a write. A connection from another host carries the writes of many clients, so it has no own.
pub fn record_index(account: &Account, origin: &str, index: u64) {
    if !account.is_peer() {
        account.own_writes().record(origin, index);
    }
}

/// Like [`record`], for the head of a response that another host has sent.
pub fn record_relayed(account: &Account, head: &HeaderMap) {
    let text = |key| head.get(key)?.to_str().ok();
    if let Some(origin) = text(ORIGIN_METADATA)
        && let Some(Ok(index)) = text(INDEX).map(str::parse)
    {
        account.own_writes().record(origin, index);
    }
}

/// Tells the host to which a call is relayed about the connection's newest write to the machine with this name.
pub fn add_to_relayed(account: &Account, host: &HostState, machine: &str, headers: &mut HeaderMap) {
    let Some(origin) = origin_by_name(host, machine) else { return };
    let index = account.own_writes().newest_index(&origin);
    if index > 0
        && let Ok(value) = format!("{index}@{origin}").try_into()
    {
        headers.insert(WRITTEN, value);
    }
}

/// The index of the newest write that a client's connection has made to the machine with this name; 0 if there is none.
pub fn newest_index_by_name(account: &Account, host: &HostState, machine: &str) -> u64 {
    origin_by_name(host, machine).map_or(0, |origin| account.own_writes().newest_index(&origin))
}

/// The origin of the machine with this name; `None` if this host knows none.
pub fn origin_by_name(host: &HostState, machine: &str) -> Option<String> {
    host.directory.current().machine(machine).map(|record| host.origin(record.group))
}

/// The index of the newest write that a call's connection has made to the machine with this origin; 0 if there is none.
pub fn newest_index(account: &Account, headers: &HeaderMap, origin: &str) -> u64 {
    if !account.is_peer() {
        return account.own_writes().newest_index(origin);
    }
    match headers.get(WRITTEN).and_then(|value| index_and_origin(value.to_str().ok()?).ok()) {
        Some((index, written_origin)) if written_origin == origin => index,
        _ => 0,
    }
}

/// Makes a read wait for `index`, unless its client has chosen a consistency.
pub fn require(read: &mut ReadCall, index: u64) {
    if read.consistency() == Consistency::Unspecified {
        read.min_index = read.min_index.max(index);
    }
}
