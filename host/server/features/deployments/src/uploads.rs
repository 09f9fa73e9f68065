//! Keeps the modules and the page of a revision that is not stored yet. The cluster removes an unused upload after some
//! minutes, and the dry runs on many machines may take hours.

use std::convert::Infallible;

use telegraft_directory::State;
use telegraft_ports::Digest;
use telegraft_proto::{
    Selector,
    internal::{PrefixUpload, directory_command::Body},
    v1::{Deployment, Revision},
};
use telegraft_server_cluster::requester::Requester;

/// Renews the revision's uploads whenever the cluster has retired them as unused, until this future is dropped. The
/// caller must be allowed to use them.
pub async fn keep_uploads_alive(requester: &Requester<'_>, revision: &Revision) -> Infallible {
    let deployment = revision.manifest.as_ref().and_then(|manifest| manifest.deployment.clone()).unwrap_or_default();
    loop {
        // A retired file is removed only after four times this interval, so a failed renewal is retried in time.
        tokio::time::sleep(requester.host.settings.requests.timeout_max / 2).await;
        let due = renewals(&requester.host.directory.current(), &deployment);
        for renewal in due {
            let _ = requester.change_directory(renewal).await;
        }
    }
}

/// The commands that let the retired files of a deployment count as just uploaded.
fn renewals(state: &State, Deployment { modules, page, .. }: &Deployment) -> Vec<Body> {
    // An upload is recorded for a prefix. The page has none of its own, so it takes that of the first module.
    let page = modules.first().map(|first| (&first.machines, page));
    let files = modules.iter().map(|module| (&module.machines, &module.digest)).chain(page);
    let due = files.filter_map(|(machines, digest)| {
        let digest = digest.parse::<Digest>().ok().filter(|one| state.has_module(one) && !state.offers_module(one))?;
        let machines = format!("{}*", Selector(machines).stem());
        Some(Body::NoteUpload(PrefixUpload { machines, digest: digest.0.to_vec().into() }))
    });
    due.collect()
}

#[cfg(test)]
mod tests {
    use telegraft_proto::{
        internal::{DirectoryState, RemoveModule, StoreModule},
        v1::DeployedModule,
    };

    use super::*;

    #[test]
    fn the_module_and_the_page_of_a_new_revision_leave_their_retirement() {
        let mut state = State::from(DirectoryState { cluster_id: "c".into(), ..DirectoryState::default() });
        let [module, page, other] = [1_u8, 2, 3].map(|byte| {
            let digest = Digest::of(&[byte]);
            let store = StoreModule { digest: digest.0.to_vec().into(), size: 1, offset: 0, data: vec![byte].into() };
            let retire = RemoveModule { digest: store.digest.clone(), retired: 0 };
            state.try_command(Body::StoreModule(store)).unwrap();
            state.try_command(Body::RemoveModule(retire)).unwrap();
            digest
        });
        let modules = vec![DeployedModule { machines: "shop".into(), digest: module.to_string() }];
        let deployment = Deployment { modules, page: page.to_string(), ..Deployment::default() };
        for renewal in renewals(&state, &deployment) {
            state.try_command(renewal).unwrap();
        }
        assert_eq!([module, page, other].map(|digest| state.offers_module(&digest)), [true, true, false]);
        assert!(renewals(&state, &deployment).is_empty());
    }
}
