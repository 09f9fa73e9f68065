//! The paths of routes: patterns such as `/hooks/{team}`, and the values that a request's path gives their names.

use std::collections::HashMap;

/// The values of a pattern's names.
pub type Params = HashMap<String, String>;

/// A part of a pattern between slashes. The variants are in the order of their precedence.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Segment {
    Literal(String),
    /// `{NAME}`: any one segment that is not empty.
    One,
    /// `{*NAME}`: the rest of the path.
    Rest,
}

/// The path of a route. Of two that match a request, the smaller one wins.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pattern {
    segments: Vec<Segment>,
    /// The names of the segments that are not literal.
    names: Vec<String>,
}

impl Pattern {
    /// Parses a pattern.
    ///
    /// # Errors
    ///
    /// Says what is wrong with it.
    pub fn parse(text: &str) -> Result<Self, String> {
        let rest = text.strip_prefix('/').ok_or("a path begins with a slash")?;
        let mut pattern = Self { segments: Vec::new(), names: Vec::new() };
        for segment in rest.split('/') {
            if pattern.segments.last() == Some(&Segment::Rest) {
                return Err("{*NAME} takes the rest of a path, so nothing can follow it".to_owned());
            }
            let Some(inner) = segment.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')) else {
                if segment.contains(['{', '}', '?', '#', '*', '%', ' ']) || segment.starts_with(':') {
                    return Err(format!(
                        "{segment:?} cannot be a part of a path: write plain text, {{NAME}} or {{*NAME}}"
                    ));
                }
                pattern.segments.push(Segment::Literal(segment.to_owned()));
                continue;
            };
            let (kind, name) = inner.strip_prefix('*').map_or((Segment::One, inner), |name| (Segment::Rest, name));
            let is_name = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
            if !is_name || pattern.names.iter().any(|earlier| earlier == name) {
                return Err(format!("{segment} needs a name of its own, of letters, digits and underscores"));
            }
            pattern.segments.push(kind);
            pattern.names.push(name.to_owned());
        }
        Ok(pattern)
    }

    /// Whether both match the same paths.
    #[must_use]
    pub fn matches_same_paths(&self, other: &Self) -> bool {
        self.segments == other.segments
    }

    /// Whether this pattern has precedence over `other`, and matches some of the same paths. `/a/b` shadows `/a/{x}`.
    pub(crate) fn shadows(&self, other: &Self) -> bool {
        let has_precedence = self.segments < other.segments;
        for pair in self.segments.iter().zip(&other.segments) {
            match pair {
                (Segment::Rest, _) | (_, Segment::Rest) => return has_precedence,
                (Segment::Literal(own), Segment::Literal(theirs)) if own != theirs => return false,
                _ => {}
            }
        }
        has_precedence && self.segments.len() == other.segments.len()
    }

    /// Its segments, without their names.
    pub(crate) fn shape(&self) -> impl Iterator<Item = &str> {
        self.segments.iter().map(|segment| match segment {
            Segment::Literal(text) => text.as_str(),
            Segment::One => "{}",
            Segment::Rest => "{*}",
        })
    }

    /// All names, in the order of their segments.
    pub(crate) fn names(&self) -> &[String] {
        &self.names
    }

    /// The names that stand for one segment each.
    pub fn single_names(&self) -> impl Iterator<Item = &str> {
        let count = self.segments.iter().filter(|segment| **segment == Segment::One).count();
        self.names.iter().take(count).map(String::as_str)
    }

    /// The values in a request's path; `None` if it does not match.
    #[must_use]
    pub fn matches(&self, path: &str) -> Option<Params> {
        let mut rest = path.strip_prefix('/');
        let mut values = Vec::new();
        for segment in &self.segments {
            let (first, after) = match rest?.split_once('/') {
                Some((first, after)) if *segment != Segment::Rest => (first, Some(after)),
                _ => (rest?, None),
            };
            let first = percent_decode(first)?;
            match segment {
                Segment::Literal(text) if *text == first => {}
                Segment::One if !first.is_empty() => values.push(first),
                Segment::Rest => values.push(first),
                _ => return None,
            }
            rest = after;
        }
        rest.is_none().then(|| self.names.iter().cloned().zip(values).collect())
    }
}

/// A part of a path without its percent-encoding; `None` if that is malformed, or no UTF-8.
#[must_use]
pub fn percent_decode(text: &str) -> Option<String> {
    let mut parts = text.as_bytes().split(|byte| *byte == b'%');
    let mut bytes = parts.next()?.to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        bytes.extend(crate::from_hex(digits)?);
        bytes.extend(rest);
    }
    String::from_utf8(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(pattern: &str, path: &str) -> Option<Vec<String>> {
        let mut all: Vec<_> = Pattern::parse(pattern).unwrap().matches(path)?.into_iter().collect();
        all.sort();
        Some(all.into_iter().map(|(name, value)| format!("{name}={value}")).collect())
    }

    #[test]
    fn a_path_gives_its_decoded_segments() {
        assert_eq!(values("/", "/").unwrap(), [""; 0]);
        assert_eq!(values("/é/{a}/{*b}", "/%C3%a9/x%2Fy+/1/2%20").unwrap(), ["a=x/y+", "b=1/2 "]);
        assert_eq!(values("/{*all}", "/").unwrap(), ["all="]);
        for path in ["/a", "/a/", "/a/b/", "/a/b/c", "/A/b", "a/b", "/a/%", "/a/%zz", "/a/%ff", "//a/b"] {
            assert_eq!(values("/a/{b}", path), None, "{path}");
        }
    }

    #[test]
    fn a_malformed_pattern_is_refused() {
        for pattern in ["", "a", "/:a", "/{}", "/{a}/{a}", "/{*a}/b", "/a{b}", "/a?b", "/*", "/{a-b}"] {
            assert!(Pattern::parse(pattern).is_err(), "{pattern}");
        }
    }
}
