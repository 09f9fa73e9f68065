//! [`Attempt`]: how one attempt of an HTTP request has ended.

use telegraft_proto::v1::HttpResponse;

/// How an attempt of a request has ended. The texts are for people.
#[derive(Clone, Debug)]
pub enum Attempt {
    /// The server has responded, and asks for a pause of so many microseconds, or 0.
    Responded(HttpResponse, u64),
    /// Nothing was sent, and another attempt would be refused too.
    Refused(String),
    /// Nothing was sent, because of this host's condition. The attempt does not count.
    Postponed(String),
    /// Nothing was sent, because there is no connection.
    NotConnected(String),
    /// The connection broke.
    Broken(String),
    /// The time of the attempt has passed.
    TimedOut(String),
    /// The response exceeds a bound.
    TooLarge(String),
}

impl Attempt {
    /// The failure of an attempt that has got this status, and was asked for a pause of so many microseconds, or 0.
    #[must_use]
    pub fn describe_status(status: u32, retry_after_us: u64) -> String {
        match retry_after_us / 1_000_000 {
            0 => format!("the server has answered with the status {status}"),
            seconds => format!("the server has answered with the status {status}, and a Retry-After of {seconds} s"),
        }
    }
}
