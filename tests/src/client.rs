//! Calls to hosts: single attempts at one host, and writes that the Rust client retries until they are answered.

use std::{
    collections::HashMap, error::Error as _, future::Future, net::SocketAddr, num::NonZeroU64, slice, time::Duration,
};

use prost::Message;
use telegraft_client::{Client, Options, WriteId};
use telegraft_proto::{
    chat::chat_client::ChatClient,
    v1::{
        CallReply, Consistency, GetStatus, HostStatus, ReadCall, WriteCall, cluster_client::ClusterClient,
        machines_client::MachinesClient, modules_client::ModulesClient, telegraft_client::TelegraftClient,
    },
};
use tonic::{
    Code, Response, Status,
    transport::{Channel, Endpoint},
};
use tonic_types::StatusExt;

use crate::polling::stretched;

/// How long an attempt of a write may take before the next host is tried.
pub const ATTEMPT: Duration = Duration::from_secs(3);

/// Maximum size of a message that a client accepts, in bytes. Modules' descriptors and pages of messages are large.
const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// A decoded reply, and the log index at which it was applied or read.
#[derive(Clone, Debug, PartialEq)]
pub struct Answer<T> {
    /// The decoded message.
    pub message: T,
    /// The log index.
    pub index: u64,
}

/// A client of one host. Connects on first use, and reconnects after the host was down.
#[derive(Clone, Debug)]
pub struct HostClient {
    address: SocketAddr,
    channel: Channel,
}

impl HostClient {
    /// Creates a client of the host at `address`. Must be called within a tokio runtime.
    pub fn new(address: SocketAddr) -> Self {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap_or_else(|_| unreachable_address());
        let channel = endpoint.connect_timeout(Duration::from_secs(1)).tcp_nodelay(true).connect_lazy();
        Self { address, channel }
    }

    /// The address of the host's client API.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The connection, for clients that this type does not offer.
    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// A client of the chat module's own service.
    pub fn chat(&self) -> ChatClient<Channel> {
        ChatClient::new(self.channel()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// A client of the service `Modules`.
    pub fn modules(&self) -> ModulesClient<Channel> {
        ModulesClient::new(self.channel()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// A client of the service `Machines`.
    pub fn machines(&self) -> MachinesClient<Channel> {
        MachinesClient::new(self.channel()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// A client of the service `Cluster`.
    pub fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel())
    }

    /// Gets the host's status.
    ///
    /// # Errors
    ///
    /// Those of the call, and DEADLINE_EXCEEDED if it takes longer than a second (a minute with
    /// `digest`).
    pub async fn status(&self, digest: bool) -> Result<HostStatus, Status> {
        let within = stretched(Duration::from_secs(if digest { 60 } else { 1 }));
        let mut client = ClusterClient::new(self.channel());
        answered(within, client.status(GetStatus { digest, ..GetStatus::default() })).await
    }

    /// Has a write applied once through this host.
    ///
    /// # Errors
    ///
    /// Those of [`write()`].
    pub async fn write(&self, call: WriteCall, within: Duration) -> Result<CallReply, Status> {
        write(slice::from_ref(self), 0, call, within).await
    }

    /// Sends a write once, with all fields set by the caller. The deadline is sent with the call.
    ///
    /// # Errors
    ///
    /// Those of the call.
    pub async fn request(&self, call: WriteCall, within: Duration) -> Result<CallReply, Status> {
        let mut request = tonic::Request::new(call);
        request.set_timeout(within);
        answered(within + Duration::from_secs(1), TelegraftClient::new(self.channel()).client_request(request)).await
    }

    /// Sends a write without a deadline, so that the host's limit applies.
    ///
    /// # Errors
    ///
    /// Those of the call, and DEADLINE_EXCEEDED if the host does not answer within a minute.
    pub async fn request_without_deadline(&self, call: WriteCall) -> Result<CallReply, Status> {
        let mut client = TelegraftClient::new(self.channel());
        answered(Duration::from_secs(60), client.client_request(call)).await
    }

    /// Sends a read with all fields set by the caller.
    ///
    /// # Errors
    ///
    /// Those of the call.
    pub async fn query(&self, call: ReadCall, within: Duration) -> Result<CallReply, Status> {
        let mut request = tonic::Request::new(call);
        let within = stretched(within);
        request.set_timeout(within);
        let mut client = TelegraftClient::new(self.channel()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        answered(within + Duration::from_secs(1), client.client_query(request)).await
    }

    /// Sends a read that reflects at least `index`; with 0, a local read.
    ///
    /// # Errors
    ///
    /// Those of the call; INTERNAL if the reply cannot be decoded.
    pub async fn read<T: Message + Default>(
        &self,
        method: &str,
        message: &impl Message,
        index: u64,
    ) -> Result<Answer<T>, Status> {
        let consistency = if index == 0 { Consistency::Local } else { Consistency::AtLeast };
        let call = ReadCall {
            machine: String::new(),
            method: method.to_owned(),
            payload: message.encode_to_vec().into(),
            consistency: consistency.into(),
            min_index: index,
            ..ReadCall::default()
        };
        decoded(self.query(call, Duration::from_secs(10)).await?)
    }
}

/// A placeholder, which is never used: an address is always a valid endpoint.
fn unreachable_address() -> Endpoint {
    Endpoint::from_static("http://127.0.0.1:1")
}

/// A client's session. With it, a write can be retried on any host, and is applied only once.
#[derive(Clone, Debug)]
pub struct Session {
    name: String,
    machine: String,
    /// The client of the previous write, and the names of its hosts.
    client: Option<(Client, Vec<String>)>,
}

impl Session {
    /// Begins a session with the machine `main`. Errors of connections mention `name`.
    pub fn new(name: &str) -> Self {
        Self::with_machine(name, "")
    }

    /// Like [`Session::new`], with any machine.
    pub fn with_machine(name: &str, machine: &str) -> Self {
        Self { name: name.to_owned(), machine: machine.to_owned(), client: None }
    }

    /// Sends one write to `hosts[first]`, and retries on the next hosts while the outcome is
    /// unknown or there is no leader, up to `within`.
    ///
    /// # Errors
    ///
    /// An error that a retry could not change; otherwise the last attempt's error.
    pub async fn write<T: Message + Default>(
        &mut self,
        hosts: &[HostClient],
        first: usize,
        method: &str,
        message: &impl Message,
        within: Duration,
    ) -> Result<Answer<T>, Status> {
        let names = names(&self.name, hosts);
        let (client, names) = match &mut self.client {
            Some(kept) if kept.1 == names => &*kept,
            other => &*other.insert((client(&names, hosts, ATTEMPT)?.machine(&self.machine), names)),
        };
        client.prefer(&names[first % names.len()]);
        let message = client.with_timeout(within).write(method, message).await?;
        Ok(Answer { message, index: client.index() })
    }
}

/// Has a write applied once, beginning at `hosts[first]`. The client sets its expiry, and its session if it has none.
/// An attempt may take all of `within`.
///
/// # Errors
///
/// An error that a retry could not change; otherwise the last attempt's error.
pub async fn write(hosts: &[HostClient], first: usize, call: WriteCall, within: Duration) -> Result<CallReply, Status> {
    let names = names("a write", hosts);
    let within = stretched(within);
    let client = client(&names, hosts, within)?.machine(&call.machine).with_timeout(within);
    client.prefer(&names[first % names.len()]);
    let id = NonZeroU64::new(call.request_id).map(|request_id| WriteId { client_id: call.client_id, request_id });
    Ok(client.write_bytes(&call.method, call.payload, id).await?)
}

/// Names for a client's hosts. They are not addresses, so the client does not go to the leader, and the hosts have to
/// forward.
fn names(caller: &str, hosts: &[HostClient]) -> Vec<String> {
    hosts.iter().map(|host| format!("{caller} at {}", host.address)).collect()
}

fn client(names: &[String], hosts: &[HostClient], attempt_timeout: Duration) -> Result<Client, Status> {
    let channels = names.iter().cloned().zip(hosts.iter().map(HostClient::channel));
    let client = Client::with_channels(channels, Options { attempt_timeout, ..Options::default() });
    client.map_err(|error| Status::unavailable(error.to_string()))
}

/// Whether a retry may succeed, because there was no answer, or because the host could not serve the call at that time.
pub fn may_try_again(status: &Status) -> bool {
    // An error of the transport has a source; an error from a host has none.
    status.source().is_some()
        || matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled)
        || reason(status).is_some_and(|(reason, _)| reason == "OVERLOADED")
}

/// The reason and the metadata in a host's error; `None` if it has none.
pub fn reason(status: &Status) -> Option<(String, HashMap<String, String>)> {
    let details = status.get_error_details();
    let info = details.error_info().filter(|info| info.domain == "telegraft")?;
    Some((info.reason.clone(), info.metadata.clone()))
}

/// Decodes the payload of a reply.
///
/// # Errors
///
/// INTERNAL if it cannot be decoded.
pub fn decoded<T: Message + Default>(reply: CallReply) -> Result<Answer<T>, Status> {
    let CallReply { payload, index, .. } = reply;
    let length = payload.len();
    match T::decode(payload) {
        Ok(message) => Ok(Answer { message, index }),
        Err(error) => Err(Status::internal(format!("cannot decode the reply of {length} bytes: {error}"))),
    }
}

/// Ends a call after `within`, because a paused host neither answers nor closes the connection.
async fn answered<T>(within: Duration, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
    match tokio::time::timeout(within, call).await {
        Ok(answer) => answer.map(Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded(format!("the host has not answered within {within:?}"))),
    }
}
