//! A module's native tests: [`TestMachine`], and what it keeps of calls, events, alarms and streams.

mod answering_reads;
mod calls;
mod live;
mod machine;
mod streams;
#[cfg(test)]
mod tests;
mod waiting;

pub(crate) use self::machine::{NetworkMachine, START_US, micros};
pub use self::{
    calls::{FailedHandler, PendingCall},
    live::{Event, PendingAlarm, Subscriber},
    machine::TestMachine,
    streams::TestStream,
    waiting::StartedCall,
};
