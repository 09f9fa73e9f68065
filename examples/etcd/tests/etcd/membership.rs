//! The calls with which clients discover the cluster.

use guest_etcd::proto::*;
use telegraft_guest::FailureCode;

use crate::client::*;

#[test]
fn the_only_member_is_the_leader_and_has_the_urls_of_the_setting() {
    let mut etcd = Etcd::new();
    etcd.machine.set_setting("client_urls", "http://a:7400, http://b:7400");
    let listed: MemberListResponse =
        etcd.machine.query("etcdserverpb.Cluster/MemberList", &MemberListRequest {}).unwrap();
    let status: StatusResponse = etcd.machine.query("etcdserverpb.Maintenance/Status", &StatusRequest {}).unwrap();
    assert_eq!(listed.members.iter().map(|member| member.id).collect::<Vec<_>>(), [status.leader]);
    assert_eq!(listed.members[0].client_urls, ["http://a:7400", "http://b:7400"]);
}

#[test]
fn alarms_can_only_be_listed() {
    let etcd = Etcd::new();
    let call = |action| etcd.machine.query::<AlarmResponse>("etcdserverpb.Maintenance/Alarm", &AlarmRequest { action });
    assert_eq!(call(0).unwrap().header.unwrap().revision, 1);
    assert_eq!(call(1).unwrap_err().code, FailureCode::Unimplemented);
}
