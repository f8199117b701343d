//! The program that pods run.

use std::process::ExitCode;

use clap::Parser;
use mizuya_node::{
    process::{arguments::Arguments, program},
    thread_cache::CachingAllocator,
};

#[global_allocator]
static ALLOCATOR: CachingAllocator = CachingAllocator;

fn main() -> ExitCode {
    match program::run(Arguments::parse()) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("mizuya-node: {error:#}");
            ExitCode::FAILURE
        }
    }
}
