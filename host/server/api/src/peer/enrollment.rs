//! `telegraft.internal.v1.Enrollment`, and the rule that separates it from all other calls on the peer port.

use telegraft_proto::internal::{EnrollReply, EnrollRequest, enrollment_server::Enrollment};
use telegraft_server_authorities::enrollments;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_transport::listen::Remote;
use tonic::{Request, Response, Status};

use crate::services::Services;

/// The path of the only method.
pub const ENROLL_PATH: &str = "/telegraft.internal.v1.Enrollment/Enroll";
/// Maximum size of a request, in bytes.
pub const REQUEST_BYTES_MAX: usize = 4 << 10;

/// Whether a call on the peer port is an enrollment.
///
/// # Errors
///
/// Refuses any other call on a connection for enrollments, whose caller has no certificate. Also refuses an enrollment
/// on any other connection, which may lack TLS.
pub fn is_enrollment<B>(request: &http::Request<B>) -> Result<bool, Refusal> {
    let is_enrollment_connection = request.extensions().get::<Remote>().is_some_and(Remote::is_enrollment);
    if is_enrollment_connection != (request.uri().path() == ENROLL_PATH) {
        return Err(wrong_connection());
    }
    Ok(is_enrollment_connection)
}

fn wrong_connection() -> Refusal {
    Refusal::new(Cause::NoMember, "hosts enroll on connections of their own, which serve nothing else")
}

#[tonic::async_trait]
impl Enrollment for Services {
    async fn enroll(&self, request: Request<EnrollRequest>) -> Result<Response<EnrollReply>, Status> {
        // A peer port without TLS has no check before its calls.
        let remote = request.extensions().get::<Remote>().filter(|remote| remote.is_enrollment());
        let caller = remote.ok_or_else(wrong_connection)?.address();
        let directory = &self.machines.directory;
        let reply = enrollments::enroll(directory, &self.features.authorities, request.into_inner(), caller).await?;
        Ok(Response::new(reply))
    }
}
