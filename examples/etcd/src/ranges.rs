//! Range: reads the keys as they are now, or as they were at a revision.

use telegraft_guest::{Failure, Query, params};

use crate::{
    changes::{self, COLUMNS, Change},
    errors,
    key_range::KeyRange,
    proto::{
        RangeRequest, RangeResponse,
        range_request::{SortOrder, SortTarget},
    },
    revisions::Revisions,
};

/// Refuses a request that is wrong whatever the store holds.
pub(crate) fn validate(request: &RangeRequest) -> Result<(), Failure> {
    errors::require_key(&request.key)?;
    if SortOrder::try_from(request.sort_order).is_err() || SortTarget::try_from(request.sort_target).is_err() {
        return Err(errors::invalid_sort_option());
    }
    Ok(())
}

pub(crate) fn read(query: &Query<'_>, revisions: Revisions, request: &RangeRequest) -> Result<RangeResponse, Failure> {
    let revision = if request.revision > 0 { request.revision } else { revisions.newest };
    if revision > revisions.newest {
        return Err(errors::future_revision());
    }
    if revision < revisions.compacted {
        return Err(errors::compacted_revision());
    }
    let rows = rows_in_effect(KeyRange::new(&request.key, &request.range_end), revision == revisions.newest);
    let (count,) =
        query.query_one(&format!("SELECT count(*) FROM {rows}"), params![request.key, request.range_end, revision])?;
    let mut response = RangeResponse { header: revisions.header(), count, ..RangeResponse::default() };
    if request.count_only || count == 0 {
        return Ok(response);
    }

    let mut puts = select(query, &rows, revision, request)?;
    response.more = request.limit > 0 && puts.len() as i64 > request.limit;
    if response.more {
        puts.pop();
    }
    response.kvs.reserve(puts.len());
    for put in puts {
        response.kvs.push(if request.keys_only { put.without_value() } else { put.with_value(query)? });
    }
    Ok(response)
}

/// What follows FROM to select the puts that are in effect at the revision ?3.
fn rows_in_effect(range: KeyRange<'_>, is_newest: bool) -> String {
    if is_newest {
        return format!("{} AND ?3 NOT NULL", changes::current_rows(range));
    }
    format!(
        "changes INDEXED BY changes_by_key \
         WHERE {} AND revision <= ?3 AND (end_revision IS NULL OR end_revision > ?3)",
        range.condition()
    )
}

/// Filters and sorts the rows. Returns one more than the limit, if there are as many.
fn select(query: &Query<'_>, rows: &str, revision: i64, request: &RangeRequest) -> Result<Vec<Change>, Failure> {
    let upper_bound = |bound: i64| if bound == 0 { i64::MAX } else { bound };
    let rows_max = if request.limit > 0 { request.limit.saturating_add(1) } else { i64::MAX };
    // The plus keeps SQLite from preferring these bounds to those of the key.
    let sql = format!(
        "SELECT {COLUMNS} FROM {rows} AND +revision BETWEEN ?4 AND ?5 AND create_revision BETWEEN ?6 AND ?7 \
         ORDER BY {} LIMIT ?8",
        ordering(request)
    );
    query.query_as(
        &sql,
        params![
            request.key,
            request.range_end,
            revision,
            request.min_mod_revision,
            upper_bound(request.max_mod_revision),
            request.min_create_revision,
            upper_bound(request.max_create_revision),
            rows_max
        ],
    )
}

/// What follows ORDER BY. Keys break ties.
fn ordering(request: &RangeRequest) -> String {
    let direction = if request.sort_order() == SortOrder::Descend { "DESC" } else { "ASC" };
    let column = match request.sort_target() {
        SortTarget::Key => return format!("key {direction}"),
        SortTarget::Version => "version",
        SortTarget::Create => "create_revision",
        SortTarget::Mod => "revision",
        SortTarget::Value => changes::VALUE,
    };
    format!("{column} {direction}, key")
}
