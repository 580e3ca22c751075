//! Determinism at the libc level: while a simulation is active on a thread, that thread's clock and randomness derive
//! from the seed. Product code uses its injected environment; this module covers libraries that call libc directly
//! (hash seeds, `ring`, election jitter).
//!
//! `getrandom`, `getentropy`, `clock_gettime` and `syscall` are interposed by defining them in the executable; outside
//! a simulation each behaves like libc's. x86_64 Linux only; the crate does not build elsewhere.

use std::cell::Cell;
use std::ffi::{c_int, c_long, c_uint, c_void};

thread_local! {
    static ACTIVE: Cell<bool> = const { Cell::new(false) };
    static RANDOM: Cell<u64> = const { Cell::new(0) };
    static NOW: Cell<u64> = const { Cell::new(0) };
}

/// Simulated wall clocks begin at 2026-01-01T00:00:00Z.
pub const EPOCH_S: u64 = 1_767_225_600;
const MONOTONIC_START: u64 = 1_000_000_000_000;

/// Switches this thread to the simulated clock and randomness.
pub fn activate(seed: u64) {
    RANDOM.set(seed ^ 0x5eed_0000_0000_0001);
    NOW.set(MONOTONIC_START);
    ACTIVE.set(true);
}

/// Switches this thread back to the real clock and randomness.
pub fn deactivate() {
    ACTIVE.set(false);
}

/// Sets the simulated time, in nanoseconds since its start.
pub fn set_now(nanos: u64) {
    NOW.set(MONOTONIC_START + nanos);
}

/// The simulated time in nanoseconds since its start.
pub fn now() -> u64 {
    NOW.get().saturating_sub(MONOTONIC_START)
}

/// splitmix64 (Steele, Lea, Flood: Fast splittable pseudorandom number generators, 2014).
fn next() -> u64 {
    let state = RANDOM.get().wrapping_add(0x9e37_79b9_7f4a_7c15);
    RANDOM.set(state);
    let z = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Fills `len` bytes at `buf`.
///
/// # Safety
/// `buf` must be valid for writes of `len` bytes.
unsafe fn fill(buf: *mut u8, len: usize) {
    let mut at = 0;
    while at < len {
        let bytes = next().to_le_bytes();
        let n = (len - at).min(8);
        // SAFETY: at + n <= len, and the caller guarantees len writable bytes.
        unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), buf.add(at), n) };
        at += n;
    }
}

/// A raw system call that bypasses libc.
///
/// # Safety
/// The arguments `a` must satisfy the kernel's contract for call `n`.
#[inline(always)]
unsafe fn raw(n: c_long, a: [usize; 6]) -> isize {
    let result: isize;
    // SAFETY: the x86_64 convention: number in rax, arguments in these six, rcx and r11 overwritten.
    unsafe {
        std::arch::asm!("syscall", inlateout("rax") n as isize => result, in("rdi") a[0], in("rsi") a[1],
            in("rdx") a[2], in("r10") a[3], in("r8") a[4], in("r9") a[5], lateout("rcx") _, lateout("r11") _,
            options(nostack));
    }
    result
}

/// Converts a raw system call result to libc's convention: -1 and errno on failure.
fn as_libc(result: isize) -> c_long {
    if (-4095..0).contains(&result) {
        // SAFETY: errno's address is valid for the thread's life.
        unsafe { *libc::__errno_location() = -result as c_int };
        -1
    } else {
        result as c_long
    }
}

/// libc's `getrandom`.
///
/// # Safety
/// As libc's: `buf` valid for writes of `len` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buf: *mut c_void, len: usize, flags: c_uint) -> isize {
    if ACTIVE.get() {
        // SAFETY: the caller guarantees that buf is valid.
        unsafe { fill(buf.cast(), len) };
        return len as isize;
    }
    // SAFETY: the caller guarantees that buf is valid.
    as_libc(unsafe { raw(libc::SYS_getrandom, [buf as usize, len, flags as usize, 0, 0, 0]) }) as isize
}

/// libc's `getentropy`.
///
/// # Safety
/// As libc's: `buf` valid for writes of `len` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getentropy(buf: *mut c_void, len: usize) -> c_int {
    // SAFETY: the caller guarantees that buf is valid.
    if unsafe { getrandom(buf, len, 0) } < 0 { -1 } else { 0 }
}

/// libc's `syscall`: variadic there, the same registers on x86_64. `ring` asks for randomness through it.
///
/// # Safety
/// As libc's for call `n`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn syscall(n: c_long, a: usize, b: usize, c: usize, d: usize, e: usize, f: usize) -> c_long {
    if ACTIVE.get() && n == libc::SYS_getrandom {
        // SAFETY: the caller guarantees a valid buffer, as the kernel requires.
        unsafe { fill(a as *mut u8, b) };
        return b as c_long;
    }
    if ACTIVE.get() && n == libc::SYS_clock_gettime {
        // SAFETY: the caller guarantees a valid pointer, as the kernel requires.
        return c_long::from(unsafe { clock_gettime(a as c_int, b as *mut libc::timespec) });
    }
    // SAFETY: the caller guarantees valid arguments.
    as_libc(unsafe { raw(n, [a, b, c, d, e, f]) })
}

/// libc's `clock_gettime`.
///
/// # Safety
/// As libc's: `time` valid for a write.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(id: c_int, time: *mut libc::timespec) -> c_int {
    if ACTIVE.get() {
        let nanos = NOW.get();
        let wall = id == libc::CLOCK_REALTIME || id == libc::CLOCK_REALTIME_COARSE;
        let base = if wall { EPOCH_S as i64 } else { 0 };
        let value =
            libc::timespec { tv_sec: base + (nanos / 1_000_000_000) as i64, tv_nsec: (nanos % 1_000_000_000) as i64 };
        // SAFETY: the caller guarantees a valid pointer.
        unsafe { *time = value };
        return 0;
    }
    // SAFETY: the caller guarantees a valid pointer.
    as_libc(unsafe { raw(libc::SYS_clock_gettime, [id as usize, time as usize, 0, 0, 0, 0]) }) as c_int
}

/// Real monotonic nanoseconds, even while a simulation is active: for watchdogs and throughput figures.
pub fn real_nanos() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    let at = &raw mut time;
    // SAFETY: `at` is valid for the write.
    unsafe { raw(libc::SYS_clock_gettime, [libc::CLOCK_MONOTONIC as usize, at as usize, 0, 0, 0, 0]) };
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}
