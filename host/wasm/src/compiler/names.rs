//! Hides names of functions from the engine that are too long for the [stacks](crate::stack) of failed calls.

use std::borrow::Cow;

use wasmparser::{KnownCustom, Name, NameSectionReader, Parser, Payload};

use crate::stack::NAME_BYTES_MAX;

/// Returns the component with each name section that has too long a name renamed from `name` to `nam-`, so that the
/// engine ignores the section. The length stays the same, so all other bytes keep their offsets.
pub(super) fn without_long_names(component: &[u8]) -> Cow<'_, [u8]> {
    let mut bytes = Cow::Borrowed(component);
    for payload in Parser::new(0).parse_all(component).map_while(Result::ok) {
        if let Payload::CustomSection(section) = payload
            && let KnownCustom::Name(names) = section.as_known()
            && has_long_name(names)
            && let Some(last_letter) = bytes.to_mut().get_mut(section.data_offset() as usize - 1)
        {
            *last_letter = b'-';
        }
    }
    bytes
}

/// Like the engine, this reads up to the first error.
fn has_long_name(names: NameSectionReader<'_>) -> bool {
    names.map_while(Result::ok).any(|name| match name {
        Name::Function(functions) => {
            functions.into_iter().map_while(Result::ok).any(|function| function.name.len() > NAME_BYTES_MAX)
        }
        _ => false,
    })
}
