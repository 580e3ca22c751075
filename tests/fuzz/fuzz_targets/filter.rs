#![no_main]

use weft_tests::fuzz::{filter, alloc_limit::Counting};

#[global_allocator]
static ALLOCATOR: Counting = Counting;

libfuzzer_sys::fuzz_target!(|data: &[u8]| filter::body(data));
