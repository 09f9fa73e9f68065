//! Limits as clients see them: the check of a request that sets some, and the answer.

use telegraft_machine::Limits;
use telegraft_proto::{
    internal,
    v1::{self, MachineLimits},
};
use telegraft_server_base::refusal::Refusal;

/// Returns the limits that a request sets, for the log.
///
/// # Errors
///
/// Refuses a request that sets no limit, or a limit outside its range: the machine would silently correct the value.
pub fn validate_requested(requested: Option<v1::Limits>) -> Result<internal::Limits, Refusal> {
    let requested = to_internal(&requested.unwrap_or_default());
    if requested == internal::Limits::default() {
        return Err(Refusal::bad_call("the request sets no limit: set at least one to a value greater than 0"));
    }
    let [min, max] = [Limits::MIN, Limits::MAX].map(|bound| internal::Limits::from(bound).named());
    let problems: Vec<String> = requested
        .named()
        .into_iter()
        .zip(min.into_iter().zip(max))
        .filter_map(|((name, value), ((_, least), (_, most)))| {
            if value == 0 {
                // The request does not set this limit.
                None
            } else if value > most {
                Some(format!("{name} can be at most {most}, but {value} was requested"))
            } else if value < least {
                Some(format!("{name} must be at least {least}, but {value} was requested"))
            } else {
                None
            }
        })
        .collect();
    if problems.is_empty() { Ok(requested) } else { Err(Refusal::bad_call(problems.join("; "))) }
}

/// The answer with the `limits` that hold at a log index. `used` is the logical size of the data.
pub fn to_reply(index: u64, limits: Limits, default: Limits, used: u64) -> MachineLimits {
    MachineLimits {
        limits: Some(to_client(limits)),
        max: Some(to_client(Limits::MAX)),
        default: Some(to_client(default)),
        database_bytes_used: used,
        index,
    }
}

/// Converts between the clients' `Limits` message and the log's, which have the same fields. The macro names every
/// field, so the compiler reports one that is missing.
macro_rules! same_in_both {
    ($($field:ident),+) => {
        /// Converts limits to the clients' message.
        pub fn to_client(limits: Limits) -> v1::Limits {
            let internal::Limits { $($field),+ } = limits.into();
            v1::Limits { $($field),+ }
        }

        fn to_internal(asked: &v1::Limits) -> internal::Limits {
            let v1::Limits { $($field),+ } = *asked;
            internal::Limits { $($field),+ }
        }
    };
}

same_in_both!(
    fuel,
    memory_bytes,
    sql_steps,
    rows,
    result_bytes,
    reply_bytes,
    value_bytes,
    database_bytes,
    module_bytes
);

#[cfg(test)]
mod tests {
    use super::*;
    use telegraft_server_base::refusal::Cause;

    #[test]
    fn a_limit_above_the_maximum_is_named_with_both_figures() {
        let asked = v1::Limits { fuel: Limits::MAX.fuel + 1, rows: 1, ..v1::Limits::default() };
        let refused = validate_requested(Some(asked)).unwrap_err();
        assert_eq!(refused.cause, Cause::BadCall);
        let most = Limits::MAX.fuel;
        let expected = format!("fuel can be at most {most}, but {} was requested", most + 1);
        assert!(refused.message.contains(&expected) && !refused.message.contains("rows"), "{refused:?}");
        assert!(validate_requested(Some(to_client(Limits::MAX))).is_ok());
        assert!(validate_requested(Some(v1::Limits::default())).is_err(), "nothing to change");
        let refused = validate_requested(Some(v1::Limits { value_bytes: 1000, ..v1::Limits::default() })).unwrap_err();
        assert!(refused.message.contains("value_bytes must be at least 262144"), "{refused:?}");
    }

    #[test]
    fn no_limit_is_lost_in_conversion() {
        let all = to_client(Limits::MAX);
        assert!(to_internal(&all).named().iter().all(|(_, value)| *value > 0));
        assert_eq!(to_client(Limits::from(&to_internal(&all))), all);
    }
}
