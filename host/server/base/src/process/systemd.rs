//! What a host tells systemd, if that has started it with `Type=notify` (sd_notify(3)). Otherwise nothing is sent.
//!
//! `READY=1` ends `systemctl start`. It means that the host answers on its ports, and never that the cluster has a
//! leader: that takes other hosts, or `telegraft cluster init`, which an operator starts only afterwards. `STATUS=` has
//! the rest, for `systemctl status`.

use std::{env, future::pending, time::Duration};

use sd_notify::NotifyState;
use tokio::sync::watch;

/// How long `systemctl start` waits for a member to serve, after its log was opened. A new member needs other hosts for
/// that, which may be down.
pub const SERVING_WAIT_MAX: Duration = Duration::from_secs(10);
/// Interval at which the status of a host that serves is checked for a change.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of characters of a status. systemd ignores messages of more than 4,096 bytes.
const STATUS_CHARS_MAX: usize = 800;
/// How long to wait for a systemd that reads no messages.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// Keeps systemd's status line equal to `why`, the reason why the host does not serve yet. Once `ready_after` has
/// passed, also sends `READY=1`, so that `systemctl start` returns although the host still waits. Never ends.
pub async fn report_waiting(why: &watch::Sender<String>, ready_after: Duration) {
    if !is_systemd_listening() {
        return pending().await;
    }
    let mut why = why.subscribe();
    let mut ready_timer = std::pin::pin!(tokio::time::sleep(ready_after));
    let mut state = ready_after.is_zero().then_some(NotifyState::Ready);
    let mut is_ready_reported = ready_after.is_zero();
    loop {
        let status = why.borrow_and_update().clone();
        send(state.take(), &status).await;
        tokio::select! {
            // The sender is borrowed, so it outlives this loop.
            _ = why.changed() => {}
            () = &mut ready_timer, if !is_ready_reported => {
                state = Some(NotifyState::Ready);
                is_ready_reported = true;
            }
        }
    }
}

/// Sends `READY=1`, and from then on keeps the status line equal to what `/readyz` says. `not_ready` returns why the
/// host is not ready, or `None` if it is. Never ends.
pub async fn report_serving(id: u64, cluster: &str, not_ready: impl Fn() -> Option<String>) {
    if !is_systemd_listening() {
        return pending().await;
    }
    let mut state = Some(NotifyState::Ready);
    let mut reported = String::new();
    loop {
        let status = match not_ready() {
            None => format!("host {id} of the cluster {cluster} is ready"),
            Some(why) => format!("host {id} of the cluster {cluster} is not ready: {why}"),
        };
        if status != reported {
            send(state.take(), &status).await;
            reported = status;
        }
        tokio::time::sleep(STATUS_INTERVAL).await;
    }
}

/// Reports that the host stops.
pub async fn report_stopping() {
    if is_systemd_listening() {
        send(Some(NotifyState::Stopping), "stopping").await;
    }
}

fn is_systemd_listening() -> bool {
    env::var_os("NOTIFY_SOCKET").is_some()
}

/// Sends a message from a thread that may block.
async fn send(state: Option<NotifyState<'static>>, status: &str) {
    let status = one_line(status);
    let sent = tokio::task::spawn_blocking(move || {
        let message: Vec<_> = [NotifyState::Status(&status)].into_iter().chain(state).collect();
        if let Err(error) = sd_notify::notify(&message) {
            tracing::warn!(%error, "this host's state cannot be reported to systemd (NOTIFY_SOCKET)");
        }
    });
    let _ = tokio::time::timeout(SEND_TIMEOUT, sent).await;
}

/// Shortens a status, and replaces its control characters by spaces. A status may quote another host, and systemd would
/// take each further line for an instruction.
fn one_line(status: &str) -> String {
    status.chars().take(STATUS_CHARS_MAX).map(|letter| if letter.is_control() { ' ' } else { letter }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_is_one_line_that_fits_into_a_message() {
        assert_eq!(one_line("refused\nMAINPID=1\0"), "refused MAINPID=1 ");
        assert!(one_line(&"𝄞".repeat(5000)).len() < 4000);
    }
}
