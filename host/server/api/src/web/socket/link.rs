//! The life of an open socket: its messages, how the host knows that its client is there, and how it ends.

use std::{
    io,
    pin::{Pin, pin},
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures::{Sink, SinkExt as _, Stream, StreamExt as _};
use prost::Message as _;
use telegraft_proto::v1::SocketRequest;
use telegraft_server_transport::listen::ShutdownReceiver;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf},
    sync::mpsc,
    time::{Instant, Sleep, interval_at, sleep, timeout},
};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Error, Message,
        protocol::{CloseFrame, Role, WebSocketConfig, frame::coding::CloseCode},
    },
};

use super::requests::SocketRequests;

/// Maximum size of a client's message, and of what waits to be written, in bytes. The socket keeps buffers of this
/// size.
const MESSAGE_BYTES_MAX: usize = 128 << 10;
/// Size of the socket's buffers at first, in bytes.
const BUFFER_BYTES: usize = 4 << 10;
/// Interval of pings. A socket is closed if no byte has come for two of them.
const PING_INTERVAL: Duration = Duration::from_secs(20);
/// A ping is also sent after this many bytes. On a slow link, the periodic ping waits behind all that proxies and
/// kernels have buffered, so its answer would come too late.
const PING_BYTES: usize = 32 << 10;
/// Time for open requests when the host stops, and for the closing handshake. A host waits one second for its
/// connections.
const DRAIN_TIME: Duration = Duration::from_millis(700);
const CLOSE_TIME: Duration = Duration::from_millis(250);

/// The code and the reason of a close frame.
type CloseReason = (CloseCode, &'static str);

const CLOSED: CloseReason = (CloseCode::Normal, "");
const STOPPING: CloseReason = (CloseCode::Away, "this host is stopping");

/// Serves a socket until it is closed, broken or silent, its client sends something else than requests, or the host
/// stops. The host waits until `closing` is dropped.
pub async fn serve(connection: impl AsyncRead + AsyncWrite, requests: SocketRequests, mut closing: ShutdownReceiver) {
    let config = WebSocketConfig::default().read_buffer_size(BUFFER_BYTES).write_buffer_size(BUFFER_BYTES);
    let config = config.max_message_size(Some(MESSAGE_BYTES_MAX)).max_frame_size(Some(MESSAGE_BYTES_MAX));
    let config = config.max_write_buffer_size(MESSAGE_BYTES_MAX);
    let (reader, writer) = tokio::io::split(connection);
    let connection = tokio::io::join(IdleTimeoutReader::new(reader, 2 * PING_INTERVAL), writer);
    let (sink, mut messages) = WebSocketStream::from_raw_socket(connection, Role::Server, Some(config)).await.split();
    let (outbox, waiting) = mpsc::channel(1);
    let mut writing = pin!(write(sink, waiting));
    let (code, reason) = tokio::select! {
        _ = &mut writing => return,
        end = answer(requests, &mut messages, outbox, &mut closing) => end,
    };
    let close = async move {
        let mut socket = writing.await.reunite(messages).ok()?;
        // Sending fails if the client has closed first. In that case, reading from the socket sends the answering
        // frame.
        let _ = socket.send(Message::Close(Some(CloseFrame { code, reason: reason.into() }))).await;
        while let Some(Ok(_)) = socket.next().await {}
        // The rest is read and discarded: closing with unread bytes resets the connection, and the close frame could be
        // lost.
        socket.get_mut().shutdown().await.ok()?;
        tokio::io::copy(socket.get_mut(), &mut tokio::io::sink()).await.ok()
    };
    let _ = timeout(CLOSE_TIME, close).await;
}

/// Sends messages, and pings between them, until there are no more or the socket fails.
async fn write<S: Sink<Message> + Unpin>(mut sink: S, mut waiting: mpsc::Receiver<Message>) -> S {
    let mut pings = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
    let mut bytes = 0;
    loop {
        let next = tokio::select! {
            biased;
            () = std::future::ready(()), if bytes >= PING_BYTES => Some(Message::Ping(Bytes::new())),
            _ = pings.tick() => Some(Message::Ping(Bytes::new())),
            next = waiting.recv() => next,
        };
        let Some(message) = next else { return sink };
        bytes = if message.is_ping() { 0 } else { bytes + message.len() };
        if sink.send(message).await.is_err() {
            return sink;
        }
    }
}

/// Takes requests and passes on their responses, until the socket must end.
async fn answer(
    mut requests: SocketRequests,
    messages: &mut (impl Stream<Item = Result<Message, Error>> + Unpin),
    outbox: mpsc::Sender<Message>,
    closing: &mut ShutdownReceiver,
) -> CloseReason {
    let mut permit: Option<mpsc::Permit<'_, Message>> = None;
    let mut drain_timeout = pin!(sleep(DRAIN_TIME));
    while !(requests.is_stopping && requests.is_empty()) {
        tokio::select! {
            free = outbox.reserve(), if permit.is_none() => match free {
                Ok(free) => permit = Some(free),
                Err(_) => return CLOSED,
            },
            // A response is polled only when its next part can be sent, so a slow client gets fewer results of live
            // reads.
            Some(part) = requests.next_part(), if permit.is_some() => {
                if let Some(permit) = permit.take() {
                    permit.send(Message::Binary(part.encode_to_vec().into()));
                }
            }
            message = messages.next() => {
                if let Err(end) = handle_message(&mut requests, message) {
                    return end;
                }
            }
            _ = closing.changed(), if !requests.is_stopping => {
                requests.is_stopping = true;
                drain_timeout.as_mut().reset(Instant::now() + DRAIN_TIME);
            }
            () = &mut drain_timeout, if requests.is_stopping => break,
        }
    }
    STOPPING
}

/// Handles one message from the client. Fails with the reason for closing the socket.
fn handle_message(requests: &mut SocketRequests, message: Option<Result<Message, Error>>) -> Result<(), CloseReason> {
    match message {
        Some(Ok(Message::Binary(message))) => {
            // A copy, since a part of the socket's buffer would keep all of it in memory.
            let part = SocketRequest::decode(&message[..]).or(Err((CloseCode::Invalid, "not a SocketRequest")))?;
            requests.handle_part(part).ok_or((CloseCode::Policy, "an invalid id, path or header, or too many requests"))
        }
        Some(Ok(Message::Text(_))) => Err((CloseCode::Unsupported, "messages must be binary")),
        Some(Ok(Message::Close(_))) | None => Err(CLOSED),
        Some(Ok(_)) => Ok(()),
        Some(Err(Error::Capacity(_))) => Err((CloseCode::Size, "a message is too large")),
        Some(Err(Error::Io(_))) => Err((CloseCode::Policy, "the connection is silent or too slow")),
        Some(Err(_)) => Err((CloseCode::Protocol, "a frame is malformed")),
    }
}

/// A reader that fails after a silence. It counts bytes and not messages, one of which may take minutes on a slow link.
struct IdleTimeoutReader<R> {
    reader: R,
    silence_max: Duration,
    timer: Pin<Box<Sleep>>,
}

impl<R> IdleTimeoutReader<R> {
    fn new(reader: R, silence_max: Duration) -> Self {
        Self { reader, silence_max, timer: Box::pin(sleep(silence_max)) }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for IdleTimeoutReader<R> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { reader, silence_max, timer } = self.get_mut();
        let read = Pin::new(reader).poll_read(cx, buffer);
        if read.is_pending() {
            return timer.as_mut().poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into()));
        }
        timer.as_mut().reset(Instant::now() + *silence_max);
        read
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test]
    async fn a_single_byte_ends_a_silence() {
        let (mut client, host) = tokio::io::duplex(1);
        let mut heard = IdleTimeoutReader::new(host, Duration::from_secs(3600));
        heard.timer.as_mut().reset(Instant::now());
        assert_eq!(heard.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        client.write_u8(7).await.unwrap();
        assert_eq!(heard.read_u8().await.unwrap(), 7);
        assert!(heard.read_u8().now_or_never().is_none());
    }

    #[tokio::test]
    async fn a_long_reply_has_pings_that_a_slow_reader_can_answer() {
        let (outbox, waiting) = mpsc::channel(4);
        for _ in 0..4 {
            outbox.try_send(Message::Binary(vec![0; PING_BYTES / 2].into())).unwrap();
        }
        drop(outbox);
        let sent = write(Vec::<Message>::new(), waiting).await;
        assert_eq!(sent.iter().map(Message::is_ping).collect::<Vec<_>>(), [false, false, true, false, false, true]);
    }
}
