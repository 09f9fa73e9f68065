//! Names of HTTP calls, and their cancellation. In a component this does not go through `Output`, so that only a module
//! that uses it imports `cancellation`, also in a build without optimization.

use crate::{Command, HttpRequest};

/// The header by which a request tells the host its name. It is not sent.
pub(crate) const NAME_HEADER: &str = "telegraft-call-name";

impl HttpRequest {
    /// Gives the call a name of 1 to 256 bytes, for [`Command::cancel_call`]. The server does not get the name.
    pub fn with_name(mut self, name: impl Into<String>) -> Self {
        self.headers.retain(|header| header.name != NAME_HEADER);
        self.with_header(NAME_HEADER, name)
    }
}

impl Command<'_> {
    /// Ends the pending HTTP calls with this [name](HttpRequest::with_name), if this write succeeds. The host closes
    /// their connections, and makes no further attempt. Each handler gets the error `CANCELLED` in a later write.
    /// Without such a call, nothing happens.
    pub fn cancel_call(&self, name: &str) {
        #[cfg(target_family = "wasm")]
        crate::bindings::telegraft::machine::cancellation::cancel_call(name);
        #[cfg(not(target_family = "wasm"))]
        self.output(crate::output::Output::CancelCall { name });
    }
}
