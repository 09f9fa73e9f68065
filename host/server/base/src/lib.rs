//! What every part of a host uses. Knows neither groups nor machines.
//!
//! | module | owns |
//! |---|---|
//! | `refusal`, `status` | why a call is not carried out; that as a gRPC status |
//! | `process` | faults, signals, systemd, priorities, pauses between attempts, and files that are read again |
//! | `admission` | the bounds against overload |
//! | `disk` | free space, the diagnosis of a failing disk, and small durable files |
//! | `telemetry` | what records metrics, traces and the log |

#![deny(unsafe_code)]

pub mod admission;
pub mod disk;
pub mod process;
pub mod refusal;
pub mod status;
pub mod telemetry;
