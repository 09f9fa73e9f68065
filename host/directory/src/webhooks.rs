//! The records of webhooks, and the rules by which their positions move. A webhook of a prefix has a position for each
//! machine, in that machine's record.

use std::sync::Arc;

use bytes::Bytes;
use telegraft_ports::{Code, Outcome, Rejection, truncate_text};
use telegraft_proto::{
    Selector,
    internal::{ChangeWebhook, MachineRecord, WebhookProgress, WebhookRecord},
};

use crate::{
    roles::check_machines,
    state::{DIRECTORY_GROUP, State},
};

/// Default size of a request, in bytes.
const REQUEST_BYTES_DEFAULT: u32 = 256 << 10;
/// Maximum size of a request that a webhook may be given, in bytes. Its delivery keeps about twice as much in memory.
const REQUEST_BYTES_MAX: u32 = 1 << 20;
/// Maximum number of webhooks in a cluster. One host may deliver all of them, each with a batch in memory.
const WEBHOOKS_MAX: usize = 256;
/// Maximum number of webhooks that prefixes give one machine. Each has a task and a position for each of its machines.
const PREFIX_WEBHOOKS_MAX: usize = 8;
/// Maximum length of a webhook's name, in bytes.
const NAME_BYTES_MAX: usize = 64;
/// Minimum length of a secret, in bytes. A shorter one could be guessed from a signature.
const SECRET_BYTES_MIN: usize = 16;
/// Maximum length of a secret, in bytes.
const SECRET_BYTES_MAX: usize = 256;
/// Maximum length of a failure's text, in bytes. A longer one is cut.
const FAILURE_BYTES_MAX: usize = 512;

fn refuse<T>(code: Code, message: impl Into<String>) -> Result<T, Rejection> {
    Err(Rejection::module(code, message))
}

/// Age of the oldest event that waits for a webhook's endpoint, in microseconds; 0 if none does.
#[must_use]
pub fn lag_us(progress: &WebhookProgress, now_us: u64) -> u64 {
    if progress.waiting_us == 0 { 0 } else { now_us.saturating_sub(progress.waiting_us) }
}

/// Maximum size of the body of a webhook's request with several events, in bytes.
#[must_use]
pub fn request_bytes(webhook: &WebhookRecord) -> u32 {
    if webhook.request_bytes == 0 { REQUEST_BYTES_DEFAULT } else { webhook.request_bytes }
}

/// The secret that a webhook had before its last rotation. `None` once requests are no longer signed with it too.
#[must_use]
pub fn old_secret(webhook: &WebhookRecord, now_us: u64) -> Option<&[u8]> {
    (!webhook.old_secret.is_empty() && now_us < webhook.old_secret_until_us).then_some(&webhook.old_secret[..])
}

/// How far a webhook has come with one of its machines. `None` if it is for a prefix, and has not begun with this one.
#[must_use]
pub fn progress_in<'r>(webhook: &'r WebhookRecord, machine: &'r MachineRecord) -> Option<&'r WebhookProgress> {
    if webhook.machines.is_empty() {
        webhook.progress.as_ref()
    } else {
        machine.webhooks.iter().find(|progress| progress.id == id_of(webhook))
    }
}

fn id_of(webhook: &WebhookRecord) -> u64 {
    webhook.progress.as_ref().map_or(0, |progress| progress.id)
}

/// Whether a webhook is for a prefix of this name, or of this longer prefix.
fn covers(webhook: &WebhookRecord, name: &str) -> bool {
    Selector(&webhook.machines).prefix().is_some_and(|prefix| name.starts_with(prefix))
}

impl State {
    /// The machine of a webhook that is for a single machine. `None` if the webhook is for a prefix.
    fn single_machine_of(&self, webhook: &WebhookRecord) -> Option<&Arc<MachineRecord>> {
        if webhook.machines.is_empty() { self.machines.get(&webhook.group) } else { None }
    }

    /// The machines whose events a webhook sends.
    pub fn webhook_machines<'s>(&'s self, webhook: &'s WebhookRecord) -> impl Iterator<Item = &'s Arc<MachineRecord>> {
        let own = self.single_machine_of(webhook);
        own.into_iter().chain(
            Selector(&webhook.machines)
                .prefix()
                .into_iter()
                .flat_map(|prefix| self.machines_with_prefix(prefix, /* after */ None)),
        )
    }

    /// How far a webhook has come with each of the machines with which it has begun.
    pub fn webhook_progress<'s>(
        &'s self,
        webhook: &'s WebhookRecord,
    ) -> impl Iterator<Item = (&'s MachineRecord, &'s WebhookProgress)> {
        self.webhook_machines(webhook).filter_map(|machine| Some((&**machine, progress_in(webhook, machine)?)))
    }

    /// The name of a webhook's machine, or its `PREFIX*`. Empty if the machine was dropped.
    #[must_use]
    pub fn webhook_source<'s>(&'s self, webhook: &'s WebhookRecord) -> &'s str {
        self.single_machine_of(webhook).map_or(&webhook.machines, |machine| &machine.name)
    }

    /// The webhooks of a machine, with those of its prefixes.
    pub fn webhooks_of<'s>(&'s self, machine: &'s MachineRecord) -> impl Iterator<Item = &'s Arc<WebhookRecord>> {
        let is_of = |webhook: &WebhookRecord| webhook.group == machine.group || covers(webhook, &machine.name);
        self.webhooks.values().filter(move |webhook| machine.group != DIRECTORY_GROUP && is_of(webhook))
    }

    /// Replaces or removes the progress of a prefix's webhook in each of its machines.
    fn update_progress(&mut self, id: u64, new: impl Fn(&WebhookProgress) -> Option<WebhookProgress>) {
        let has_it = |machine: &&Arc<MachineRecord>| machine.webhooks.iter().any(|progress| progress.id == id);
        for machine in self.machines.clone().values().filter(has_it) {
            let moved = |known: &WebhookProgress| if known.id == id { new(known) } else { Some(known.clone()) };
            let webhooks = machine.webhooks.iter().filter_map(moved).collect();
            self.put_machine(MachineRecord { webhooks, ..MachineRecord::clone(machine) });
        }
    }

    /// Finds a webhook by name.
    #[must_use]
    pub fn webhook(&self, name: &str) -> Option<&Arc<WebhookRecord>> {
        self.webhooks.values().find(|webhook| webhook.name == name)
    }

    pub(crate) fn put_webhook(&mut self, webhook: WebhookRecord) {
        // Copy the secrets: decoded bytes share their memory with the whole batch of entries, and would keep it alive.
        let [secret, old_secret] = [&webhook.secret, &webhook.old_secret].map(|secret| Bytes::copy_from_slice(secret));
        let webhook = WebhookRecord { secret, old_secret, ..webhook };
        self.webhooks.insert(id_of(&webhook), Arc::new(webhook));
    }

    pub(crate) fn drop_webhooks(&mut self, is_dropped: impl Fn(&WebhookRecord) -> bool) {
        for (id, _) in self.webhooks.clone().iter().filter(|(_, webhook)| is_dropped(webhook)) {
            self.webhooks.remove(id);
        }
    }
}

/// The progress that a machine keeps when it gets another name: that of the webhooks which cover both names.
pub(crate) fn progress_kept_after_rename(state: &State, machine: &MachineRecord, name: &str) -> Vec<WebhookProgress> {
    let stays = |progress: &&WebhookProgress| state.webhooks.get(&progress.id).is_some_and(|one| covers(one, name));
    machine.webhooks.iter().filter(stays).cloned().collect()
}

/// Checks and stores a new webhook. It is for the machines with a prefix if `machines` is set, and for the one machine
/// `group` if `machines` is empty. The reply is empty.
pub(crate) fn create(state: &mut State, mut webhook: WebhookRecord) -> Outcome {
    let name = &webhook.name;
    let allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_.".contains(&byte);
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(allowed) {
        let message = format!("a webhook's name has 1 to {NAME_BYTES_MAX} lowercase letters, digits, '-', '_' or '.'");
        return refuse(Code::InvalidArgument, message);
    }
    check_options(&webhook.secret, webhook.request_bytes)?;
    if !webhook.machines.is_empty() {
        check_prefix(state, &webhook)?;
        webhook.group = DIRECTORY_GROUP;
        webhook.last_group = state.last_group;
    } else if webhook.group == DIRECTORY_GROUP || !state.machines.contains_key(&webhook.group) {
        return refuse(Code::NotFound, "the machine has been dropped");
    }
    if state.webhook(name).is_some() {
        let message = format!("the webhook {name} already exists: choose another name, or remove it first");
        return refuse(Code::AlreadyExists, message);
    }
    if state.webhooks.len() >= WEBHOOKS_MAX {
        let message = format!("a cluster has at most {WEBHOOKS_MAX} webhooks: remove one first");
        return refuse(Code::ResourceExhausted, message);
    }
    let skip_missed = false;
    put_under_new_id(state, webhook, skip_missed);
    Ok(Bytes::new())
}

/// Checks the prefix of a new webhook, and that no machine would get too many webhooks from prefixes.
fn check_prefix(state: &State, new: &WebhookRecord) -> Result<(), Rejection> {
    check_machines(&new.machines).or_else(|why| refuse(Code::InvalidArgument, why))?;
    if !Selector(&new.machines).is_prefix() {
        return refuse(Code::InvalidArgument, "the prefix of a webhook ends with *");
    }
    let longer = state.webhooks.values().map(|known| &known.machines).filter(|machines| covers(new, machines));
    let is_full = |machines: &&String| {
        state.webhooks.values().filter(|known| covers(known, machines)).count() >= PREFIX_WEBHOOKS_MAX
    };
    match longer.chain([&new.machines]).find(is_full) {
        Some(full) => {
            let message =
                format!("prefixes give a machine at most {PREFIX_WEBHOOKS_MAX} webhooks, and {full} has these");
            refuse(Code::ResourceExhausted, message)
        }
        None => Ok(()),
    }
}

/// Changes a webhook's options, or rotates its secret. An empty `secret`, a `request_bytes` of 0 and an unset
/// `omit_oversized` keep the present values. The webhook always gets a new id, which restarts its delivery.
pub(crate) fn change(state: &mut State, change: ChangeWebhook) -> Outcome {
    let ChangeWebhook { name, secret, old_secret_until_us, request_bytes, omit_oversized, skip_missed } = change;
    let mut webhook = find(state, &name)?.clone();
    check_options(&secret, request_bytes)?;
    if !secret.is_empty() && secret == webhook.secret {
        // A repeated rotation must neither lose the old secret, nor bring it back.
        webhook.old_secret_until_us = webhook.old_secret_until_us.min(old_secret_until_us);
    } else if !secret.is_empty() {
        webhook.old_secret = std::mem::replace(&mut webhook.secret, secret);
        webhook.old_secret_until_us = old_secret_until_us;
    }
    if request_bytes > 0 {
        webhook.request_bytes = request_bytes;
    }
    webhook.omit_oversized = omit_oversized.unwrap_or(webhook.omit_oversized);
    state.drop_webhooks(|known| known.name == name);
    put_under_new_id(state, webhook, skip_missed);
    Ok(Bytes::new())
}

/// Stores a webhook under a new id, so that its delivery restarts at its position, and no earlier report applies to it.
/// With `skip_missed`, a delivery that has stopped may skip the events that it has missed.
fn put_under_new_id(state: &mut State, webhook: WebhookRecord, skip_missed: bool) {
    let id = state.index;
    let restarted = |&WebhookProgress { index, number, group, stopped, skips_gap, .. }: &WebhookProgress| {
        let skips_gap = skips_gap || (skip_missed && stopped);
        WebhookProgress { id, index, number, group, skips_gap, ..WebhookProgress::default() }
    };
    if !webhook.machines.is_empty() && !state.webhooks.contains_key(&id_of(&webhook)) {
        state.update_progress(id_of(&webhook), |known| Some(restarted(known)));
    }
    let progress = restarted(&webhook.progress.clone().unwrap_or_default());
    state.put_webhook(WebhookRecord { progress: Some(progress), ..webhook });
}

/// Refuses a secret or a size of requests that is out of range. An empty `secret` and a size of 0 mean that none was
/// given, and pass.
fn check_options(secret: &[u8], request_bytes: u32) -> Result<(), Rejection> {
    if !secret.is_empty() && !(SECRET_BYTES_MIN..=SECRET_BYTES_MAX).contains(&secret.len()) {
        let message = format!("a webhook's secret has {SECRET_BYTES_MIN} to {SECRET_BYTES_MAX} bytes");
        return refuse(Code::InvalidArgument, message);
    }
    if request_bytes > REQUEST_BYTES_MAX {
        let message = format!("the size of a webhook's requests is at most {} MiB", REQUEST_BYTES_MAX >> 20);
        return refuse(Code::InvalidArgument, message);
    }
    Ok(())
}

fn find<'s>(state: &'s State, name: &str) -> Result<&'s WebhookRecord, Rejection> {
    match state.webhook(name) {
        Some(webhook) => Ok(webhook),
        None => refuse(Code::NotFound, format!("there is no webhook {:?}", truncate_text(name, NAME_BYTES_MAX))),
    }
}

pub(crate) fn remove(state: &mut State, name: &str) -> Outcome {
    let webhook = find(state, name)?;
    if !webhook.machines.is_empty() {
        state.update_progress(id_of(webhook), |_| None);
    }
    state.drop_webhooks(|webhook| webhook.name == name);
    Ok(Bytes::new())
}

/// Records reports of delivery, which may arrive late. A position only moves forward, whichever host reports it,
/// because the endpoint has those events. The rest of a report counts only if its term is not older, because only the
/// newest leader knows whether the delivery fails now.
pub(crate) fn report(state: &mut State, reports: Vec<WebhookProgress>) {
    for report in reports {
        let Some(known) = progress_mut(state, &report) else { continue };
        let (index, number) = (report.index, report.number).max((known.index, known.number));
        if report.term >= known.term {
            *known =
                WebhookProgress { failure: truncate_text(&report.failure, FAILURE_BYTES_MAX).to_owned(), ..report };
        }
        known.index = index;
        known.number = number;
    }
}

/// The progress that a report is about. `None` if the webhook was changed or removed, or no longer has the machine.
fn progress_mut<'s>(state: &'s mut State, report: &WebhookProgress) -> Option<&'s mut WebhookProgress> {
    let webhook = state.webhooks.get(&report.id)?.clone();
    if webhook.machines.is_empty() {
        return Some(Arc::make_mut(state.webhooks.get_mut(&report.id)?).progress.get_or_insert_default());
    }
    if report.group == DIRECTORY_GROUP {
        return None;
    }
    let machine = state.machines.get_mut(&report.group)?;
    if !covers(&webhook, &machine.name) {
        return None;
    }
    let all = &mut Arc::make_mut(machine).webhooks;
    if all.iter().all(|known| known.id != report.id) {
        all.push(WebhookProgress { id: report.id, group: report.group, ..WebhookProgress::default() });
    }
    all.iter_mut().find(|known| known.id == report.id)
}

#[cfg(test)]
mod tests {
    use telegraft_proto::internal::DirectoryState;

    use super::*;

    fn add(state: &mut State, name: &str, group: u64) -> Result<u64, Code> {
        state.index += 1;
        let created = create(state, WebhookRecord { name: name.to_owned(), group, ..WebhookRecord::default() });
        created.map(|_| state.index).map_err(|refused| refused.code())
    }

    fn with_machines() -> State {
        let mut state = State::default();
        (1..=2).for_each(|group| state.put_machine(MachineRecord { group, ..MachineRecord::default() }));
        state
    }

    #[test]
    fn a_late_report_moves_neither_a_position_back_nor_a_webhook_of_the_same_name() {
        let mut state = with_machines();
        let tell = |state: &mut State, id, term, index, failure: &str| {
            report(state, vec![WebhookProgress { id, term, index, failure: failure.into(), ..Default::default() }]);
            state.webhook("a").and_then(|webhook| webhook.progress.clone()).map(|known| (known.index, known.failure))
        };
        let first = add(&mut state, "a", 1).unwrap();
        assert_eq!(tell(&mut state, first, 2, 50, "503"), Some((50, "503".into())));
        assert_eq!(tell(&mut state, first, 1, 40, ""), Some((50, "503".into())));
        assert_eq!(tell(&mut state, first, 1, 60, ""), Some((60, "503".into())));
        assert_eq!(tell(&mut state, first, 3, 55, ""), Some((60, String::new())));
        remove(&mut state, "a").unwrap();
        add(&mut state, "a", 1).unwrap();
        assert_eq!(tell(&mut state, first, 4, 70, "503"), Some((0, String::new())));
    }

    #[test]
    fn a_change_keeps_the_position_and_ends_a_stop_that_no_late_report_brings_back() {
        let mut state = with_machines();
        let id = add(&mut state, "a", 1).unwrap();
        let stop =
            WebhookProgress { id, term: 2, index: 50, stopped: true, failure: "410".into(), ..Default::default() };
        report(&mut state, vec![stop.clone()]);
        let sized =
            |name: &str, request_bytes| ChangeWebhook { name: name.into(), request_bytes, ..Default::default() };
        state.index += 1;
        assert_eq!(change(&mut state, sized("b", 1)).unwrap_err().code(), Code::NotFound);
        assert_eq!(change(&mut state, sized("a", REQUEST_BYTES_MAX + 1)).unwrap_err().code(), Code::InvalidArgument);
        assert_eq!(state.webhooks[&id].progress.as_ref(), Some(&stop));
        change(&mut state, sized("a", 1000)).unwrap();
        report(&mut state, vec![stop]);
        let progress = WebhookProgress { id: id + 1, index: 50, ..Default::default() };
        let all: Vec<_> = state.webhooks.values().map(|one| (one.request_bytes, one.progress.clone())).collect();
        assert_eq!(all, [(1000, Some(progress))]);
    }

    #[test]
    fn a_repeated_rotation_keeps_the_old_secret_and_never_prolongs_it() {
        let mut state = with_machines();
        add(&mut state, "a", 1).unwrap();
        let mut rotate = |byte, old_secret_until_us, now_us| {
            let secret = vec![byte; 16].into();
            state.index += 1;
            change(&mut state, ChangeWebhook { name: "a".into(), secret, old_secret_until_us, ..Default::default() })
                .unwrap();
            let webhook = state.webhook("a").unwrap();
            (webhook.secret[0], old_secret(webhook, now_us).map(|secret| secret[0]))
        };
        assert_eq!(rotate(1, 100, 0), (1, None));
        assert_eq!(rotate(2, 100, 99), (2, Some(1)));
        assert_eq!(rotate(2, 200, 99), (2, Some(1)));
        assert_eq!(rotate(2, 200, 100), (2, None));
        assert_eq!(rotate(3, 300, 100), (3, Some(2)));
        assert_eq!(rotate(3, 100, 100), (3, None));
    }

    #[test]
    fn a_webhook_of_a_prefix_has_positions_only_in_its_machines() {
        let mut state = State::default();
        for (group, name) in [(1, "a/1"), (2, "b")] {
            state.put_machine(MachineRecord { group, name: name.into(), ..MachineRecord::default() });
        }
        let add = |state: &mut State, machines: &str| {
            state.index += 1;
            let webhook =
                WebhookRecord { name: state.index.to_string(), machines: machines.into(), ..Default::default() };
            create(state, webhook).map(drop).map_err(|refused| refused.code())
        };
        add(&mut state, "a/*").unwrap();
        let stop = |group| WebhookProgress { id: 1, group, index: 50, stopped: true, ..Default::default() };
        report(&mut state, (0..=3).map(stop).collect());
        assert_eq!([1, 2].map(|group| state.machines[&group].webhooks.len()), [1, 0]);
        assert_eq!(
            ["a/2", "c"].map(|name| progress_kept_after_rename(&state, &state.machines[&1], name).len()),
            [1, 0]
        );
        state.index += 1;
        change(&mut state, ChangeWebhook { name: "1".into(), skip_missed: true, ..Default::default() }).unwrap();
        report(&mut state, vec![stop(1)]);
        assert_eq!(
            state.machines[&1].webhooks,
            [WebhookProgress { id: 2, stopped: false, skips_gap: true, ..stop(1) }]
        );
        remove(&mut state, "1").unwrap();
        assert!(state.machines[&1].webhooks.is_empty());

        (0..PREFIX_WEBHOOKS_MAX).for_each(|_| add(&mut state, "a/*").unwrap());
        let full = Err(Code::ResourceExhausted);
        assert_eq!(
            ["*", "a/1*", "b*", "b"].map(|machines| add(&mut state, machines)),
            [full, full, Ok(()), Err(Code::InvalidArgument)]
        );
    }

    #[test]
    fn webhooks_are_limited_and_last_as_long_as_their_machine() {
        let mut state = with_machines();
        add(&mut state, "a", 1).unwrap();
        assert_eq!(add(&mut state, "a", 2), Err(Code::AlreadyExists));
        assert_eq!(add(&mut state, "A", 2), Err(Code::InvalidArgument));
        assert_eq!(add(&mut state, "b", 3), Err(Code::NotFound));
        (1..WEBHOOKS_MAX).for_each(|number| assert!(add(&mut state, &number.to_string(), 2).is_ok()));
        assert_eq!(add(&mut state, "b", 1), Err(Code::ResourceExhausted));
        state.put_machine(MachineRecord { group: 1, name: "renamed".into(), ..MachineRecord::default() });
        assert_eq!(State::from(DirectoryState::from(&state)).webhooks, state.webhooks);
        state.drop_machine(2);
        assert_eq!(state.webhooks.values().map(|webhook| &*webhook.name).collect::<Vec<_>>(), ["a"]);
    }
}
