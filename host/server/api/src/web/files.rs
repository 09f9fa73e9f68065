//! Uploads and downloads of a project's files. A user may upload a file if the user may write to its machine, and the
//! machine's module allows that file.

use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt as _;
use http::{Method, Request, Response, StatusCode, header, request::Parts};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use serde_json::{Value, json};
use telegraft_directory::Permission;
use telegraft_ports::sizes::format_size;
use telegraft_proto::{MACHINE_METADATA, Selector, internal::CommitFile, v1::Project};
use telegraft_server_access::{credentials::Credentials, who::Scope};
use telegraft_server_base::refusal::Refusal;
use telegraft_server_files::{
    TransferError, download,
    upload::{Upload, UploadBody},
};
use telegraft_server_member::host::confirmations::ConfirmedDirectory;
use telegraft_server_transport::listen::Remote;
use telegraft_site::files::UploadRequest;
use tonic::{Code, Status, body::Body};

use super::{
    bridge::GrpcBridge,
    browsers::OriginPolicy,
    connect,
    failure::{Failure, response, unbuffered},
    methods::Methods,
    routes::RouteServer,
};
use crate::codec::metadata::CONSISTENCY;

/// The message for a machine that is missing, and for one that takes no files. It is the same for both, so that it does
/// not reveal which machines exist.
const NO_MACHINE: &str = "the project has no machine of this name that takes files. An upload creates no machine: if a \
                          template creates it at the first write, send a write first";

impl From<TransferError> for Failure {
    fn from(failed: TransferError) -> Self {
        let code = match failed {
            TransferError::Refused(refusal) => return refusal.into(),
            TransferError::BadLink => Code::PermissionDenied,
            TransferError::Gone => Code::NotFound,
            TransferError::Busy | TransferError::Storage(_) => Code::Unavailable,
            TransferError::BrokeOff => Code::Aborted,
            TransferError::TooSlow => Code::DeadlineExceeded,
            TransferError::OverQuota(..) | TransferError::TooMany => Code::ResourceExhausted,
        };
        Status::new(code, failed.to_string()).into()
    }
}

/// An upload or a download.
pub struct FileTransfer<'t> {
    pub routes: &'t RouteServer,
    pub browsers: &'t OriginPolicy,
    pub methods: &'t Arc<Methods>,
    pub inside: GrpcBridge,
    pub directory: ConfirmedDirectory,
    /// The name of the project whose domain was asked.
    pub project: &'t str,
}

impl FileTransfer<'_> {
    /// Answers a POST of a file, or a request for a link.
    pub async fn answer(self, request: Request<Body>) -> Result<Response<Body>, Failure> {
        let (head, body) = request.into_parts();
        let project = self.directory.project(self.project).unwrap_or_default();
        if head.method != Method::POST {
            let RouteServer { features, machines, .. } = self.routes;
            let download = download::answer(&features.files, machines, &self.directory, &project, &head).await?;
            return Ok(unbuffered(download.map(|content| Body::new(StreamBody::new(content.map_ok(Frame::data))))));
        }
        let body = UploadBody::new(body);
        // Unless the file is stored, the response is ready before the body has been read.
        let early_response = match self.admit(project, &head).await {
            Err(failure) => Err(failure),
            Ok((_, verdict)) if verdict.status() != StatusCode::OK => Ok(verdict),
            Ok((upload, _)) if upload.offer.is_check => {
                upload.check_quota().await?;
                Ok(response("application/json", body_of(&json!({}))))
            }
            Ok((upload, _)) => {
                let name = upload.offer.name.clone();
                let CommitFile { id, size, content_type, sha256, .. } = upload.run(body).await?;
                let file = json!({ "id": id, "name": name, "type": content_type, "size": size, "sha256": sha256 });
                return Ok(response("application/json", body_of(&file)));
            }
        };
        body.linger();
        early_response
    }

    /// Checks an upload, and asks the module whether it allows it. Returns the upload with the module's response, which
    /// is a refusal unless its status is 200.
    async fn admit(&self, project: Project, head: &Parts) -> Result<(Upload, Response<Body>), Failure> {
        let RouteServer { features, machines, guard, .. } = self.routes;
        self.browsers.check(&Request::from_parts(head.clone(), ()), Some(&self.directory))?;
        let offer = UploadRequest::read(head).map_err(|(status, why)| Failure::with_http_status(status, why))?;
        let remote = head.extensions.get::<Remote>();
        let credentials = Credentials::from_request(&head.headers, remote.and_then(Remote::certificate_name));
        let who = guard.authenticate(&credentials, remote.map(Remote::address)).await?;
        let who = guard.apply_project_rules(who, &head.extensions).await?;
        guard.check(&who, Permission::Write, Scope::Machine(&offer.machine))?;
        let storage = project.current.as_ref().and_then(|served| served.files.clone()).unwrap_or_default();
        let unknown = || Status::not_found(NO_MACHINE);
        let narrowest = (storage.allow.iter().filter(|one| Selector(&one.machines).covers(&offer.machine)))
            .max_by_key(|one| (one.machines == offer.machine, one.machines.len()));
        let method = &narrowest.ok_or_else(unknown)?.method;
        if offer.size > storage.size_max {
            let message =
                format!("the file has {} bytes, and the limit is {}", offer.size, format_size(storage.size_max));
            return Err(Failure::with_http_status(StatusCode::PAYLOAD_TOO_LARGE, message));
        }
        let record = machines
            .directory
            .state_after_lookup(&offer.machine)
            .await
            .machine(&offer.machine)
            .cloned()
            .ok_or_else(unknown)?;
        let call = permission_call(head, method, &offer)?;
        let verdict = connect::answer(self.inside.clone(), self.methods.clone(), call).await;
        let actor = who.identity().and_then(|identity| identity.actor.as_ref());
        let uploader = actor.map(|actor| actor.principal.clone()).unwrap_or_default();
        let files = features.files.clone();
        let machines = machines.clone();
        Ok((Upload { files, machines, project, storage, record, uploader, offer }, verdict))
    }
}

/// The call that asks a module's method whether it allows an upload. Of the upload's headers it has only the
/// credentials.
fn permission_call(head: &Parts, method: &str, offer: &UploadRequest) -> Result<Request<Body>, Refusal> {
    let mut call = Request::post(format!("/{method}"))
        .header(header::CONTENT_TYPE, "application/json")
        .header(MACHINE_METADATA, offer.machine.as_str())
        .header(CONSISTENCY, "linearizable");
    for token in head.headers.get_all(header::AUTHORIZATION) {
        call = call.header(header::AUTHORIZATION, token);
    }
    if let Some(remote) = head.extensions.get::<Remote>() {
        call = call.extension(remote.clone());
    }
    call.body(body_of(&json!({ "name": offer.name, "type": offer.content_type, "size": offer.size })))
        .map_err(|error| Refusal::defect("an upload's call cannot be made").caused_by(error))
}

fn body_of(value: &Value) -> Body {
    Body::new(Full::new(Bytes::from(value.to_string())))
}
