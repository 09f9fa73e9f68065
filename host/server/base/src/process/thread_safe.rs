//! [`thread_safe!`], which shortens builds.
//!
//! For each asynchronous function, the compiler proves again that all that it holds is `Send`, field by field. Through
//! the structs that most functions hold, these are thousands of types, and the proofs take two fifths of the time to
//! check the server.

/// Proves once that a struct is `Send` and `Sync`. It does not compile unless it names all fields, and each is both.
#[macro_export]
macro_rules! thread_safe {
    ($name:ident: $($field:ident),+ $(,)?) => {
        const _: () = {
            fn check<T: Send + Sync>(_: &T) {}
            const _: fn(&$name) = |$name { $($field),+ }| { $(check($field);)+ };
            // SAFETY: the closure above shows that all fields are `Send` and `Sync`, which is the compiler's own rule.
            #[allow(unsafe_code)]
            unsafe impl Send for $name {}
            #[allow(unsafe_code)]
            unsafe impl Sync for $name {}
        };
    };
}

pub use thread_safe;
