//! The module for tests of responses in parts. It keeps their text, and counts what its handler has got.

#![deny(unsafe_code)]

/// The service and its messages.
#[allow(missing_docs, reason = "generated")]
pub mod proto {
    telegraft_guest::include_proto!("scribe.v1");
}

use std::time::Duration;

use proto::{Answer, Done, Key, Question, Scribe, ScribeService};
use telegraft_guest::{CallError, Command, Failure, Handler, HttpPart, HttpRequest, Migration, Query, Retry, params};

/// The module for tests of responses in parts.
pub struct ScribeModule;

telegraft_guest::module!(ScribeModule {
    name: "scribe",
    migrations: MIGRATIONS,
    services: [ScribeService],
    handlers: [ANSWERED: Handler<Key, HttpPart> = answered],
});

const MIGRATIONS: &[Migration] = &[Migration::new(&["CREATE TABLE answers (
    id TEXT PRIMARY KEY,
    text TEXT NOT NULL DEFAULT '',
    parts INTEGER NOT NULL DEFAULT 0,
    interruptions INTEGER NOT NULL DEFAULT 0,
    results INTEGER NOT NULL DEFAULT 0,
    late_parts INTEGER NOT NULL DEFAULT 0,
    status INTEGER NOT NULL DEFAULT 0,
    code INTEGER NOT NULL DEFAULT 0
) STRICT"])];

impl Scribe for ScribeModule {
    fn ask(cx: &Command<'_>, question: Question) -> Result<Done, Failure> {
        let Question { id, url, secret } = question;
        if cx.execute("INSERT OR IGNORE INTO answers (id) VALUES (?1)", params![id])? == 0 {
            return Ok(Done {});
        }
        let retry =
            Retry { first_pause: Duration::from_millis(100), pause_max: Duration::from_secs(1), ..Retry::default() };
        let mut request = HttpRequest::post(url).with_name(call_name(&id)).with_body(id.as_str()).with_retry(retry);
        if !secret.is_empty() {
            request = request.with_secret_header("authorization", "", secret);
        }
        cx.http_in_parts(&request, &Self::ANSWERED, &Key { id });
        Ok(Done {})
    }

    fn stop(cx: &Command<'_>, key: Key) -> Result<Done, Failure> {
        cx.cancel_call(&call_name(&key.id));
        Ok(Done {})
    }

    fn get(cx: &Query<'_>, key: Key) -> Result<Answer, Failure> {
        let select = "SELECT text, parts, interruptions, results, late_parts, status, code FROM answers WHERE id = ?1";
        let row: Option<(String, u32, u32, u32, u32, u32, u32)> = cx.query_optional(select, params![key.id])?;
        let (text, parts, interruptions, results, late_parts, status, code) = row.unwrap_or_default();
        Ok(Answer { text, parts, interruptions, results, late_parts, status, code })
    }
}

/// An id may be empty, and a name may not.
fn call_name(id: &str) -> String {
    format!("#{id}")
}

fn answered(cx: &Command<'_>, key: Key, part: Result<HttpPart, CallError>) -> Result<(), Failure> {
    cx.execute(
        "UPDATE answers SET parts = parts + 1, late_parts = late_parts + results WHERE id = ?1",
        params![key.id],
    )?;
    let part = match part {
        Ok(part) => part,
        Err(error) => {
            let code = error.code as u32;
            cx.execute("UPDATE answers SET results = results + 1, code = ?2 WHERE id = ?1", params![key.id, code])?;
            return Ok(());
        }
    };
    let text: String = part.events().into_iter().map(|event| event.data).collect();
    if text == "fail" {
        return Err(Failure::internal("the server has asked for a failure"));
    }
    if text.ends_with("[DONE]") {
        cx.cancel_call(&call_name(&key.id));
    }
    let append = "UPDATE answers SET text = iif(?2, '', text) || ?3 WHERE id = ?1";
    cx.execute(append, params![key.id, part.is_first, text])?;
    if let Some(response) = part.response {
        let status = u32::from(response.status);
        cx.execute("UPDATE answers SET results = results + 1, status = ?2 WHERE id = ?1", params![key.id, status])?;
    } else if part.body.is_empty() {
        cx.execute("UPDATE answers SET interruptions = interruptions + 1 WHERE id = ?1", params![key.id])?;
    }
    Ok(())
}
