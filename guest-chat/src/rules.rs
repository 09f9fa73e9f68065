//! The rules of a chat: its rate limit, and when its messages expire.

use telegraft_guest::{Command, Failure, Query, Uuid, params};

use crate::{
    checks, events,
    members::Member,
    proto::{Done, Role, Rules, SetRulesRequest, chat_event::What},
};

pub fn set_rules(cx: &Command<'_>, request: SetRulesRequest) -> Result<Done, Failure> {
    let rules = request.rules.unwrap_or_default();
    checks::check_time_span("rate_window_us", rules.rate_window_us)?;
    checks::check_time_span("expire_after_us", rules.expire_after_us)?;
    if (rules.rate_messages == 0) != (rules.rate_window_us == 0) {
        return Err(Failure::invalid_argument("a rate limit needs both rate_messages and rate_window_us"));
    }
    let owner = Member::acting(cx, &request.user_id, &request.chat_id)?;
    owner.require(Role::Owner, "only the owner can set its rules")?;
    if rules == rules_of_chat(cx, &owner.chat)? {
        return Ok(Done { changed: false });
    }
    cx.execute(
        "INSERT OR REPLACE INTO rules VALUES (?1, ?2, ?3, ?4, ?5)",
        params![owner.chat, rules.rate_messages, rules.rate_window_us, rules.expire_after_us, rules.is_public],
    )?;
    events::emit_to_chat(cx, &owner.chat, What::RulesChanged(rules));
    Ok(Done { changed: true })
}

pub fn rules_of_chat(cx: &Query<'_>, chat: &Uuid) -> Result<Rules, Failure> {
    let sql = "SELECT rate_messages, rate_window_us, expire_after_us, is_public FROM rules WHERE chat = ?1";
    let (rate_messages, rate_window_us, expire_after_us, is_public) =
        cx.query_optional(sql, params![chat])?.unwrap_or_default();
    Ok(Rules { rate_messages, rate_window_us, expire_after_us, is_public })
}

/// Counts a message that a member writes. A window begins with the first message after the previous window.
///
/// # Errors
///
/// RESOURCE_EXHAUSTED beyond the rate limit.
pub fn count_message(cx: &Command<'_>, member: &Member, rules: &Rules) -> Result<(), Failure> {
    if rules.rate_messages == 0 {
        return Ok(());
    }
    let now_us = cx.now_us();
    let window_us = rules.rate_window_us;
    let sql = "SELECT since_us, written FROM rates WHERE chat = ?1 AND user = ?2";
    let window: Option<(u64, u32)> = cx.query_optional(sql, params![member.chat, member.user])?;
    let (since_us, written) = window.filter(|(since_us, _)| now_us < since_us + window_us).unwrap_or((now_us, 0));
    if written >= rules.rate_messages {
        return Err(Failure::resource_exhausted(format!(
            "the rate limit of this chat is {} per {} ms: try again in {} ms",
            rules.rate_messages,
            window_us.div_ceil(1_000),
            (since_us + window_us - now_us).div_ceil(1_000)
        )));
    }
    let sql = "INSERT OR REPLACE INTO rates VALUES (?1, ?2, ?3, ?4)";
    cx.execute(sql, params![member.chat, member.user, since_us, written + 1])?;
    Ok(())
}
