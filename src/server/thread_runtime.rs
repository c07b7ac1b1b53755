//! A tokio runtime that may be dropped anywhere, including in async code.

use std::ops::Deref;

use tokio::runtime::Runtime;

/// A runtime that shuts down in the background when dropped. Dropping a plain runtime inside another one panics, which
/// would hide the error of a failed startup.
pub struct ThreadRuntime(Option<Runtime>);

impl From<Runtime> for ThreadRuntime {
    fn from(runtime: Runtime) -> Self {
        Self(Some(runtime))
    }
}

impl Deref for ThreadRuntime {
    type Target = Runtime;

    fn deref(&self) -> &Runtime {
        self.0.as_ref().expect("only the drop takes the runtime")
    }
}

impl Drop for ThreadRuntime {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}
