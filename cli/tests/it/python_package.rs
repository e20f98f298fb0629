//! The Python package, whose tests are in `client/python/tests`.

use crate::binaries::binary;
use crate::external_tools::tools_dir;
use std::process::Command;

fn assert_pytest_passes(arguments: &[&str]) {
    let mut check = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../client/python/check"));
    assert!(check.arg(tools_dir()).arg(binary()).args(arguments).status().expect("the script starts").success());
}

#[test]
#[ignore = "step python: needs tools"]
fn python_package_keeps_promises_under_faults() {
    assert_pytest_passes(&["-m", "not full"]);
}

#[test]
#[ignore = "step python-full: needs tools"]
fn python_package_works_under_load_and_behind_servers() {
    assert_pytest_passes(&[]);
}
