//! Simulated members that create their cluster together.

use crate::simulation_checks::assert_directed_valid;
use shkv_tests::sim::directed::{FirstLists, INTERRUPTED_CREATION, WIPED_DISKS, WIPED_DISKS_SEEDS, wipe_disks};

#[test]
fn wiped_first_member_loses_nothing_in_any_order() {
    assert_directed_valid(WIPED_DISKS, 6);
}

#[test]
fn wiped_disks_expose_a_member_that_creates_alone() {
    let violations = wipe_disks(1, None, FirstLists::Nobody).violations;
    assert!(violations.iter().any(|text| text.contains("has lost the row")), "{violations:?}");
}

#[test]
fn interrupted_creation_is_completed() {
    assert_directed_valid(INTERRUPTED_CREATION, 6);
}

#[test]
#[ignore = "step simulations: takes long"]
fn creation_survives_all_wipes_and_many_interruptions() {
    assert_directed_valid(WIPED_DISKS, WIPED_DISKS_SEEDS);
    assert_directed_valid(INTERRUPTED_CREATION, 48);
}
