//! Reminders: a text that a user gets at a chosen time. One that is due stays, for a user who was not subscribed then.

use telegraft_guest::{Command, Failure, Query, Uuid, params, parse_id};

use crate::{
    alarms::{self, REMIND},
    checks, events,
    mode::require_self,
    proto::{chat_event::What, *},
};

/// Maximum number of a user's reminders, so that one reply can list them all.
pub const REMINDERS_MAX: u32 = 100;

pub fn set_reminder(cx: &Command<'_>, request: SetReminderRequest) -> Result<Reminder, Failure> {
    let user = parse_id("user_id", &request.user_id)?;
    checks::check_content(&request.content)?;
    let at_us = match (request.in_us, request.at_us) {
        (1.., 0) => cx.now_us().saturating_add(request.in_us),
        (0, 1..) => request.at_us,
        _ => return Err(Failure::invalid_argument("exactly one of in_us and at_us must be set")),
    };
    checks::check_time_span("the time until the reminder", at_us.saturating_sub(cx.now_us()))?;
    require_self(cx, &user)?;
    let id = cx.new_id();
    let written = cx.execute(
        "INSERT INTO reminders SELECT ?1, ?2, ?3, 0, ?4 WHERE (SELECT count(*) FROM reminders WHERE user = ?1) < ?5",
        params![user, id, at_us, request.content, REMINDERS_MAX],
    )?;
    if written == 0 {
        let message = format!("user {user} has {REMINDERS_MAX} reminders: remove one with DeleteReminder");
        return Err(Failure::resource_exhausted(message));
    }
    alarms::set(cx, REMIND, &id, &user, at_us);
    Ok(Reminder { reminder_id: id.to_string(), content: request.content, at_us, is_due: false })
}

pub fn delete_reminder(cx: &Command<'_>, request: DeleteReminderRequest) -> Result<Done, Failure> {
    let user = parse_id("user_id", &request.user_id)?;
    let id = parse_id("reminder_id", &request.reminder_id)?;
    require_self(cx, &user)?;
    let changed = cx.execute("DELETE FROM reminders WHERE user = ?1 AND id = ?2", params![user, id])? > 0;
    if changed {
        alarms::cancel(cx, REMIND, &id);
    }
    Ok(Done { changed })
}

pub fn get_reminders(cx: &Query<'_>, request: GetRemindersRequest) -> Result<GetRemindersReply, Failure> {
    let user = parse_id("user_id", &request.user_id)?;
    require_self(cx, &user)?;
    let sql = "SELECT id, content, at_us, is_due FROM reminders WHERE user = ?1 ORDER BY at_us, id";
    Ok(GetRemindersReply { reminders: cx.query_as(sql, params![user])?.into_iter().map(reminder_from_row).collect() })
}

/// Handles the alarm of a reminder.
pub fn remind(cx: &Command<'_>, user: &Uuid, id: &Uuid) -> Result<(), Failure> {
    let sql = "UPDATE reminders SET is_due = 1 WHERE user = ?1 AND id = ?2 RETURNING id, content, at_us, is_due";
    if let Some(row) = cx.query_optional(sql, params![user, id])? {
        events::emit_to_user(cx, user, What::Reminder(reminder_from_row(row)));
    }
    Ok(())
}

/// Converts a row with the columns `id`, `content`, `at_us` and `is_due`.
fn reminder_from_row(row: (Uuid, String, u64, bool)) -> Reminder {
    let (id, content, at_us, is_due) = row;
    Reminder { reminder_id: id.to_string(), content, at_us, is_due }
}
