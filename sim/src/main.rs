//! `weft-sim`: runs seeds, replays one, or checks that a seed is deterministic.

mod child;
mod cli;
mod prove;

/// The C library's allocator costs a tenth of a seed's run time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    cli::main()
}
