//! What clients ask about the cluster before they use it: its members, its version and its health.

use telegraft_guest::{Failure, Query};

use crate::{
    proto::{AlarmRequest, AlarmResponse, Member, MemberListResponse, StatusResponse},
    revisions::{MEMBER_ID, RAFT_TERM, Revisions},
};

/// The release of etcd that the module claims to be. Kubernetes relies on progress requests only from this one on.
const ETCD_VERSION: &str = "3.5.13";

/// The module setting with the hosts' URLs, separated by commas, for clients that discover their endpoints.
const CLIENT_URLS_SETTING: &str = "client_urls";

/// The `action` of an [`AlarmRequest`] that only lists the alarms.
const LIST_ACTION: i32 = 0;

pub(crate) fn members(query: &Query<'_>) -> Result<MemberListResponse, Failure> {
    let setting = query.setting(CLIENT_URLS_SETTING).unwrap_or_default();
    let client_urls = setting.split(',').map(str::trim).filter(|url| !url.is_empty()).map(str::to_owned).collect();
    let member = Member { id: MEMBER_ID, name: "telegraft".to_owned(), client_urls };
    Ok(MemberListResponse { header: Revisions::load(query)?.header(), members: vec![member] })
}

pub(crate) fn status(query: &Query<'_>) -> Result<StatusResponse, Failure> {
    Ok(StatusResponse {
        header: Revisions::load(query)?.header(),
        version: ETCD_VERSION.to_owned(),
        leader: MEMBER_ID,
        raft_index: query.index(),
        raft_term: RAFT_TERM,
        raft_applied_index: query.index(),
    })
}

pub(crate) fn alarms(query: &Query<'_>, request: AlarmRequest) -> Result<AlarmResponse, Failure> {
    if request.action != LIST_ACTION {
        return Err(Failure::unimplemented("this module cannot raise or clear etcd's alarms"));
    }
    Ok(AlarmResponse { header: Revisions::load(query)?.header() })
}
