//! Decides which functions of the library (`guest/rust/src/system.rs`) stand in for those that the Wasm target lacks.
//!
//! The target's standard library has no clock and no output. Many crates take the target for a browser, and import
//! JavaScript through `wasm-bindgen`, mostly for the time. A module with an older library has no stand-ins.

use std::collections::BTreeMap;

use super::linked::{Code, LinkedModule};

/// Functions of the standard library, without angle brackets, and their stand-ins.
const STD_STAND_INS: [(&str, &str); 4] = [
    ("std::time::SystemTime::now", "__telegraft_now"),
    ("std::time::SystemTime::elapsed", "__telegraft_elapsed"),
    ("std::io::stdio::_print", "__telegraft_print"),
    ("std::io::stdio::_eprint", "__telegraft_eprint"),
];

/// Imports of JavaScript, as [`javascript_name`] gives them, and their stand-ins: `new Date()`, its `getTime()`,
/// `Date.now()`, and what releases an object. No other import returns, so every object is such a date.
const JAVASCRIPT_STAND_INS: [(&str, &str); 6] = [
    ("new_0", "__telegraft_any_handle"),
    ("new0", "__telegraft_any_handle"),
    ("__wbindgen_externref_statics_end", "__telegraft_any_handle"),
    ("getTime", "__telegraft_date_time"),
    ("now", "__telegraft_date_now"),
    ("__wbindgen_object_drop_ref", "__telegraft_drop_date"),
];

/// The stand-in for all other imports of JavaScript, whatever their types. It has no parameters, and panics.
pub(super) const NO_JAVASCRIPT: &str = "__telegraft_no_javascript";

/// The name of an import without what `wasm-bindgen` adds to it; `None` if it is not one of JavaScript.
pub(super) fn javascript_name<'a>(module: &str, name: &'a str) -> Option<&'a str> {
    let plain = name.strip_prefix("__wbg_").and_then(|name| name.rsplit_once('_')).map(|(plain, _hash)| plain);
    module.starts_with("__wbindgen").then(|| plain.unwrap_or(name))
}

/// The index of each function that has a stand-in, and that of the stand-in.
pub(super) fn find(linked: &LinkedModule<'_>) -> BTreeMap<u32, u32> {
    let look_up =
        |pairs: &[(&str, &'static str)], name: &str| pairs.iter().find(|pair| pair.0 == name).map(|pair| pair.1);
    let stand_in = |index: u32| {
        let name = match linked.function(index)?.code {
            Code::Import { module, name } => look_up(&JAVASCRIPT_STAND_INS, javascript_name(module, name)?),
            Code::Body(_) => {
                let name = format!("{:#}", rustc_demangle::demangle(linked.names.get(&index)?));
                look_up(&STD_STAND_INS, &name.replace(['<', '>'], ""))
            }
        };
        linked.exported(name?).filter(|stand_in| linked.type_of(*stand_in) == linked.type_of(index))
    };
    (0..).zip(&linked.functions).filter_map(|(index, _)| Some((index, stand_in(index)?))).collect()
}
