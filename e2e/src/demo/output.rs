//! Formats the demo's output.

use anyhow::{Context, Result};
use std::time::Instant;

/// Numbers and times the steps.
#[derive(Debug)]
pub(super) struct Steps {
    current: usize,
    total: usize,
}

impl Steps {
    /// Continues the numbering after `done` steps, with `left` to go.
    pub(super) fn after(done: usize, left: usize) -> Self {
        Self { current: done, total: done + left }
    }

    /// Runs a step and prints its title and duration. If it fails, the error ends with `how_to_fix`.
    pub(super) async fn run<T>(
        &mut self,
        title: &str,
        how_to_fix: &str,
        step: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        self.current += 1;
        println!("\n[{}/{}] {title}", self.current, self.total);
        let start = Instant::now();
        let result = step.await.with_context(|| format!("step {} failed: {title}\n{how_to_fix}", self.current))?;
        println!("      {:.1} s", start.elapsed().as_secs_f64());
        Ok(result)
    }
}

/// Prints a step's results, indented below its title.
pub(super) fn print(text: impl std::fmt::Display) {
    for line in text.to_string().lines() {
        println!("      {line}");
    }
}
