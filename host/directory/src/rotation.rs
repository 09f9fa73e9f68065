//! The rotation of a token: when its new secret expires, and which former one works beside it, for how long.

use bytes::Bytes;
use telegraft_ports::{Code, Rejection};
use telegraft_proto::internal::{AccessRecord, RotateToken};

/// The time from the creation of a token's secret to its expiry, in microseconds. `None` if it never expires, or if it
/// was created below the level of [`TokenRotation`](crate::ClusterFeature::TokenRotation).
#[must_use]
pub fn token_lifetime_us(token: &AccessRecord) -> Option<u64> {
    (token.expires_us != 0 && token.issued_us != 0).then(|| token.expires_us.saturating_sub(token.issued_us))
}

/// A token's record after its rotation. One former secret may keep working during the overlap, but never longer than it
/// would have without the rotation.
pub(crate) fn rotated_token(token: &AccessRecord, rotation: &RotateToken) -> Result<AccessRecord, Rejection> {
    let name = &token.name;
    let now_us = rotation.issued_us;
    let refuse = |message| Err(Rejection::module(Code::FailedPrecondition, message));
    let after = |seconds: u64| now_us.saturating_add(seconds.saturating_mul(1_000_000));
    let expires_us = match (rotation.valid_s, token_lifetime_us(token)) {
        (Some(0), _) => 0,
        (Some(seconds), _) => after(seconds),
        (None, Some(life_us)) => now_us.saturating_add(life_us),
        (None, None) if token.expires_us == 0 => 0,
        (None, None) => {
            return refuse(format!(
                "the token {name} is from before the upgrade, so its lifetime is unknown: give --expires"
            ));
        }
    };
    // At most one former secret keeps working: the one that is replaced now (`newer`), or the one before it.
    let newer = (&token.key, if token.expires_us == 0 { u64::MAX } else { token.expires_us });
    let (old_key, until_us) = match rotation.keeps_older {
        // Without an overlap, the former secret is dropped rather than given an expiry: a host whose clock is behind
        // would otherwise keep accepting it.
        _ if rotation.overlap_s == 0 => (&Bytes::new(), 0),
        _ if token.old_expires_us <= now_us => newer,
        Some(true) => (&token.old_key, token.old_expires_us),
        Some(false) => newer,
        // The caller must choose: if the reply to the last rotation was lost, nobody has the newer secret.
        None => {
            return refuse(format!(
                "the token {name} was rotated before, and its former secret still works. Say which of the two is in use and \
                 goes on working, with `--keep older` or `--keep newer`; or end both with `--overlap 0s`"
            ));
        }
    };
    let old_key = old_key.clone();
    let old_expires_us = until_us.min(after(rotation.overlap_s));
    Ok(AccessRecord {
        key: rotation.key.clone(),
        issued_us: now_us,
        expires_us,
        old_key,
        old_expires_us,
        ..token.clone()
    })
}

/// What the audit log says of a rotation that has led to `token`.
pub(crate) fn detail(token: &AccessRecord) -> String {
    let life =
        token_lifetime_us(token).map_or("never expires".to_owned(), |us| format!("valid for {} s", us / 1_000_000));
    format!("{life}, overlap of {} s", token.old_expires_us.saturating_sub(token.issued_us) / 1_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: u64 = 1_000_000;

    fn at(now_s: u64, key: &'static str, overlap_s: u64) -> RotateToken {
        RotateToken { key: key.into(), issued_us: now_s * S, overlap_s, ..RotateToken::default() }
    }

    fn first() -> AccessRecord {
        AccessRecord { key: "a".into(), issued_us: 100 * S, expires_us: 200 * S, ..AccessRecord::default() }
    }

    #[test]
    fn the_lifetime_stays_and_an_overlap_prolongs_nothing() {
        for (now_s, overlap_s, old_expires_s) in [(150, 10, 160), (150, u64::MAX, 200), (300, 10, 200), (150, 0, 0)] {
            let token = rotated_token(&first(), &at(now_s, "b", overlap_s)).unwrap();
            assert_eq!((token.expires_us, token.old_expires_us), ((now_s + 100) * S, old_expires_s * S));
            assert_eq!(token.old_key.is_empty(), overlap_s == 0);
        }
        let of_a_release = AccessRecord { issued_us: 0, ..first() };
        assert_eq!(rotated_token(&of_a_release, &at(150, "b", 10)).unwrap_err().code(), Code::FailedPrecondition);
        let lasting = rotated_token(&of_a_release, &RotateToken { valid_s: Some(0), ..at(150, "b", 10) }).unwrap();
        let again = rotated_token(&lasting, &at(170, "c", 10)).unwrap();
        assert_eq!((again.expires_us, &*again.old_key, again.old_expires_us), (0, &b"b"[..], 180 * S));
    }

    #[test]
    fn a_rotation_during_an_overlap_must_say_which_secret_goes_on() {
        let token = rotated_token(&first(), &at(150, "b", 20)).unwrap();
        let again = |keeps_older, overlap_s| {
            let token = rotated_token(&token, &RotateToken { keeps_older, ..at(160, "c", overlap_s) }).ok()?;
            Some((token.old_key, token.old_expires_us / S))
        };
        assert_eq!(again(None, 20), None);
        assert_eq!(again(Some(true), 20), Some(("a".into(), 170)));
        assert_eq!(again(Some(false), 20), Some(("b".into(), 180)));
        assert_eq!(again(None, 0), Some((Bytes::new(), 0)));
    }
}
