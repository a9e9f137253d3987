//! See `quorate_fuzz::etcd`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| quorate_fuzz::etcd(bytes));
