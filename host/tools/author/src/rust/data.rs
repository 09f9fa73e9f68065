//! Completes texts in the data of a linked module, without moving anything: the lines that name handlers get their
//! places, and the standard library's bare error for what the target lacks gets the message of
//! `guest/rust/src/system.rs`.

use addr2line::gimli;
use telegraft_guest_build::HANDLER_LINE;

use super::{linked::LinkedModule, source_map};

/// The message of the standard library.
const STD_UNSUPPORTED_MESSAGE: &str = "operation not supported on this platform";

/// The first and the last words of the library's message.
const LIBRARY_MESSAGE_ENDS: (&str, &str) =
    ("A module has no files, sockets or processes.", "call servers with cx.http");

/// Returns a copy of the module in which the texts are completed. A module with an older library has no such texts, and
/// is returned unchanged.
pub(super) fn with_completed_texts(module: &[u8], linked: &LinkedModule<'_>) -> Result<Vec<u8>, gimli::Error> {
    let mut changed = module.to_vec();
    let places = source_map::trait_method_locations(linked)?;
    let (start, blanks) = HANDLER_LINE;
    // Each handler's line is `start`, a name such as `Polls::vote`, and blanks, which get " (src/lib.rs:33)". A
    // location that is too long loses its beginning.
    for (at, _) in find_in_data(module, linked, start.as_bytes()) {
        let rest = &mut changed[at + start.len()..];
        let (name, rest) = rest.split_at_mut(rest.iter().position(|byte| *byte == b' ').unwrap_or(0));
        let room = rest.get_mut(..blanks).filter(|room| room.trim_ascii().is_empty());
        // Services of two packages may have one name.
        let place = places.get(&*String::from_utf8_lossy(name)).filter(|places| places.len() == 1);
        if let (Some(room), Some(place)) = (room, place.and_then(|places| places.first())) {
            let text = format!(" ({})", &place[place.ceil_char_boundary(place.len().saturating_sub(blanks - 3))..]);
            room[..text.len()].copy_from_slice(text.as_bytes());
        }
    }
    // Redirect each `&str` that refers to the standard library's message to the library's longer message.
    if let Some(explained) = library_message_reference(module, linked) {
        for (_, address) in find_in_data(module, linked, STD_UNSUPPORTED_MESSAGE.as_bytes()) {
            for (at, _) in find_in_data(module, linked, &str_reference(address, STD_UNSUPPORTED_MESSAGE.len())) {
                changed[at..at + explained.len()].copy_from_slice(&explained);
            }
        }
    }
    Ok(changed)
}

/// The bytes of a `&str` that refers to the library's message; `None` if the module does not have that message.
fn library_message_reference(module: &[u8], linked: &LinkedModule<'_>) -> Option<Vec<u8>> {
    let (at, address) = *find_in_data(module, linked, LIBRARY_MESSAGE_ENDS.0.as_bytes()).first()?;
    let (last, _) =
        find_in_data(module, linked, LIBRARY_MESSAGE_ENDS.1.as_bytes()).into_iter().find(|(last, _)| *last > at)?;
    Some(str_reference(address, last + LIBRARY_MESSAGE_ENDS.1.len() - at))
}

/// A `&str` as it is in memory.
fn str_reference(address: u32, length: usize) -> Vec<u8> {
    [address.to_le_bytes(), (length as u32).to_le_bytes()].concat()
}

/// Where the data has these bytes: the offset in the module, and the address in memory.
fn find_in_data(module: &[u8], linked: &LinkedModule<'_>, wanted: &[u8]) -> Vec<(usize, u32)> {
    let mut found = Vec::new();
    for (address, range) in &linked.data {
        let windows = module[range.clone()].windows(wanted.len()).zip(range.start..).zip(*address..);
        found.extend(windows.filter(|((bytes, _), _)| *bytes == wanted).map(|((_, at), address)| (at, address)));
    }
    found
}
