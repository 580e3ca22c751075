#![no_main]

use weft_tests::fuzz::{chunk, alloc_limit::Counting};

#[global_allocator]
static ALLOCATOR: Counting = Counting;

libfuzzer_sys::fuzz_target!(|data: &[u8]| chunk::body(data));
