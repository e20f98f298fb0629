//! The binary `shkv`. Its code is in the library, which cargo can compile while the other crates are still optimised.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    shkv::main()
}
