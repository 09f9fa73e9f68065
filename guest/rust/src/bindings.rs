//! The generated Rust bindings of `wit/machine.wit`. The generated code needs `unsafe` for the
//! canonical ABI; nothing else in a module does.
#![allow(missing_docs, unsafe_code, clippy::all)]

wit_bindgen::generate!({
    path: "../../wit",
    // A component imports only what its module calls.
    world: "state-machine-with-cancellation",
    // Parameters are borrowed, so those of a statement are not copied before they are passed to the host.
    ownership: Borrowing { duplicate_if_necessary: true },
    pub_export_macro: true,
    export_macro_name: "export_state_machine",
    default_bindings_module: "telegraft_guest::bindings",
    runtime_path: "telegraft_guest::bindings::runtime",
});
pub use wit_bindgen::rt as runtime;

/// The export that `reversible-state-machine` has in addition to `state-machine`, as a separate world. A module that
/// exports both implements `reversible-state-machine`; a module without a downgrade exports only the first.
pub mod reversible {
    wit_bindgen::generate!({
        path: "../../wit",
        inline: "package telegraft:guest; world reversible { export telegraft:machine/downgrade@0.2.0; }",
        world: "telegraft:guest/reversible",
        ownership: Borrowing { duplicate_if_necessary: true },
        pub_export_macro: true,
        export_macro_name: "export_downgrade",
        default_bindings_module: "telegraft_guest::bindings::reversible",
        runtime_path: "telegraft_guest::bindings::runtime",
        with: { "telegraft:machine/types@0.2.0": crate::bindings::telegraft::machine::types },
    });
}
