//! A machine with the module, and short forms of the calls that the tests make.

use std::time::Duration;

use guest_etcd::{EtcdModule, proto::*};
use telegraft_guest::{Failure, TestMachine, TestStream};

pub const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
pub const FUTURE: &str = "etcdserver: mvcc: required revision is a future revision";
pub const NO_LEASE: &str = "etcdserver: requested lease not found";

/// Longer than the delay after which a compaction removes rows.
pub const PRUNING_SECONDS: u64 = 11;

pub type WatchStream = TestStream<WatchRequest, WatchResponse>;

pub struct Etcd {
    pub machine: TestMachine<EtcdModule>,
}

impl Etcd {
    pub fn new() -> Self {
        Self { machine: TestMachine::new() }
    }

    pub fn wait_seconds(&mut self, seconds: u64) {
        self.machine.advance(Duration::from_secs(seconds));
    }

    pub fn try_put(&mut self, request: &PutRequest) -> Result<PutResponse, Failure> {
        self.machine.apply("etcdserverpb.KV/Put", request)
    }

    /// Returns the revision of the put.
    pub fn put(&mut self, key: &str, value: &str) -> i64 {
        self.try_put(&put(key, value)).unwrap().header.unwrap().revision
    }

    pub fn put_with_lease(&mut self, key: &str, lease: i64) -> i64 {
        self.try_put(&PutRequest { lease, ..put(key, "") }).unwrap().header.unwrap().revision
    }

    /// Puts `count` keys with this prefix, a hundred in each revision.
    pub fn put_many(&mut self, prefix: &str, count: usize, lease: i64) {
        let puts: Vec<_> =
            (0..count).map(|number| PutRequest { lease, ..put(&format!("{prefix}{number:06}"), "") }).collect();
        for chunk in puts.chunks(100) {
            self.txn(&unconditional(chunk.iter().cloned().map(put_op))).unwrap();
        }
    }

    pub fn delete_range(&mut self, request: &DeleteRangeRequest) -> DeleteRangeResponse {
        self.machine.apply("etcdserverpb.KV/DeleteRange", request).unwrap()
    }

    /// Returns the revision after the deletion.
    pub fn delete(&mut self, key: &str, range_end: &str) -> i64 {
        self.delete_range(&deletion(key, range_end)).header.unwrap().revision
    }

    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Failure> {
        self.machine.query("etcdserverpb.KV/Range", request)
    }

    /// All keys at a revision, as "key=value".
    pub fn contents_at(&self, revision: i64) -> Vec<String> {
        pairs(&self.range(&RangeRequest { revision, ..all_keys() }).unwrap().kvs)
    }

    pub fn contents(&self) -> Vec<String> {
        self.contents_at(0)
    }

    pub fn txn(&mut self, request: &TxnRequest) -> Result<TxnResponse, Failure> {
        self.machine.apply("etcdserverpb.KV/Txn", request)
    }

    pub fn compact(&mut self, revision: i64) -> Result<CompactionResponse, Failure> {
        self.machine.apply("etcdserverpb.KV/Compact", &CompactionRequest { revision })
    }

    pub fn try_grant(&mut self, id: i64, ttl: i64) -> Result<LeaseGrantResponse, Failure> {
        self.machine.apply("etcdserverpb.Lease/LeaseGrant", &LeaseGrantRequest { id, ttl })
    }

    /// Returns the id of the new lease.
    pub fn grant(&mut self, ttl: i64) -> i64 {
        self.try_grant(0, ttl).unwrap().id
    }

    pub fn revoke(&mut self, id: i64) -> Result<LeaseRevokeResponse, Failure> {
        self.machine.apply("etcdserverpb.Lease/LeaseRevoke", &LeaseRevokeRequest { id })
    }

    /// Renews a lease on a new stream, and returns the TTL of the response.
    pub fn renew(&mut self, id: i64) -> i64 {
        let mut stream = self.machine.open_stream(&LeaseService::LEASE_KEEP_ALIVE);
        self.machine.send(&mut stream, &LeaseKeepAliveRequest { id });
        self.machine.replies(&mut stream)[0].ttl
    }

    pub fn time_to_live(&self, id: i64) -> LeaseTimeToLiveResponse {
        self.machine.query("etcdserverpb.Lease/LeaseTimeToLive", &LeaseTimeToLiveRequest { id, keys: true }).unwrap()
    }

    /// Opens a stream with one watch. No poll has run beyond the one that follows the request.
    pub fn watch(&mut self, request: WatchCreateRequest) -> WatchStream {
        let mut stream = self.machine.open_stream(&WatchService::WATCH);
        self.add_watch(&mut stream, request);
        stream
    }

    pub fn add_watch(&mut self, stream: &mut WatchStream, request: WatchCreateRequest) {
        self.send(stream, watch_request::Request::CreateRequest(request));
    }

    pub fn request_progress(&mut self, stream: &mut WatchStream) {
        self.send(stream, watch_request::Request::ProgressRequest(WatchProgressRequest {}));
    }

    pub fn cancel_watch(&mut self, stream: &mut WatchStream, watch_id: i64) {
        self.send(stream, watch_request::Request::CancelRequest(WatchCancelRequest { watch_id }));
    }

    fn send(&mut self, stream: &mut WatchStream, request: watch_request::Request) {
        self.machine.send(stream, &WatchRequest { request: Some(request) });
    }

    pub fn responses(&self, stream: &mut WatchStream) -> Vec<WatchResponse> {
        let responses = self.machine.replies(stream);
        assert_eq!(stream.outcome(), None);
        responses
    }

    /// The new responses, with a line for each event and for each response without events.
    pub fn transcript(&self, stream: &mut WatchStream) -> Vec<String> {
        self.responses(stream).iter().flat_map(describe_response).collect()
    }
}

fn describe_response(response: &WatchResponse) -> Vec<String> {
    let id = response.watch_id;
    let line = if response.created && response.canceled {
        format!("refused: {}", response.cancel_reason)
    } else if response.created {
        format!("{id}: created")
    } else if response.compact_revision != 0 {
        format!("{id}: compacted at {}", response.compact_revision)
    } else if response.canceled {
        format!("{id}: canceled")
    } else if response.events.is_empty() {
        format!("{id}: progress {}", response.header.unwrap().revision)
    } else {
        return response.events.iter().map(|event| format!("{id}: {}", describe_event(event))).collect();
    };
    vec![line]
}

fn describe_event(event: &Event) -> String {
    let changed = event.kv.as_ref().unwrap();
    let previous = event.prev_kv.as_ref().map(|previous| format!(" was {}", text(&previous.value))).unwrap_or_default();
    match event.r#type() {
        event::Kind::Put => format!("put {} @{}{previous}", pair(changed), changed.mod_revision),
        event::Kind::Delete => format!("delete {} @{}{previous}", text(&changed.key), changed.mod_revision),
    }
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap()
}

fn pair(key_value: &KeyValue) -> String {
    format!("{}={}", text(&key_value.key), text(&key_value.value))
}

pub fn pairs(key_values: &[KeyValue]) -> Vec<String> {
    key_values.iter().map(pair).collect()
}

pub fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }
}

pub fn deletion(key: &str, range_end: &str) -> DeleteRangeRequest {
    DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: false }
}

pub fn range(key: &str, range_end: &str) -> RangeRequest {
    RangeRequest { key: key.into(), range_end: range_end.into(), ..RangeRequest::default() }
}

pub fn all_keys() -> RangeRequest {
    range("\0", "\0")
}

pub fn watch_of(key: &str, range_end: &str, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest { key: key.into(), range_end: range_end.into(), start_revision, ..Default::default() }
}

pub fn put_op(request: PutRequest) -> RequestOp {
    RequestOp { request: Some(request_op::Request::RequestPut(request)) }
}

pub fn range_op(request: RangeRequest) -> RequestOp {
    RequestOp { request: Some(request_op::Request::RequestRange(request)) }
}

pub fn unconditional(operations: impl IntoIterator<Item = RequestOp>) -> TxnRequest {
    TxnRequest { success: operations.into_iter().collect(), ..TxnRequest::default() }
}

/// Holds if the key was created at this revision; with 0, if the key does not exist.
pub fn created_at(key: &str, revision: i64) -> Compare {
    Compare {
        key: key.into(),
        target: compare::Target::Create.into(),
        operand: Some(compare::Operand::CreateRevision(revision)),
        ..Compare::default()
    }
}
