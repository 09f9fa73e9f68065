//! The module for tests of visitors, roles and secret links.

#![deny(unsafe_code)]

mod proto {
    telegraft_guest::include_proto!("board.v1");
}

use proto::{
    Board, BoardService, Note,
    telegraft::route::v1::{RouteRequest, RouteResponse},
};
use telegraft_guest::{Command, Failure, Migration, Query, params};

/// The module for tests of visitors, roles and secret links.
pub struct BoardModule;

telegraft_guest::module!(BoardModule { name: "board", migrations: MIGRATIONS, services: [BoardService] });

const MIGRATIONS: &[Migration] = &[Migration::new(&["CREATE TABLE links (token TEXT PRIMARY KEY) STRICT"])];

fn roles(cx: &Query<'_>) -> Note {
    Note { text: format!("roles={};", cx.caller().roles.join(",")), ..Note::default() }
}

impl Board for BoardModule {
    fn look(cx: &Query<'_>, _: Note) -> Result<Note, Failure> {
        Ok(roles(cx))
    }

    fn post(cx: &Command<'_>, _: Note) -> Result<Note, Failure> {
        Ok(roles(cx))
    }

    fn audit(cx: &Query<'_>, _: Note) -> Result<Note, Failure> {
        Ok(roles(cx))
    }

    fn clear(cx: &Command<'_>, _: Note) -> Result<Note, Failure> {
        Ok(roles(cx))
    }

    fn show(cx: &Query<'_>, _: RouteRequest) -> Result<RouteResponse, Failure> {
        Ok(RouteResponse { body: roles(cx).text.into_bytes(), ..RouteResponse::default() })
    }

    fn share(cx: &Command<'_>, _: Note) -> Result<Note, Failure> {
        let token = cx.new_secret_token();
        cx.execute("INSERT INTO links VALUES (?1)", params![token])?;
        Ok(Note { text: format!("{token} {}", cx.random().draw()), ..Note::default() })
    }

    fn unshare(cx: &Command<'_>, note: Note) -> Result<Note, Failure> {
        cx.execute("DELETE FROM links WHERE token = ?1", params![note.text])?;
        Ok(Note::default())
    }

    fn feed(cx: &Query<'_>, request: RouteRequest) -> Result<RouteResponse, Failure> {
        let token = request.params.get("token").cloned().unwrap_or_default();
        let row: Option<(i64,)> = cx.query_optional("SELECT 1 FROM links WHERE token = ?1", params![token])?;
        row.map(|_| RouteResponse::default()).ok_or_else(|| Failure::not_found("no such link"))
    }
}
