//! A module whose only method returns its request, without SQL. `telegraft bench etcd` measures it as the floor under
//! reads.

#![deny(unsafe_code)]

mod proto {
    telegraft_guest::include_proto!("echo.v1");
}

use proto::{Echo, EchoService, Text};
use telegraft_guest::{Failure, Query};

/// The echo module.
pub struct EchoModule;

impl Echo for EchoModule {
    fn read(_: &Query<'_>, request: Text) -> Result<Text, Failure> {
        Ok(request)
    }
}

telegraft_guest::module!(EchoModule { name: "echo", migrations: &[], services: [EchoService] });
