//! Log entries with any commands, applied to the directory. None may be a fault of the host, and the state must be the
//! same after a restart, and on a host that restores a snapshot of it.
#![no_main]

use std::{
    path::Path,
    sync::{Arc, Mutex},
};

use arbitrary::{Arbitrary, Result, Unstructured};
use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use prost::Message as _;
use telegraft_directory::{Directory, FEATURE_LEVEL, State, command};
use telegraft_fuzz::folder;
use telegraft_ports::{Digest, Machine as _};
use telegraft_proto::internal::{
    AccessRecord, AdmitHost, BalanceReplicas, CreateMachine, DirectoryState, DropMachine, DropWebhook, FoundCluster,
    HostRecord, RemoveAccess, RemoveModule, RenameMachine, ReportWebhooks, SetHold, SetHostState, Source, StoreModule,
    WebhookProgress, WebhookRecord, directory_command::Body,
};
use telegraft_raft::{Entry, EntryKind, Snapshot, SnapshotMeta};

/// The data of an entry.
#[derive(Debug)]
struct Data(Bytes);

impl<'a> Arbitrary<'a> for Data {
    fn arbitrary(u: &mut Unstructured<'a>) -> Result<Self> {
        if u.ratio(1, 16)? {
            return u.arbitrary().map(|bytes: Vec<u8>| Data(bytes.into()));
        }
        Ok(Data(command(body(u)?).encode_to_vec().into()))
    }
}

fn body(u: &mut Unstructured<'_>) -> Result<Body> {
    Ok(match u.int_in_range(0..=17)? {
        0 => {
            let hosts = (0..u.int_in_range(0..=3)?).map(|_| host(u)).collect::<Result<_>>()?;
            Body::FoundCluster(FoundCluster { cluster_id: u.arbitrary()?, name: name(u)?, hosts, founder: id(u)? })
        }
        1..=3 => Body::AdmitHost(AdmitHost { host: if u.ratio(15, 16)? { Some(host(u)?) } else { None } }),
        4 => Body::SetHostState(SetHostState {
            host_id: id(u)?,
            state: u.int_in_range(0..=5)?,
            active: u.arbitrary()?,
            replaces: u.arbitrary()?,
            ..SetHostState::default()
        }),
        5..=6 => creation(u)?,
        7 => Body::DropMachine(DropMachine { name: name(u)?, sealed: None, group: 0 }),
        8 => Body::RenameMachine(RenameMachine { name: name(u)?, to: name(u)?, replace: u.arbitrary()?, sealed: None }),
        9 | 10 => {
            let from = u.int_in_range(0..=MODULE.len())?;
            let to = u.int_in_range(0..=MODULE.len())?;
            let data = Bytes::from_static(MODULE.get(from..to).unwrap_or_default());
            let size = if u.ratio(7, 8)? { MODULE.len() as u64 } else { u.arbitrary()? };
            let offset = if u.ratio(7, 8)? { from as u64 } else { u.arbitrary()? };
            Body::StoreModule(StoreModule { digest: digest(u)?, size, offset, data })
        }
        11 => Body::RemoveModule(RemoveModule { digest: digest(u)?, retired: u.int_in_range(0..=16)? }),
        12 => Body::PutAccess(AccessRecord {
            kind: u.int_in_range(0..=5)?,
            name: name(u)?,
            grants: vec![text(u, &["admin", "read@a", "a@b*"])?],
            permissions: u
                .arbitrary::<bool>()?
                .then(|| text(u, &["read", "write"]))
                .into_iter()
                .collect::<Result<_>>()?,
            key: digest(u)?,
            expires_us: u.arbitrary()?,
            issued_us: u.arbitrary()?,
            ..AccessRecord::default()
        }),
        13 if u.arbitrary()? => Body::RotateToken(telegraft_proto::internal::RotateToken {
            name: name(u)?,
            key: digest(u)?,
            issued_us: u.arbitrary()?,
            valid_s: u.arbitrary()?,
            overlap_s: u.arbitrary()?,
            keeps_older: u.arbitrary()?,
        }),
        13 => Body::RemoveAccess(RemoveAccess { kind: u.int_in_range(0..=5)?, name: name(u)? }),
        14 if u.ratio(1, 3)? => logins(u)?,
        14 => Body::CreateWebhook(webhook(u)?),
        15 if u.arbitrary()? => restoration(u)?,
        15 if u.arbitrary()? => template(u)?,
        15 if u.arbitrary()? => rollout(u)?,
        15 => Body::DropWebhook(DropWebhook { name: name(u)? }),
        16 => Body::ReportWebhooks(ReportWebhooks { reports: vec![progress(u)?] }),
        _ if u.arbitrary()? => unfinished_restore(u)?,
        _ if u.arbitrary()? => Body::SetHold(SetHold { holds_new_machines: u.arbitrary()?, holds_all: u.arbitrary()? }),
        _ => Body::BalanceReplicas(BalanceReplicas {}),
    })
}

/// The beginning of a restore of many machines, or its end.
fn unfinished_restore(u: &mut Unstructured<'_>) -> Result<Body> {
    use telegraft_proto::internal::{BeginRestore, EndRestore};
    if u.ratio(1, 3)? {
        return Ok(Body::EndRestore(EndRestore { machines: text(u, &["", "*", "a"])?, records: u.arbitrary()? }));
    }
    Ok(Body::BeginRestore(BeginRestore {
        command: text(u, &["one", "two"])?,
        names: vec![name(u)?, name(u)?],
        awaits_records: u.arbitrary()?,
        replaces_through: id(u)?,
    }))
}

/// An ending of logins, or the project that it needs.
fn logins(u: &mut Unstructured<'_>) -> Result<Body> {
    use telegraft_proto::internal::{ChangeRules, EndLogins, LoginId, Rule, RuleKind};
    let name = text(u, &["a", "b"])?;
    if u.ratio(1, 4)? {
        let project = telegraft_proto::v1::Project { name: name.clone(), ..Default::default() }.encode_to_vec().into();
        let kind = RuleKind::Project.into();
        let put = vec![Rule { name, project, ..Rule::default() }];
        return Ok(Body::ChangeRules(ChangeRules { kind, machines: "*".into(), put, ..ChangeRules::default() }));
    }
    let only = if u.arbitrary()? { Some(LoginId { index: id(u)?, random: id(u)? }) } else { None };
    let principal = text(u, &["", "ada", "bob"])?;
    Ok(Body::EndLogins(EndLogins { project: name, principal, only, time_us: u.arbitrary()? }))
}

fn restoration(u: &mut Unstructured<'_>) -> Result<Body> {
    let mut records = telegraft_proto::internal::RestoreRecords {
        replace: u.arbitrary()?,
        is_foreign: u.arbitrary()?,
        ..Default::default()
    };
    match body(u)? {
        Body::PutAccess(record) => records.access.push(AccessRecord { old_key: digest(u)?, ..record }),
        Body::CreateWebhook(webhook) => (records.webhook, records.positions) = (Some(webhook), vec![progress(u)?]),
        _ => {}
    }
    Ok(Body::RestoreRecords(records))
}

fn creation(u: &mut Unstructured<'_>) -> Result<Body> {
    let name = name(u)?;
    let replicas = u.int_in_range(0..=6)?;
    let founder = id(u)?;
    let restored = if founder == 0 { String::new() } else { u.arbitrary()? };
    let (down, by_write, own_module, alarm_hold) = u.arbitrary()?;
    let source =
        u.arbitrary::<Option<_>>()?.map(|(origin, index, holds_incoming)| Source { origin, index, holds_incoming });
    let former_names = vec![self::name(u)?];
    Ok(Body::CreateMachine(CreateMachine {
        name,
        replicas,
        founder,
        restored,
        down,
        by_write,
        own_module,
        alarm_hold,
        source,
        former_names,
        asked_us: 0,
        asked_by: 0,
    }))
}

fn webhook(u: &mut Unstructured<'_>) -> Result<WebhookRecord> {
    Ok(WebhookRecord {
        name: name(u)?,
        group: id(u)?,
        url: text(u, &["http://a/b"])?,
        shown_url: text(u, &["http://a/"])?,
        topics: vec![name(u)?],
        prefixes: vec![name(u)?],
        secret: digest(u)?,
        progress: u.arbitrary::<bool>()?.then(|| progress(u)).transpose()?,
        origin: name(u)?,
        machines: text(u, &["", "*", "a*"])?,
        ..WebhookRecord::default()
    })
}

fn template(u: &mut Unstructured<'_>) -> Result<Body> {
    use telegraft_proto::internal::{ChangeTemplate, ClusterModule, DropTemplate, Limits};
    let machines = format!("{}*", name(u)?);
    let limits = |rows: Option<u64>| rows.map(|rows| Limits { rows, ..Limits::default() });
    if u.ratio(1, 4)? {
        return Ok(Body::DropTemplate(DropTemplate { machines }));
    }
    let module = ClusterModule { digest: digest(u)?, ..ClusterModule::default() };
    Ok(Body::ChangeTemplate(ChangeTemplate {
        machines,
        module: u.arbitrary::<bool>()?.then_some(module),
        limits: limits(u.arbitrary()?),
        unset_limits: limits(u.arbitrary()?),
        quota: u.arbitrary()?,
        replicas: u.int_in_range(0..=6)?,
    }))
}

fn rollout(u: &mut Unstructured<'_>) -> Result<Body> {
    use telegraft_proto::internal::{
        ChangeRollout, ClusterModule, FailedMachines, PrefixUpload, ReportRollout, RolloutOutcomes, RolloutRecord,
        WayBack,
    };
    let machines = text(u, &["*", "a*", "m*"])?;
    let number = id(u)?;
    let back = u.arbitrary::<Option<(bool, bool)>>()?.map(|(of_all, discards)| WayBack { of_all, discards });
    Ok(match u.int_in_range(0..=3)? {
        0 => Body::NoteUpload(PrefixUpload { machines, digest: digest(u)? }),
        1 => {
            let module = Some(ClusterModule { digest: digest(u)?, ..ClusterModule::default() });
            Body::StartRollout(RolloutRecord { machines, module, back, ..RolloutRecord::default() })
        }
        2 => Body::ChangeRollout(ChangeRollout {
            number,
            state: u.int_in_range(0..=7)?,
            back,
            ..ChangeRollout::default()
        }),
        _ => {
            let failed =
                vec![FailedMachines { groups: vec![id(u)?], reason: name(u)?, are_unavailable: u.arbitrary()? }];
            let outcomes = Some(RolloutOutcomes {
                changed: vec![id(u)?],
                unchanged: vec![id(u)?],
                failed,
                ..RolloutOutcomes::default()
            });
            let turn = u.int_in_range(0..=32)?;
            let stage = u.int_in_range(0..=5)?;
            Body::ReportRollout(ReportRollout { number, turn, outcomes, stage, ..ReportRollout::default() })
        }
    })
}

fn progress(u: &mut Unstructured<'_>) -> Result<WebhookProgress> {
    let (index, number, waiting_us, failure) = u.arbitrary()?;
    Ok(WebhookProgress {
        id: u.int_in_range(0..=32)?,
        term: id(u)?,
        index,
        number,
        waiting_us,
        failure,
        stopped: u.arbitrary()?,
        group: id(u)?,
        skips_gap: u.arbitrary()?,
    })
}

const MODULE: &[u8] = b"a module";

fn digest(u: &mut Unstructured<'_>) -> Result<Bytes> {
    if u.ratio(7, 8)? {
        return Ok(Bytes::copy_from_slice(&Digest::of(MODULE).0));
    }
    u.arbitrary::<Vec<u8>>().map(Bytes::from)
}

fn host(u: &mut Unstructured<'_>) -> Result<HostRecord> {
    Ok(HostRecord {
        id: id(u)?,
        folder_id: if u.ratio(7, 8)? { u.int_in_range(0..=9_u8)?.to_string().repeat(32) } else { u.arbitrary()? },
        client_address: format!("a:{}", u.int_in_range(1..=3)?),
        peer_address: format!("a:{}", u.int_in_range(4..=9)?),
        state: u.int_in_range(0..=5)?,
        version: String::new(),
        level: u.int_in_range(9..=FEATURE_LEVEL)?,
        zone: u.choose(&["", "x", "y"])?.to_string(),
        certificate_name: u.choose(&["", "m", "n"])?.to_string(),
        is_vacant: false,
    })
}

fn id(u: &mut Unstructured<'_>) -> Result<u64> {
    if u.ratio(15, 16)? { u.int_in_range(0..=6) } else { u.arbitrary() }
}

fn name(u: &mut Unstructured<'_>) -> Result<String> {
    text(u, &["main", "a", "b", "c"])
}

/// Mostly one of the usual texts.
fn text(u: &mut Unstructured<'_>, usual: &[&str]) -> Result<String> {
    if u.ratio(7, 8)? { u.choose(usual).map(|text| (*text).to_owned()) } else { u.arbitrary() }
}

fn open(folder: &Path) -> (Directory, Arc<Mutex<State>>) {
    let state = Arc::new(Mutex::new(State::default()));
    let seen = Arc::clone(&state);
    let directory = Directory::open(folder, move |state| *seen.lock().unwrap() = state.clone());
    (directory.expect("the directory opens"), state)
}

fuzz_target!(|input: Vec<Data>| {
    let folders = [folder(), folder()];
    let (mut directory, state) = open(folders[0].path());
    let entry = |(index, Data(data))| Entry { term: 1, index, kind: EntryKind::Normal, data };
    let entries: Vec<Entry> = (1..).zip(input.into_iter().take(32)).map(entry).collect();
    let (first, rest) = entries.split_at(entries.len() / 2);
    for batch in [first, rest] {
        directory.apply(batch).expect("no entry causes a fault of the host");
        if directory.halted().is_some() {
            break;
        }
    }
    let index = directory.applied_index();
    let data = DirectoryState::from(&*state.lock().unwrap()).encode_to_vec().into();
    drop(directory);
    assert_eq!(*open(folders[0].path()).1.lock().unwrap(), *state.lock().unwrap(), "after a restart");
    let (mut other, restored) = open(folders[1].path());
    let meta = SnapshotMeta { index, term: 1, ..SnapshotMeta::default() };
    other.restore(&Snapshot { meta, data }).expect("a valid snapshot");
    assert_eq!(*restored.lock().unwrap(), *state.lock().unwrap(), "after a restoration");
});
