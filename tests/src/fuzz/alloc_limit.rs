//! Bounds a parser's memory to a multiple of its input's size, whatever lengths the input claims.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

/// Counts each thread's allocated bytes. Programs that run the fuzz bodies install it as the global allocator.
pub struct Counting;

thread_local! {
    static USED: Cell<isize> = const { Cell::new(0) };
    static PEAK: Cell<isize> = const { Cell::new(0) };
}

fn count(bytes: isize) {
    // The thread-locals are gone while a thread exits.
    let _ = USED.try_with(|used| {
        used.set(used.get() + bytes);
        let _ = PEAK.try_with(|peak| peak.set(peak.get().max(used.get())));
    });
}

// SAFETY: every call goes to the system's allocator unchanged; counting neither allocates nor unwinds.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as isize);
        // SAFETY: the caller upholds the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        count(-(layout.size() as isize));
        // SAFETY: the caller upholds the same contract.
        unsafe { System.dealloc(at, layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(size as isize - layout.size() as isize);
        // SAFETY: the caller upholds the same contract.
        unsafe { System.realloc(at, layout, size) }
    }
}

/// Runs `parse`, and returns its result and its peak additional memory.
pub fn peak_allocation<T>(parse: impl FnOnce() -> T) -> (T, usize) {
    let before = USED.get();
    PEAK.set(before);
    let value = parse();
    (value, (PEAK.get() - before).max(0) as usize)
}

/// Runs a parser on `len` bytes of input, and panics if it allocates more than 512 times that, plus 64 KiB.
///
/// One byte of input may announce one list item, and the largest items take a few hundred bytes.
pub fn with_alloc_limit<T>(len: usize, parse: impl FnOnce() -> T) -> T {
    let (value, used) = peak_allocation(parse);
    let may = 512 * len + (64 << 10);
    assert!(used <= may, "{used} bytes of memory for {len} bytes of input");
    value
}
