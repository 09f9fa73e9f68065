//! Errors in Connect's form: an HTTP status, and a JSON object with the code, the message and the details of the gRPC
//! status.

use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD};
use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::Full;
use prost::Message as _;
use prost_reflect::DescriptorPool;
use serde_json::{Value, json};
use telegraft_server_base::refusal::{AppliedStatus, Cause, Refusal};
use telegraft_server_cluster::modules::{descriptors, json::to_json};
use telegraft_server_member::calling::refusals;
use tonic::{Code, Status, body::Body};

/// Connect's name and HTTP status for each gRPC code ("Error Codes" in the protocol's reference).
const CODES: [(Code, &str, u16); 16] = [
    (Code::Cancelled, "canceled", 499),
    (Code::Unknown, "unknown", 500),
    (Code::InvalidArgument, "invalid_argument", 400),
    (Code::DeadlineExceeded, "deadline_exceeded", 504),
    (Code::NotFound, "not_found", 404),
    (Code::AlreadyExists, "already_exists", 409),
    (Code::PermissionDenied, "permission_denied", 403),
    (Code::ResourceExhausted, "resource_exhausted", 429),
    (Code::FailedPrecondition, "failed_precondition", 400),
    (Code::Aborted, "aborted", 409),
    (Code::OutOfRange, "out_of_range", 400),
    (Code::Unimplemented, "unimplemented", 501),
    (Code::Internal, "internal", 500),
    (Code::Unavailable, "unavailable", 503),
    (Code::DataLoss, "data_loss", 500),
    (Code::Unauthenticated, "unauthenticated", 401),
];

fn connect_code(code: Code) -> (&'static str, StatusCode) {
    let (name, http) = CODES.iter().find(|row| row.0 == code).map_or(("unknown", 500), |row| (row.1, row.2));
    (name, StatusCode::from_u16(http).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR))
}

/// A failed request.
#[derive(Clone, Debug)]
pub struct Failure {
    /// What a gRPC client would get.
    pub status: Status,
    http: StatusCode,
    /// The types of the module's own details, if they are known.
    module_types: Option<DescriptorPool>,
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self { http: connect_code(status.code()).1, status, module_types: None }
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        Status::from(refusal).into()
    }
}

impl Failure {
    /// The failure of an invalid request for whose mistake HTTP has a status of its own.
    pub fn with_http_status(http: StatusCode, message: impl Into<String>) -> Self {
        Self { status: Refusal::bad_call(message).into(), http, module_types: None }
    }

    /// The same failure of an invalid request, for a mistake that was noticed only after the call had begun.
    pub fn after_call_began(self) -> Self {
        let refusal = Refusal::bad_call(self.status.message().to_owned()).with_applied(AppliedStatus::Unknown);
        Self { status: refusal.into(), ..self }
    }

    /// The failure as Connect reports it. To Connect, a wrong HTTP method or content type is no call, and has no code
    /// of its own.
    pub fn for_connect(self) -> Self {
        if !matches!(self.http, StatusCode::METHOD_NOT_ALLOWED | StatusCode::UNSUPPORTED_MEDIA_TYPE) {
            return self;
        }
        let details = Bytes::copy_from_slice(self.status.details());
        Self { status: Status::with_details(Code::Unknown, self.status.message(), details), ..self }
    }

    /// The failure of a call whose method this host does not know. If no other host serves the method either, it has
    /// the HTTP status of any unknown path.
    pub fn of_unknown_method(self) -> Self {
        let is_not_served = refusals::from_status(&self.status).cause == Cause::NotServed;
        if is_not_served { Self { http: StatusCode::NOT_FOUND, ..self } } else { self }
    }

    /// The failure with the types of its module, so that [`Self::to_json`] can show the module's details.
    pub fn with_module_types(self, module_types: Option<DescriptorPool>) -> Self {
        Self { module_types, ..self }
    }

    /// The failure without its details, which may have the addresses of hosts.
    pub fn without_details(self) -> Self {
        Self { status: Status::new(self.status.code(), self.status.message()), ..self }
    }

    /// Whether the request's content type does not fit its method.
    pub fn is_wrong_content_type(&self) -> bool {
        self.http == StatusCode::UNSUPPORTED_MEDIA_TYPE
    }

    /// The error as JSON. Each detail is there as bytes for programs, and under `debug` for people.
    pub fn to_json(&self) -> Value {
        let details = tonic_types::pb::Status::decode(self.status.details()).unwrap_or_default().details;
        let details = details.iter().map(|detail| {
            let name = detail.type_url.rsplit('/').next().unwrap_or_default();
            let mut json = json!({"type": name, "value": STANDARD_NO_PAD.encode(&detail.value)});
            if let Some(debug) = self.detail_as_json(name, &detail.value) {
                json["debug"] = debug;
            }
            json
        });
        let details: Vec<Value> = details.collect();
        json!({"code": connect_code(self.status.code()).0, "message": self.status.message(), "details": details})
    }

    /// A detail as JSON. `None` if its type is unknown, or its bytes are not of that type.
    fn detail_as_json(&self, type_name: &str, value: &[u8]) -> Option<Value> {
        let message = if type_name.starts_with("google.rpc.") {
            descriptors::POOL.get_message_by_name(type_name)?
        } else {
            self.module_types.as_ref()?.get_message_by_name(type_name)?
        };
        serde_json::from_slice(&to_json(message, Bytes::copy_from_slice(value)).ok()?).ok()
    }

    /// The response to a unary request.
    pub fn into_response(self) -> Response<Body> {
        let mut response = response("application/json", Body::new(Full::new(Bytes::from(self.to_json().to_string()))));
        *response.status_mut() = self.http;
        let (name, value) = match self.http {
            StatusCode::METHOD_NOT_ALLOWED => ("allow", "POST"),
            StatusCode::UNSUPPORTED_MEDIA_TYPE => ("accept-post", "application/json, application/proto"),
            StatusCode::UNAUTHORIZED => ("www-authenticate", "Bearer"),
            _ => return response,
        };
        response.headers_mut().insert(name, HeaderValue::from_static(value));
        response
    }
}

/// A response that no cache keeps, since a machine's data changes, and that no browser takes for a script or a page.
pub fn response(content_type: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Tells nginx to pass on each part of a response at once. By default it collects them, so that no event would arrive.
pub fn unbuffered(mut response: Response<Body>) -> Response<Body> {
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}
