//! Runs other programs to completion.

use anyhow::{Context, Result, bail};
use std::io::Write;
use std::process::{Command, Output, Stdio};

/// Runs a program and returns what it printed. If it fails, the error has its standard error.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    let result = command
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("can't start {}", command.get_program().display()))?;
    checked(command, &result)
}

/// As [`output`], with a standard input.
pub(crate) fn output_with_input(command: &mut Command, input: &str) -> Result<String> {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("can't start {}", command.get_program().display()))?;
    // This can't deadlock: our inputs are small, and the programs read all of it before they print.
    child.stdin.take().context("the pipe was just created")?.write_all(input.as_bytes())?;
    let result = child.wait_with_output()?;
    checked(command, &result)
}

/// As [`output`], for programs whose output doesn't matter.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    output(command).map(drop)
}

/// Whether there is a program with this name on the PATH, or at this path.
pub(crate) fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    // iptables and others are in folders that are not on the PATH of unprivileged users.
    let folders = std::env::split_paths(&path).chain(["/usr/sbin".into(), "/sbin".into()]);
    folders.into_iter().any(|folder| folder.join(program).is_file())
}

fn checked(command: &Command, result: &Output) -> Result<String> {
    if !result.status.success() {
        bail!("`{}` failed ({}): {}", line(command), result.status, String::from_utf8_lossy(&result.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&result.stdout).into_owned())
}

fn line(command: &Command) -> String {
    let arguments = command.get_args().map(|argument| argument.to_string_lossy());
    std::iter::once(command.get_program().to_string_lossy()).chain(arguments).collect::<Vec<_>>().join(" ")
}
