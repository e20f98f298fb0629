//! Blocks of rows: the bytes are decoded as a block.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| shkv_node::inspect::check_any_block(bytes));
