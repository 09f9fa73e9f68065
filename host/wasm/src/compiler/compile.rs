//! Compiles a module's bytes, in this process or in one of its own, and decides whether the module or this host is the
//! reason for a failure.

use telegraft_ports::{Digest, ErrorWithAdvice};
use wasmparser::{Validator, WasmFeatures};

use super::{
    complexity::complexity_refusal, extend::extend, foreign_imports::first_foreign_import, names::without_long_names,
    similar_labels::with_distinct_labels,
};
use crate::{
    engine,
    inspect::{BadModule, source},
};

/// Checks that a module's bytes are valid, and not too complex to compile.
///
/// # Errors
///
/// [`BadModule::Invalid`] or [`BadModule::TooComplex`], the same on every host.
pub fn check_complexity(module: &[u8]) -> Result<(), BadModule> {
    check_counts(&with_distinct_labels(module))
}

/// Like [`check_complexity`], for bytes whose labels are distinct already.
fn check_counts(bytes: &[u8]) -> Result<(), BadModule> {
    match complexity_refusal(bytes) {
        Ok(None) => Ok(()),
        Ok(Some(why)) => Err(BadModule::TooComplex(why)),
        Err(error) => Err(BadModule::Invalid(source(error))),
    }
}

/// Checks the complexity and the imports of a module, and passes its bytes to `run_compiler`. With `restorable`, the
/// module is first [extended](extend), and is compiled unchanged only if that fails. So only the module's own bytes
/// decide whether it is refused, and why.
pub(crate) fn compile<T>(
    module: &[u8],
    restorable: bool,
    mut run_compiler: impl FnMut(&[u8]) -> wasmtime::Result<T>,
) -> Result<T, BadModule> {
    let bytes = &*with_distinct_labels(module);
    check_counts(bytes)?;
    if let Some(name) = first_foreign_import(bytes) {
        return Err(BadModule::foreign_import(name));
    }
    if restorable
        && let Some(extended) = extend(bytes, &Digest::of(module))
        && let Ok(compiled) = run_compiler(&without_long_names(&extended))
    {
        return Ok(compiled);
    }
    run_compiler(&without_long_names(bytes)).map_err(|error| {
        // The validator sees only the bytes. If it accepts them and the engine does not, this host is the reason.
        match Validator::new_with_features(engine::PROPOSALS).validate_all(bytes) {
            Ok(_) => BadModule::NotChecked("the engine failed to compile it".to_owned(), Some(source(error))),
            Err(invalid) if invalid.missing_wasm_feature() == Some(WasmFeatures::CM_ASYNC) => {
                let advice = "Hosts have no async functions, streams or futures, so build for WASI 0.2";
                BadModule::Invalid(source(ErrorWithAdvice::new(error, advice)))
            }
            Err(_) => BadModule::Invalid(source(error)),
        }
    })
}
