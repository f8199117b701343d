//! The program `local-kubernetes`; `--help` lists what it can do.

fn main() -> std::process::ExitCode {
    mizuya_local_kubernetes::run()
}
