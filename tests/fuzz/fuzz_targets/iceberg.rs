#![no_main]

use weft_tests::fuzz::{iceberg, alloc_limit::Counting};

#[global_allocator]
static ALLOCATOR: Counting = Counting;

libfuzzer_sys::fuzz_target!(|data: &[u8]| iceberg::body(data));
