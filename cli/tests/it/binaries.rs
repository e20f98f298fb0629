//! The `shkv` that the tests run.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// Returns the binary under test: the one that `SHKV_TEST_BINARY` names, such as a release build, or that of this build.
pub(crate) fn binary() -> &'static Path {
    static CHOSEN: LazyLock<Option<PathBuf>> = LazyLock::new(|| {
        // Cargo runs tests in the directory of their crate; a relative path is meant from the root of the repository.
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(std::env::var_os("SHKV_TEST_BINARY")?);
        // Some tests find it through `PATH`, and would run another binary if it had another name.
        assert!(path.is_file() && path.ends_with("shkv"), "SHKV_TEST_BINARY is {path:?}; it must be a file named shkv");
        Some(path)
    });
    CHOSEN.as_deref().unwrap_or(binary_with_hooks())
}

/// Returns the development build. A release build ignores `SHKV_TEST_CRASH_AT` and `SHKV_TEST_SHORT_IDLE`.
pub(crate) fn binary_with_hooks() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_shkv"))
}
