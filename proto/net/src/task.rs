//! Type erasure for the futures of tasks.

use std::pin::Pin;

/// A future whose type is erased.
pub type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Erases the type of a future before it is spawned. tokio compiles its task machinery four times for each type of
/// future, and inlines the future into it.
pub fn boxed<T>(future: impl Future<Output = T> + Send + 'static) -> Boxed<T> {
    Box::pin(future)
}
