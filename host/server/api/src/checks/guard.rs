//! The check that every call to the client port passes first. Owns the permission that each method needs.
//!
//! It authenticates the caller, and refuses one that lacks the method's permission for every machine, before the
//! request is read. A method about one machine checks again when it has read the machine's name.

use axum::{
    extract::{Request, State},
    middleware::Next,
    response::Response,
};
use telegraft_directory::Permission::{
    self, Access, Audit, Backup, Describe, Hosts, Inspect, Machines, Modules, Read, Repair, Restore, Sql, Write,
};
use telegraft_proto::MACHINE_METADATA;
use telegraft_server_access::{
    credentials::{Credentials, Purpose},
    guard::{AuthenticatedCaller, Guard},
    visitors::ProjectRequest,
    who::{Scope, Who},
};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::modules::descriptors;
use telegraft_server_transport::listen::Remote;

/// What a method needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Requirement {
    /// Nothing. Credentials are not examined.
    Public,
    /// Credentials that are valid, or none.
    Valid,
    /// A permission for the machine that is called. Nothing is audited.
    Call(Permission),
    /// A role for the machine in the metadata, whose module decides whether the call is a write or a read.
    OfModule,
    /// Like [`Self::Call`], for each call of a stream.
    Stream,
    /// `Read` or `Sql` for the machine, depending on the request.
    Watch,
    /// A permission for the machines that the request names, or that the reply shows.
    OfMachine(Permission),
    /// A permission for the whole cluster.
    OfCluster(Permission),
}

/// What a method of Telegraft's own API needs. `None` if there is no such method.
fn requirement_of_own_method(method: &str) -> Option<Requirement> {
    use Requirement::{OfCluster, OfMachine};
    Some(match method.split_once('/')? {
        ("Telegraft", "ClientRequest") => Requirement::Call(Write),
        ("Telegraft", "ClientQuery") => Requirement::Call(Read),
        ("Telegraft", "Locate") => Requirement::Call(Describe),
        ("Telegraft", "ClientStream") => Requirement::Stream,
        ("Modules", "Describe") => OfMachine(Describe),
        ("Modules", "List") | ("Machines", "List" | "Limits" | "History") | ("Cluster", "Status" | "Hosts") => {
            OfMachine(Inspect)
        }
        ("Modules", "Upload" | "Activate" | "DryRun" | "Rehearse" | "Rollback" | "Remove" | "Prune") => {
            OfMachine(Modules)
        }
        ("Machines", "Create" | "Drop" | "Rename" | "SetLimits" | "Snapshot" | "Shrink" | "Rebuild" | "Resume")
        | ("Machines", "SetReplicas")
        | ("Cluster", "TransferLeader") => OfMachine(Machines),
        ("Rollouts", "Start" | "Revert" | "Change") => OfMachine(Modules),
        // They show the rollouts for which the caller has `Inspect` or `Modules`.
        ("Rollouts", "Get" | "List") => OfMachine(Describe),
        ("Machines", "DefaultLimits") => OfCluster(Inspect),
        ("Machines", "SetDefaultLimits") => OfCluster(Machines),
        ("Alarms" | "Calls", "List") => OfMachine(Inspect),
        ("Alarms", "Change") | ("Calls", "Retry" | "Cancel" | "Release") => OfMachine(Machines),
        ("Machines", "Backup" | "Survivor" | "Salvage") => OfMachine(Backup),
        ("Machines", "Restore" | "BeginRestore" | "EndRestore" | "ListAwaited") => OfMachine(Restore),
        ("Machines", "Select") | ("Exports", "Export") => OfMachine(Sql),
        ("Data", "Change" | "DryRun" | "Progress" | "Import") => OfMachine(Repair),
        ("Cluster", "Init" | "ChangeHost" | "Balance" | "SetHealing") => OfCluster(Hosts),
        ("Events", "Watch" | "Live") => Requirement::Watch,
        ("Events", "Settings") => OfMachine(Inspect),
        ("Events", "Configure") => OfMachine(Machines),
        ("Monitor", "Logs" | "Replicas") => OfMachine(Inspect),
        ("Monitor", "Entries" | "Explain") => OfMachine(Sql),
        // Its lines need `inspect` or `sql`, and its failures `sql`.
        ("Monitor", "Journal") => OfMachine(Describe),
        ("Monitor", "Activity" | "Diagnose" | "Samples") => OfCluster(Inspect),
        ("Access", "WhoAmI") => Requirement::Valid,
        ("Access", "CreateToken" | "RotateToken" | "EndLogins" | "Set" | "Remove" | "List") => OfCluster(Access),
        // A webhook has hosts call any address, and sends a machine's events there.
        ("Webhooks", "Create" | "Update" | "Remove") => OfCluster(Access),
        ("Webhooks", "List") => OfCluster(Inspect),
        ("Settings", "Get" | "GetOfPrefix") => OfMachine(Inspect),
        ("Settings", "Change" | "ChangeOfPrefix" | "Wait") => OfMachine(Machines),
        ("Templates", "List") => OfMachine(Inspect),
        // Its module needs `modules`, and its other parts `machines`.
        ("Templates", "Set") => OfMachine(Describe),
        ("Templates", "Drop") => OfMachine(Machines),
        // A destination opens the hosts' network to a module.
        ("Destinations", "Allow" | "Remove") | ("Secrets", "Set" | "Remove" | "Reencrypt") => OfCluster(Access),
        ("Destinations" | "Secrets", "List") => OfCluster(Inspect),
        // A project makes methods public, and its pages may call the cluster.
        ("Projects", "Set" | "UploadPage" | "Deploy" | "Cancel") => OfCluster(Access),
        ("Projects", "List" | "Revisions" | "Drift") => OfCluster(Inspect),
        ("Records", "Save" | "Restore") => OfCluster(Access),
        // The stored keys decide who is an admin, and where backups go.
        ("Configuration", "Get" | "Change") => OfCluster(Access),
        ("Authorities", "Get") => OfCluster(Inspect),
        ("Authorities", "Profile") => OfMachine(Describe),
        // A host that enrolls gets the CAs and the keys of secrets, and a recovery file has them too.
        ("Authorities", "Rotate" | "Invite" | "CreateRecoveryFile" | "ActivateRecoveryFile") => OfCluster(Access),
        ("Access", "Audit") => OfCluster(Audit),
        _ => return None,
    })
}

/// What a caller needs in order to call the gRPC `path`. A path that is neither Telegraft's own, nor health or
/// reflection, is a method of a module.
fn requirement_of_path(path: &str) -> Requirement {
    match path.strip_prefix("/telegraft.v1.") {
        // A method that was forgotten above is only for admins.
        Some(method) => requirement_of_own_method(method).unwrap_or(Requirement::OfCluster(Access)),
        // Load balancers and orchestrators send no credentials.
        None if descriptors::is_health(path) => Requirement::Public,
        // The list names the services of all machines.
        None if path == "/grpc.health.v1.Health/List" => Requirement::OfCluster(Inspect),
        None if descriptors::is_reflection(path) => Requirement::Call(Describe),
        None => Requirement::OfModule,
    }
}

/// Whether a gRPC path is that of a module's method.
pub fn is_method_of_module(path: &str) -> bool {
    requirement_of_path(path) == Requirement::OfModule
}

/// Whether a method operates or inspects the cluster. An application only calls modules, and reads their descriptions.
fn is_administration(requirement: Requirement, path: &str) -> bool {
    matches!(requirement, Requirement::OfMachine(_) | Requirement::OfCluster(_))
        && path != "/telegraft.v1.Modules/Describe"
}

/// The methods that show the state of hosts and replicas, and neither data nor logs.
const DIAGNOSIS_METHODS: [&str; 8] = [
    "Access/WhoAmI",
    "Authorities/Get",
    "Cluster/Hosts",
    "Cluster/Status",
    "Machines/List",
    "Monitor/Activity",
    "Monitor/Replicas",
    "Monitor/Samples",
];

fn purpose_of_path(path: &str) -> Purpose {
    let is_diagnosis = path.strip_prefix("/telegraft.v1.").is_some_and(|method| DIAGNOSIS_METHODS.contains(&method));
    if is_diagnosis { Purpose::Diagnosis } else { Purpose::Other }
}

/// Checks a call, and adds its caller, a [`Who`], to its extensions.
///
/// For a call that may become a subscription, this returns the credentials that this host has verified, so that the
/// stream can end when they do. Returns `None` for other calls, and if this host has not
/// examined any credentials.
pub async fn admit(guard: &Guard, request: &mut Request) -> Result<Option<AuthenticatedCaller>, Refusal> {
    let requirement = requirement_of_path(request.uri().path());
    if requirement == Requirement::Public {
        return Ok(None);
    }
    let mut proven = None;
    // A call has its caller already if another host has relayed it, or if this host makes it for a route or a
    // deployment.
    let who = if let Some(forwarded) = request.extensions_mut().get_mut::<Who>() {
        guard.confirm_roles(forwarded).await?;
        forwarded.clone()
    } else {
        let remote = request.extensions().get::<Remote>();
        let credentials = Credentials::from_request(request.headers(), remote.and_then(Remote::certificate_name));
        let is_application_call = matches!(
            requirement,
            Requirement::Call(_) | Requirement::OfModule | Requirement::Stream | Requirement::Watch
        );
        let is_under_access_rules = ProjectRequest::is_under_access_rules(request.extensions());
        if !guard.is_required() && !is_under_access_rules && credentials.is_empty() && is_application_call {
            return Ok(None);
        }
        let is_administration_through_project = request.extensions().get::<ProjectRequest>().is_some()
            && is_administration(requirement, request.uri().path());
        let purpose = purpose_of_path(request.uri().path());
        let mut who = guard.authenticate_for(purpose, &credentials, remote.map(Remote::address)).await?;
        if is_administration_through_project && who.identity().is_none() {
            let message = "under a project's domain, this call needs a token (`authorization: Bearer TOKEN`) or a client \
                           certificate, even on an open host";
            return Err(Refusal::new(Cause::Unauthenticated, message));
        }
        if is_under_access_rules || is_administration_through_project {
            who = guard.require_permissions(who).await?;
        }
        if requirement == Requirement::Stream {
            let renewal = guard.stream_credentials(credentials, request.extensions());
            request.extensions_mut().insert(renewal);
        } else if matches!(requirement, Requirement::OfModule | Requirement::Watch) {
            proven = Some(guard.remember_caller(credentials, who.clone()));
        }
        request.extensions_mut().insert(who.clone());
        who
    };
    let (permission, scope) = match requirement {
        Requirement::Public | Requirement::Valid => return Ok(None),
        Requirement::OfModule => {
            let machine = request.headers().get(MACHINE_METADATA).and_then(|name| name.to_str().ok());
            (Describe, Scope::Machine(machine.unwrap_or_default()))
        }
        Requirement::Stream | Requirement::Watch => (Describe, Scope::Any),
        Requirement::Call(permission) | Requirement::OfMachine(permission) => (permission, Scope::Any),
        Requirement::OfCluster(permission) => (permission, Scope::Cluster),
    };
    guard.check(&who, permission, scope).map(|()| proven)
}

/// Checks a call to a host that has no directory yet.
pub async fn without_cluster(
    State(guard): State<Guard>,
    mut request: Request,
    next: Next,
) -> Result<Response, Refusal> {
    let credentials = Credentials::from_request(request.headers(), None);
    if guard.is_founder(&credentials) {
        return Ok(next.run(request).await);
    }
    let has_token = credentials.has_cluster_token();
    match admit(&guard, &mut request).await {
        // Created tokens are in the directory, so this host cannot check one. Its holder must not conclude that it is
        // wrong.
        Err(_) if guard.is_required() && has_token => Err(Refusal::new(
            Cause::NoCluster,
            "this host is starting or belongs to no cluster yet, so it knows only the admins in its configuration",
        )),
        Err(refusal) if guard.is_required() => Err(refusal),
        _ => Ok(next.run(request).await),
    }
}

#[cfg(test)]
mod tests {
    use prost_reflect::DescriptorPool;

    use super::*;

    #[test]
    fn a_diagnosis_needs_no_more_than_the_permission_to_inspect() {
        let allowed = [Requirement::Valid, Requirement::OfMachine(Inspect), Requirement::OfCluster(Inspect)];
        for method in DIAGNOSIS_METHODS {
            assert!(allowed.contains(&requirement_of_own_method(method).unwrap()), "{method}");
        }
        assert_eq!(purpose_of_path("/telegraft.v1.Monitor/Logs"), Purpose::Other);
    }

    #[test]
    fn every_method_has_a_need() {
        let pool = DescriptorPool::decode(telegraft_proto::v1::FILE_DESCRIPTOR_SET).unwrap();
        for method in pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()) {
            let name = format!("{}/{}", method.parent_service().name(), method.name());
            assert!(requirement_of_own_method(&name).is_some(), "{name}");
        }
        assert_eq!(requirement_of_path("/telegraft.v1.Cluster/Later"), Requirement::OfCluster(Access));
        assert_eq!(requirement_of_path("/grpc.health.v1.Health/Other"), Requirement::OfModule);
    }
}
