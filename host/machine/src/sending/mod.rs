//! The decisions of the leader that sends a machine's calls, without I/O and without a clock. A host drives them with
//! sockets and timers, and a simulator with its own.
//!
//! A driver gets a [`Sender`](sender::Sender) from [`MachineReader::sender`](crate::MachineReader::sender) for each
//! term in which it leads a machine that is not held. It passes on the machine's changes, asks for
//! [`Task`](sender::Task)s, and reports how each has ended. Nothing that a sender knows is needed for safety: the
//! entries of both machines decide what counts.
//!
//! A call of another machine goes through these terms. All calls of one name form a *stream*, which the receiver
//! applies in order, and each call once. The stream's *route*, which is in the sender's log, says which group receives
//! it. The leader queues the calls in a *lane*, and sends a batch of them as a *shipment*. In the receiver's log, each
//! call becomes an entry, a *delivery*. Its outcome returns as a *result*, which an entry in the sender's log records.
//!
//! | file | owns |
//! |---|---|
//! | `slot`, `ready_queue` | a call that may have to be read; which destination is served next |
//! | `attempt`, `retries` | how an attempt has ended; whether and when another one follows, also for webhooks |
//! | `results` | the results that wait for their entries |
//! | `parts` | the responses that are passed on in parts |
//! | `requests` | HTTP calls: their outcomes, their limits, and servers that are down |
//! | `shipment` | one batch for another machine: what is done with it, its entries there, and what their outcomes mean |
//! | `dropping` | which machine a drop removes, if any |
//! | `lanes` | the calls of each machine's name, in their order |
//! | `sender` | all of these together |

pub(crate) mod attempt;
pub(crate) mod dropping;
pub(crate) mod lanes;
mod parts;
mod ready_queue;
pub(crate) mod requests;
pub(crate) mod results;
pub(crate) mod retries;
pub(crate) mod sender;
pub(crate) mod shipment;
pub(crate) mod slot;
