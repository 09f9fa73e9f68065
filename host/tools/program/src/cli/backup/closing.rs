//! Closes an open cluster before it gets the machines of a closed one. The restore continues with a token of its own,
//! because its user may have none that the cluster accepts. A restore without records cannot close the cluster, and is
//! refused if strangers could reach it.

use telegraft_cli_base::{connect::Connection, failure::Failure, operation::Operation, streams::stderr_line, token};
use telegraft_conditions::kinds::security::HOST_EXPOSED;
use telegraft_directory::ADMIN_ROLE;
use telegraft_proto::{
    internal::ClusterRecords,
    v1::{GetIdentity, NewToken, access_entry::Kind},
};

use super::records::RecordsReport;
use crate::cli::access;

/// The name of the restore's token. It is always the same, so that a later attempt finds that of a killed one.
const TOKEN_NAME: &str = "telegraft-restore";
/// The lifetime of that token, in seconds. It only matters if the command is killed.
const TOKEN_LIFETIME_S: u64 = 7 * 24 * 3600;

/// Whether the connected host permits everything to everyone.
async fn is_open(connection: &Connection) -> Result<bool, Failure> {
    let identity = connection.access().who_am_i(connection.request(GetIdentity {})).await;
    Ok(identity.map_err(|status| Failure::from_read_status("the check of access control", &status))?.get_ref().open)
}

/// Checks that the cluster may get the machines of a closed one without its records. `closing_command` is the restore
/// with the records.
///
/// # Errors
///
/// Fails if the connected host is open and reports that its network can reach it, or if it does not answer.
pub async fn refuse_if_exposed(connection: &Connection, closing_command: &str) -> Result<(), Failure> {
    if !is_open(connection).await? {
        return Ok(());
    }
    let reply = connection.status(false).await;
    let host = reply.map_err(|status| Failure::from_read_status("the check of access control", &status))?;
    if !host.conditions.iter().flat_map(|list| &list.conditions).any(|condition| condition.kind == HOST_EXPOSED.name) {
        return Ok(());
    }
    Err(Failure::refused(format!(
        "the backup is of a cluster with access control, and this cluster is open to anyone on its network, so no \
         machine was restored\n  what to do: restore the tokens too, which closes this cluster: `{closing_command}`. \
         To do without them, first close this cluster (docs/operating/access.md), and leave --records out. Or restore \
         into a cluster on loopback, such as that of `telegraft dev`"
    )))
}

/// Restores the records `closing`, which turn access control on, if the cluster is open. Returns whether it was.
///
/// # Errors
///
/// Returns the cluster's refusal. Also fails if the token could not be sent.
pub async fn close_if_open(
    connection: &Connection,
    closing: &ClusterRecords,
    replace: bool,
    report: &mut RecordsReport,
) -> Result<bool, Failure> {
    if !is_open(connection).await? {
        return Ok(false);
    }
    token::check_route(&connection.address).map_err(Failure::usage)?;
    revoke_token(connection).await;
    let request =
        NewToken { name: TOKEN_NAME.to_owned(), grants: vec![ADMIN_ROLE.to_owned()], valid_s: TOKEN_LIFETIME_S };
    let creation = Operation::repeatable("creating the restore's token");
    let created = creation.run(connection.access().create_token(connection.request(request))).await?;
    token::replace(&created.token)?;
    report.send(connection, closing, replace).await?;
    stderr_line(
        "note: the backup is of a cluster with access control. Further commands need a token of that cluster, or that of \
         the hosts' `access.admin_token_file`",
    );
    Ok(true)
}

/// Revokes the token of this restore or of an earlier attempt, if there is one.
pub async fn revoke_token(connection: &Connection) {
    let tokens = access::list(connection, Kind::Token).await.unwrap_or_default();
    if tokens.iter().any(|token| token.name == TOKEN_NAME) {
        // After a failure, the token expires unused: only the process that has created it knows its secret.
        let _ = access::remove(connection, Kind::Token, TOKEN_NAME).await;
    }
}
