//! The Python package, whose tests are in `client/python/tests`.

use crate::binaries::binary;
use crate::external_tools::tools_dir;
use std::process::Command;

#[test]
#[ignore = "needs tools; .ci/run runs it"]
fn python_package_keeps_promises_under_faults() {
    let mut check = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../client/python/check"));
    assert!(check.arg(tools_dir()).arg(binary()).status().unwrap().success());
}
