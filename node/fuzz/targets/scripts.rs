#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| mizuya_fuzz::scripts(data));
