//! [`Opaque`], a shared value whose type the compiler does not look into.

use std::{borrow::Borrow, ops::Deref, sync::Arc};

/// Like `Arc<T>`, but `Send` and `Sync` by its own type. Each access costs an indirect call.
///
/// It only shortens builds. For each asynchronous method of a service, the compiler proves again that all that the
/// method holds is `Send`, field by field, and through Wasmtime or SQLite these are thousands of types.
pub struct Opaque<T>(Arc<dyn Borrow<T> + Send + Sync>);

impl<T: Send + Sync + 'static> Opaque<T> {
    /// Shares a value.
    pub fn new(value: T) -> Self {
        Self(Arc::new(value))
    }
}

impl<T> Clone for Opaque<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> Deref for Opaque<T> {
    type Target = T;

    fn deref(&self) -> &T {
        (*self.0).borrow()
    }
}
