//! What operators do with a machine's alarms: they list, retry and cancel them. Lists come in pages.

use bytes::Bytes;
use prost::Message as _;
use telegraft_directory::Permission;
use telegraft_machine::{AlarmKey, MachineReader};
use telegraft_ports::MachineFault;
use telegraft_proto::{
    internal::{ChangeAlarms, command::Body},
    v1::{AlarmList, ChangeAlarm, ChangedAlarm, ListAlarms},
};
use telegraft_server_base::refusal::Refusal;
use telegraft_server_cluster::{machines::resolved::ResolvedMachine, requester::Requester};
use telegraft_server_replica::routing::reads::read_blocking;

/// Default and maximum number of alarms on a page. The default is also the most that are read at once, with their
/// payloads.
pub const PAGE_SIZE_DEFAULT: usize = 100;
pub const PAGE_SIZE_MAX: usize = 1_000;
/// Size at which a page ends early, in bytes. Most clients accept messages of 4 MiB.
const PAGE_BYTES_MAX: usize = 2 << 20;
/// Maximum length of an alarm's name, in bytes (wit/machine.wit).
const NAME_BYTES_MAX: usize = 256;
/// Takes the place of the time in the page token of a parked alarm.
const PARKED: &str = "parked";

/// A page of at most `limit` alarms.
pub async fn list(
    machine: &ResolvedMachine,
    requester: &Requester<'_>,
    request: ListAlarms,
    limit: usize,
) -> Result<AlarmList, Refusal> {
    let after = parse_page_token(&request.page_token, request.only_parked)?;
    machine.check_not_halted()?;
    let _permit = requester.host.ports.bounds.begin_inspection().await?;
    let mut list = read_blocking(|| read_page(&machine.reader, after, limit))?;
    list.held = machine.call_summary().alarms_held;
    // Payloads are the module's data.
    if !requester.who.may(requester.host, Permission::Sql, &request.machine) {
        list.alarms.iter_mut().for_each(|alarm| alarm.payload = Bytes::new());
    }
    Ok(list)
}

/// Retries or cancels an alarm, or all parked ones.
pub async fn change(
    machine: &ResolvedMachine,
    requester: &Requester<'_>,
    request: ChangeAlarm,
) -> Result<ChangedAlarm, Refusal> {
    let ChangeAlarm { machine: machine_name, name, cancel } = request;
    if name.len() > NAME_BYTES_MAX || name.contains(char::is_control) {
        let message = format!("the name of an alarm has at most {NAME_BYTES_MAX} bytes, and no control characters");
        return Err(Refusal::bad_call(message));
    }
    machine.check_not_halted()?;
    let action = if cancel { "alarm.cancel" } else { "alarm.retry" };
    let detail = if name.is_empty() { "all parked alarms".to_owned() } else { format!("the alarm {name}") };
    let submitted = machine.change(Body::ChangeAlarms(ChangeAlarms { name, cancel }), requester.deadline());
    let (index, reply) = requester.audited(action, &machine_name, &detail, submitted).await?;
    let changed = ChangedAlarm::decode(reply).map_err(|e| Refusal::undecodable("the machine's", e))?;
    Ok(ChangedAlarm { index, ..changed })
}

/// Reads the alarms after `after`, until the page is full.
fn read_page(machine: &MachineReader, mut after: AlarmKey, limit: usize) -> Result<AlarmList, MachineFault> {
    let mut list = AlarmList::default();
    let mut bytes = 0;
    loop {
        // One more alarm shows whether there is another page.
        let wanted = (limit - list.alarms.len()).min(PAGE_SIZE_DEFAULT) + 1;
        let (index, summary, alarms) = machine.list_alarms(&after, wanted)?;
        list.index = index;
        list.count = summary.count;
        list.parked = summary.parked;
        let is_last = alarms.len() < wanted;
        for alarm in alarms {
            if list.alarms.len() == limit || bytes >= PAGE_BYTES_MAX {
                return Ok(AlarmList { next_page_token: page_token(&after), ..list });
            }
            bytes += alarm.encoded_len();
            after = AlarmKey::of(&alarm);
            list.alarms.push(alarm);
        }
        if is_last {
            return Ok(list);
        }
    }
}

/// The token of the page that begins after a place.
fn page_token(AlarmKey { due_us, name }: &AlarmKey) -> String {
    format!("{}:{name}", due_us.map_or(PARKED.to_owned(), |due_us| due_us.to_string()))
}

/// The place after which a page begins.
fn parse_page_token(token: &str, only_parked: bool) -> Result<AlarmKey, Refusal> {
    let refuse = || Refusal::bad_call("`page_token` is not the `next_page_token` of such a list");
    match token.split_once(':') {
        None if token.is_empty() => Ok(if only_parked { AlarmKey::FIRST_PARKED } else { AlarmKey::FIRST }),
        Some((PARKED, name)) => Ok(AlarmKey { due_us: None, name: name.to_owned() }),
        Some((due_us, name)) if !only_parked => {
            Ok(AlarmKey { due_us: Some(due_us.parse().map_err(|_| refuse())?), name: name.to_owned() })
        }
        _ => Err(refuse()),
    }
}
