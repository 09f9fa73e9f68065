//! The module for tests of routes and deployments. Tests make other versions by replacing a text in the component.

#![deny(unsafe_code)]

mod proto {
    telegraft_guest::include_proto!("inbox.v1");
}

use proto::{
    Inbox, InboxService,
    telegraft::route::v1::{RouteRequest, RouteResponse},
};
use telegraft_guest::{Command, Failure, Migration, Query, params};

/// The module for tests of routes and deployments.
pub struct InboxModule;

telegraft_guest::module!(InboxModule { name: "inbox", migrations: MIGRATIONS, services: [InboxService] });

const MIGRATIONS: &[Migration] = &[Migration::new(&["CREATE TABLE letters (body TEXT NOT NULL, spare_a TEXT)"])];

fn answer(status: u32, text: String) -> RouteResponse {
    RouteResponse { status, body: text.into_bytes(), ..RouteResponse::default() }
}

impl Inbox for InboxModule {
    fn take(cx: &Command<'_>, request: RouteRequest) -> Result<RouteResponse, Failure> {
        if cx.setting("closed").is_some() {
            return Err(Failure::failed_precondition("the inbox is closed"));
        }
        if cx.setting("early").is_some() {
            return Ok(answer(404, String::new()));
        }
        if request.query.contains_key("endless") {
            let endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";
            let _: (i64,) = cx.query_one(endless, params![])?;
        }
        cx.execute(
            "INSERT INTO letters (body) VALUES (?1)",
            params![String::from_utf8_lossy(&request.body).into_owned()],
        )?;
        let (count,): (i64,) = cx.query_one("SELECT count(*) FROM letters", params![])?;
        Ok(answer(201, count.to_string()))
    }

    fn keep(cx: &Command<'_>, request: RouteRequest) -> Result<RouteResponse, Failure> {
        Self::take(cx, request)
    }

    fn list(cx: &Query<'_>, _: RouteRequest) -> Result<RouteResponse, Failure> {
        let bodies = cx.query_as::<(String,)>("SELECT body || char(10) FROM letters ORDER BY rowid", params![])?;
        Ok(answer(0, bodies.into_iter().map(|(body,)| body).collect()))
    }

    fn show(cx: &Query<'_>, request: RouteRequest) -> Result<RouteResponse, Failure> {
        let RouteRequest { method, params, headers, query, .. } = request;
        let caller = &cx.caller().principal;
        let text = format!("this is the inbox in version A: {method} {params:?} {headers:?} by {caller}");
        Ok(RouteResponse { content_type: "text/x-shown".to_owned(), headers: query, ..answer(0, text) })
    }
}
