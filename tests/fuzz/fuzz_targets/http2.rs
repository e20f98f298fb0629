//! The frames that a client of etcd's API sends before it is authenticated.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    shkv_etcd::check_any_frames(bytes);
});
