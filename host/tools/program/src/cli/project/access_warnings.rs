//! Warns before a deployment if the cluster admits other callers than the project's author has seen under `telegraft
//! dev`.

use telegraft_cli_base::{connect::Target, streams::stderr_line};
use telegraft_directory::Grant;
use telegraft_project::file::ProjectFile;
use telegraft_proto::v1::{CallerIdentity, GetIdentity};

/// Prints the warning, if there is one. If the host does not answer, the submission reports that later.
pub async fn print(target: &Target, file: &ProjectFile) {
    if file.sign_in.is_none() && file.page.is_none() && !opens_methods(file) {
        return;
    }
    let Ok(connection) = target.connect().await else { return };
    // Without its token, the command learns what a visitor may do.
    let mut request = connection.request(GetIdentity {});
    request.metadata_mut().remove("authorization");
    let Ok(visitor) = connection.access().who_am_i(request).await else { return };
    if let Some(warning) = warning(file, visitor.get_ref()) {
        stderr_line(format_args!("warning: {warning}"));
    }
}

fn opens_methods(file: &ProjectFile) -> bool {
    file.visitors.as_ref().is_some_and(|table| table.get_ref().methods.values().any(|names| !names.is_empty()))
}

fn warning(file: &ProjectFile, visitor: &CallerIdentity) -> Option<&'static str> {
    // An open host checks the calls under a project's domain only if the project has rules.
    if visitor.open && file.sign_in.is_none() && file.visitors.is_none() {
        return None;
    }
    // With both tables, `dev` has refused the same calls. Without sign-in, its page has called as a test user.
    let has_decided = opens_methods(file) || (file.visitors.is_some() && file.sign_in.is_some());
    let machines = file.machine_names();
    let is_for_project = |grant: &String| machines.iter().any(|name| Grant::split(grant).covers(name));
    // A client certificate still counts, and its grants say nothing about visitors.
    let admits_visitors = visitor.principal.is_empty() && visitor.grants.iter().any(is_for_project);
    (file.page.is_some() && !has_decided && !admits_visitors).then_some(
        "this cluster refuses the page's calls for visitors who have no token and have not signed in, although they \
         may work under `telegraft dev`. List what visitors may call under [visitors]: see docs/modules/visitors.md",
    )
}
