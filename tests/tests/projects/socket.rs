//! The WebSocket under a project's domain.

use anyhow::{Result, ensure};

use super::{Desk, SIGNATURE};
use crate::web::{socket::Socket, wire::Call};

#[tokio::test(flavor = "multi_thread")]
async fn a_socket_reaches_methods_and_no_route() -> Result<()> {
    let desk = Desk::deployed(1).await?;
    let host = desk.0.cluster.client(1)?.address();
    let hook = Call::post("/hook", "text/plain", "Hello, World!").with("host", "desk.test");
    let hook = hook.with("x-hub-signature-256", SIGNATURE);
    for name in ["desk.test", "localhost"] {
        let (mut socket, head) = Socket::open_under(name, host, "Origin: http://desk.test\r\n").await?;
        ensure!(head.starts_with("HTTP/1.1 101"), "{head}");
        socket.call(1, Call::post("/grpc.health.v1.Health/Check", "application/json", "{}")).await?.reply()?;
        let answer = socket.call(2, hook.clone().with("x-github-delivery", name)).await?;
        ensure!(answer.status == 404, "{answer:?}");
    }
    // The body is the number of deliveries that were applied.
    let plain = hook.with("x-github-delivery", "plain").send(host).await?;
    ensure!(plain.status == 201 && plain.body == "1", "{plain:?}");
    desk.0.cluster.passed()
}
