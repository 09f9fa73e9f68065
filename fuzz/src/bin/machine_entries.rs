//! Log entries with any commands, applied to a machine. None may be a fault of the host, and the result must be the
//! same however the entries are divided into batches.
#![no_main]

use std::sync::LazyLock;

use arbitrary::{Arbitrary, Result, Unstructured};
use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use prost::Message as _;
use telegraft_fuzz::{NEWER, machine, probe::PROBE};
use telegraft_machine::engine_name;
use telegraft_ports::{Digest, Machine as _, Outcome};
use telegraft_proto::internal::{
    Activate, AmendCalls, Call, Caller, ChangeAlarms, ChangeFiles, Checkpoint, Command, CommitFile, Delivery,
    DigestReport, EndCalls, EndReuse, EndedCall, ExpireFiles, FireAlarm, ForgetFiles, HandleResult, Limits,
    ModuleChunk, MoveMark, Release, Remove, ReserveFile, Rollback, RunSql, SetEngine, SetEvents, SetLimits, SetRoute,
    change_files::Change, command::Body,
};
use telegraft_raft::{Entry, EntryKind, Index};

/// Maximum number of entries in one input.
const ENTRIES_MAX: usize = 16;

/// The data of an entry.
#[derive(Debug)]
struct Data(Bytes);

impl<'a> Arbitrary<'a> for Data {
    fn arbitrary(u: &mut Unstructured<'a>) -> Result<Self> {
        if u.ratio(1, 16)? {
            return u.arbitrary().map(|bytes: Vec<u8>| Data(bytes.into()));
        }
        let client_id = if u.ratio(1, 4)? { text(u, &["a", "b"])? } else { String::new() };
        let command = Command {
            time_us: u.arbitrary()?,
            entropy_high: u.arbitrary()?,
            entropy_low: 7,
            client_id,
            request_id: u.int_in_range(0..=3)?,
            caller: if u.ratio(1, 4)? { Some(caller(u)?) } else { None },
            body: Some(body(u)?),
            expires_index: 0,
            epoch: 0,
            turn: None,
            origin: u.int_in_range(0..=2)?,
            skipped: u.ratio(1, 16)?,
            first_attempt_ms: if u.ratio(1, 4)? { u.arbitrary()? } else { 0 },
            tracks_client: u.arbitrary()?,
            directory_index: 0,
        };
        Ok(Data(command.encode_to_vec().into()))
    }
}

fn caller(u: &mut Unstructured<'_>) -> Result<Caller> {
    let principal = text(u, &["", "ada"])?;
    let roles = vec![text(u, &["admin"])?];
    Ok(Caller {
        principal,
        kind: u.int_in_range(0..=3)?,
        roles,
        claims: Vec::new(),
        route: u.arbitrary::<Option<u8>>()?.map(|id| vec![id % 4; usize::from(id % 4 > 0)].into()),
    })
}

fn body(u: &mut Unstructured<'_>) -> Result<Body> {
    Ok(match u.int_in_range(0..=23)? {
        0 => {
            let data: Bytes = u.arbitrary::<Vec<u8>>()?.into();
            let digest = if u.ratio(7, 8)? { Bytes::copy_from_slice(&Digest::of(&data).0) } else { digest(u)? };
            let size = if u.ratio(7, 8)? { data.len() as u64 } else { u.arbitrary()? };
            let offset = if u.ratio(7, 8)? { 0 } else { u.arbitrary()? };
            let name = u.arbitrary()?;
            let version = u.arbitrary()?;
            let schema = u.arbitrary()?;
            Body::ModuleChunk(ModuleChunk {
                digest,
                size,
                offset,
                data,
                name,
                version,
                schema,
                stored: u.ratio(1, 8)?,
                renews: true,
            })
        }
        1 | 2 => {
            let limits = if u.arbitrary()? { Some(limits(u)?) } else { None };
            let digest = digest(u)?;
            let reuse = u.arbitrary()?;
            let engine = engine(u)?;
            let only_first = u.ratio(1, 8)?;
            Body::Activate(Activate {
                digest,
                reuse,
                limits,
                engine,
                only_first,
                step: step(u)?,
                limits_grow: true,
                prunes: true,
                returns: u.ratio(1, 4)?,
                expected_index: u.ratio(1, 8)?.then_some(0),
                has_failed_trial: u.ratio(1, 8)?,
            })
        }
        3 => Body::SetLimits(SetLimits { limits: if u.ratio(7, 8)? { Some(limits(u)?) } else { None } }),
        4 | 5 => {
            let way = u.int_in_range(0..=2)?;
            let to = digest(u)?;
            let engine = engine(u)?;
            let from = digest(u)?;
            Body::Rollback(Rollback {
                digest: to,
                way,
                engine,
                from,
                step: step(u)?,
                limits_grow: true,
                compares: true,
                holds_calls: true,
                has_failed_trial: u.ratio(1, 8)?,
            })
        }
        6 => Body::EndReuse(EndReuse { digest: digest(u)?, index: u.int_in_range(0..=20)? }),
        7 => Body::Checkpoint(Checkpoint {
            voters: u.int_in_range(0..=5)?,
            voter_ids: (1..=u.int_in_range(0..=5)?).collect(),
        }),
        8 => {
            let index = u.int_in_range(0..=20)?;
            let host_id = u.int_in_range(0..=5)?;
            Body::DigestReport(DigestReport { index, host_id, digest: digest(u)? })
        }
        9 => {
            let keep = u.int_in_range(0..=3)?;
            let rollbacks = u.arbitrary()?;
            Body::Remove(Remove { digest: digest(u)?, keep, rollbacks, name: text(u, &["", "probe"])? })
        }
        10 => Body::SetEngine(SetEngine { engine: engine(u)? }),
        11 => Body::FireAlarm(FireAlarm {}),
        12 => Body::ChangeAlarms(ChangeAlarms { name: text(u, &["", "a"])?, cancel: u.arbitrary()? }),
        13 => Body::SetEvents(SetEvents {
            events_bytes: u.arbitrary()?,
            events_age_us: u.arbitrary()?,
            add_tables: vec![text(u, &["t", "u"])?],
            remove_tables: vec![text(u, &["t", "u"])?],
        }),
        14..=16 => of_calls(u)?,
        17 => Body::RunSql(run_sql(u)?),
        22 | 23 => Body::ChangeFiles(ChangeFiles { change: of_files(u)? }),
        _ => Body::Call(call(u, &["e", "q", "i", "f", "t", "s", "2", "d", "m"])?),
    })
}

fn of_files(u: &mut Unstructured<'_>) -> Result<Option<Change>> {
    let id = text(u, &["a", "b"])?;
    let size = number(u)?;
    let lasts_us = number(u)?;
    Ok(Some(match u.int_in_range(0..=6)? {
        0 | 1 => Change::Reserve(ReserveFile { id, size, lasts_us, quota_bytes: number(u)?, ..ReserveFile::default() }),
        2 => Change::Commit(CommitFile { id, size, lasts_us, ..CommitFile::default() }),
        3 => Change::Abandon(id),
        4 => Change::Expire(ExpireFiles {}),
        5 => Change::Forget(ForgetFiles { ids: vec![id] }),
        _ => return Ok(None),
    }))
}

fn run_sql(u: &mut Unstructured<'_>) -> Result<RunSql> {
    let sql =
        text(u, &["INSERT INTO t(v) VALUES (?)", "DELETE FROM t", "UPDATE OR ROLLBACK t SET k = 1", "DROP TABLE t"])?;
    // Mostly no value, one NULL, or two texts.
    let values = text(u, &["", "\n\0", "\n\x03\x1a\x01a\n\x03\x1a\x01b"])?.into();
    let mark = MoveMark { id: text(u, &["a", "b"])?, from: number(u)?, to: number(u)?, ..MoveMark::default() };
    Ok(RunSql {
        sql,
        rows: number(u)?,
        values,
        mark: u.arbitrary::<bool>()?.then_some(mark),
        allows_orphans: u.arbitrary()?,
    })
}

fn call(u: &mut Unstructured<'_>, methods: &[&str]) -> Result<Call> {
    let sql = [
        "INSERT INTO t VALUES (9, 'nine')",
        "DELETE FROM t",
        "SELECT count(*) FROM t",
        "CREATE TABLE u (k)",
        "DROP TABLE t",
        "UPDATE OR ROLLBACK t SET k = 1",
    ];
    Ok(Call { method: text(u, methods)?, payload: text(u, &sql)?.into() })
}

/// An entry that concerns the calls of this machine, or those of another one.
fn of_calls(u: &mut Unstructured<'_>) -> Result<Body> {
    let stream = number(u)?;
    let generation = number(u)?;
    let id = number(u)?;
    Ok(match u.int_in_range(0..=8)? {
        0 => {
            let ended = EndedCall {
                result: u.arbitrary::<Vec<u8>>()?.into(),
                lacks_route: u.arbitrary()?,
                receiver: u.int_in_range(0..=2)?,
                sender_index: number(u)?,
                attempt: number(u)?,
                begun_attempt: u.int_in_range(0..=2)?,
            };
            Body::EndCalls(EndCalls { calls: vec![ended] })
        }
        1 => Body::HandleResult(HandleResult {}),
        2 => {
            let receiver = number(u)?;
            let doubted_through = number(u)?;
            Body::SetRoute(SetRoute { stream, generation, receiver, first: id, doubted_through })
        }
        3 => {
            let state = u.int_in_range(0..=4)?;
            let destination = text(u, &["", "a"])?;
            Body::AmendCalls(AmendCalls { id, state, destination, cancel: u.arbitrary()? })
        }
        4 => Body::Release(Release {}),
        _ => Body::Delivery(Delivery {
            sender: u.int_in_range(0..=2)?,
            stream,
            generation,
            id,
            previous: number(u)?,
            settled_below: number(u)?,
            has_handler: u.arbitrary()?,
            call: if u.ratio(7, 8)? { Some(call(u, &["e/e", "f/f", "t/t", "on-result"])?) } else { None },
        }),
    })
}

/// Mostly a small number.
fn number(u: &mut Unstructured<'_>) -> Result<u64> {
    if u.ratio(7, 8)? { u.int_in_range(0..=3) } else { u.arbitrary() }
}

/// Mostly one of these texts.
fn text(u: &mut Unstructured<'_>, known: &[&str]) -> Result<String> {
    if u.ratio(7, 8)? { u.choose(known).map(|text| (*text).to_owned()) } else { u.arbitrary() }
}

/// Mostly the digest of a module that the machine has.
fn digest(u: &mut Unstructured<'_>) -> Result<Bytes> {
    static MODULES: LazyLock<[Digest; 2]> = LazyLock::new(|| [Digest::of(&PROBE.build()), Digest::of(&NEWER)]);
    Ok(match u.int_in_range(0..=9)? {
        0 => u.arbitrary::<Vec<u8>>()?.into(),
        1 => Bytes::new(),
        2..=5 => Bytes::copy_from_slice(&MODULES[0].0),
        _ => Bytes::copy_from_slice(&MODULES[1].0),
    })
}

fn step(u: &mut Unstructured<'_>) -> Result<Option<telegraft_proto::internal::RolloutStep>> {
    let mut small = || u.int_in_range(0..=8);
    let rollout = small()?;
    let turn = small()?;
    let origin = small()? / 8;
    let activated = small()?;
    let step = telegraft_proto::internal::RolloutStep { rollout, turn, origin, activated, of_all: u.arbitrary()? };
    Ok(u.arbitrary::<bool>()?.then_some(step))
}

fn engine(u: &mut Unstructured<'_>) -> Result<String> {
    text(u, &["", engine_name()])
}

/// Limits under which every call ends soon.
fn limits(u: &mut Unstructured<'_>) -> Result<Limits> {
    Ok(Limits {
        fuel: u.int_in_range(0..=10_000_000)?,
        memory_bytes: u.arbitrary()?,
        sql_steps: u.int_in_range(1..=100_000)?,
        rows: u.arbitrary()?,
        result_bytes: u.arbitrary()?,
        reply_bytes: u.arbitrary()?,
        value_bytes: u.arbitrary()?,
        database_bytes: u.arbitrary()?,
        module_bytes: u.arbitrary()?,
    })
}

/// Applies the entries in batches of this size. Returns the outcomes, why the machine is halted, and the digest of its
/// state.
fn apply(input: &[Data], size: usize) -> (Vec<Outcome>, Option<String>, Option<(Index, String)>) {
    let (mut rig, _folder) = machine();
    let entry =
        |(index, Data(data)): (Index, &Data)| Entry { term: 1, index, kind: EntryKind::Normal, data: data.clone() };
    let entries: Vec<Entry> = (rig.next()..).zip(input).map(entry).collect();
    let mut outcomes = Vec::new();
    for batch in entries.chunks(size) {
        let applied = rig.machine.apply(batch).expect("no entry causes a fault of the host");
        let ends = applied.len() < batch.len();
        outcomes.extend(applied);
        if ends {
            break;
        }
    }
    (outcomes, rig.machine.halted(), rig.reader.state_digest().ok())
}

fuzz_target!(|input: Vec<Data>| {
    let input = input.get(..ENTRIES_MAX).unwrap_or(&input);
    assert_eq!(apply(input, 1), apply(input, ENTRIES_MAX));
});
