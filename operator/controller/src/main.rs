//! The operator's program. See `io/cli.rs` for its commands.

use clap::Parser;
use mizuya_operator::io::cli;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> anyhow::Result<()> {
    cli::main(cli::Arguments::parse())
}
