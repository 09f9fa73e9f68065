//! The key `caller` of a call or a read: who makes it.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::Value;
use telegraft_proto::internal::{Caller, Claim, caller::Kind};

const FORMS: &str = "write caller = \"ada\", or caller = { principal = \"ada\", roles = [\"admin\"] }";

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct RawCaller {
    principal: String,
    kind: Option<RawKind>,
    roles: BTreeSet<String>,
    claims: BTreeMap<String, Value>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum RawKind {
    Anonymous,
    Certificate,
    Token,
}

/// The caller that a name or a table describes, as a host passes it: roles and claims are sorted, and an anonymous
/// caller without roles is `None`. The error says what is wrong.
pub(crate) fn parse_caller(value: &Value) -> Result<Option<Caller>, String> {
    let RawCaller { principal, kind, roles, claims } = match value {
        Value::String(name) => RawCaller { principal: name.clone(), ..RawCaller::default() },
        Value::Object(_) => RawCaller::deserialize(value).map_err(|error| format!("caller: {error}; {FORMS}"))?,
        _ => return Err(format!("{value} is not a caller: {FORMS}")),
    };
    let kind = match (kind, principal.is_empty()) {
        (None | Some(RawKind::Anonymous), true) if claims.is_empty() => Kind::Anonymous,
        (None | Some(RawKind::Token), false) => Kind::Token,
        (Some(RawKind::Certificate), false) => Kind::Certificate,
        (Some(RawKind::Anonymous), false) => return Err("an anonymous caller has no principal: remove it".to_owned()),
        (_, true) => return Err(format!("a caller with a token or a certificate needs a principal: {FORMS}")),
    };
    if kind == Kind::Anonymous && roles.is_empty() {
        return Ok(None);
    }
    let claim = |(name, value)| match value {
        Value::String(value) => Claim { name, value },
        other => Claim { name, value: other.to_string() },
    };
    let roles = roles.into_iter().collect();
    let claims = claims.into_iter().map(claim).collect();
    Ok(Some(Caller { principal, kind: kind.into(), roles, claims, route: None }))
}
