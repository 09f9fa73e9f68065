//! The panics that this process has survived. A hook sees each of them, whichever thread or task it ends, so none goes
//! unnoticed.

use std::{any::Any, panic, time::SystemTime};

use parking_lot::Mutex;

/// The panics of this process.
#[derive(Clone, Debug)]
pub struct PanicRecord {
    /// Their number.
    pub count: u64,
    /// When the last one happened.
    pub last_at: SystemTime,
    /// The file and line of the last one. Its message is only in the log, because it may quote a user's data.
    pub last_location: String,
}

static PANICS: Mutex<Option<PanicRecord>> = Mutex::new(None);

/// Records all panics from now on. They are still printed.
pub fn start_recording() {
    let print = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        let last_location = info.location().map(ToString::to_string).unwrap_or_default();
        let mut panics = PANICS.lock();
        let count = panics.as_ref().map_or(0, |earlier| earlier.count) + 1;
        *panics = Some(PanicRecord { count, last_at: SystemTime::now(), last_location });
        drop(panics);
        print(info);
    }));
}

/// The panics since [`start_recording`]. `None` if there was none.
pub fn recorded() -> Option<PanicRecord> {
    PANICS.lock().clone()
}

/// The text of a panic that was caught.
pub fn message(payload: &(dyn Any + Send)) -> String {
    let text = payload.downcast_ref::<&str>().copied().or_else(|| payload.downcast_ref::<String>().map(String::as_str));
    text.unwrap_or("no message").to_owned()
}
