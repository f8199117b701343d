//! Parses the command line and runs its verb.

use std::{env, ffi::OsString, path::Path, process::ExitCode};

use anyhow::{Result, bail, ensure};
use clap::{CommandFactory, Parser, Subcommand, error::ErrorKind};

use crate::{
    cli, completion, doctor, firewall,
    kubernetes::{KubectlFlags, Kubernetes},
    migrate,
    output::{self, Format},
    plan, report, sql, status, top, warm,
};

const EXAMPLES: &str = "Examples:
  kubectl mizuya status                   # the only cache of the namespace
  kubectl mizuya doctor sessions -n shop  # what is wrong, and how to fix it
  kubectl mizuya top sessions             # who uses the cache
  kubectl mizuya cli sessions -- get foo";

/// Inspect, diagnose, migrate and warm Mizuya caches.
#[derive(Debug, Parser)]
#[command(name = "kubectl-mizuya", bin_name = "kubectl mizuya", version, after_help = EXAMPLES)]
struct Arguments {
    #[command(subcommand)]
    verb: Verb,
    /// Print the result in a machine-readable format
    #[arg(short, long, global = true, value_name = "FORMAT")]
    output: Option<Format>,
    #[command(flatten, next_help_heading = "Options of kubectl")]
    kubectl: KubectlFlags,
}

#[derive(Debug, Subcommand)]
enum Verb {
    Status(status::Arguments),
    Top(top::Arguments),
    Doctor(doctor::Arguments),
    Cli(cli::Arguments),
    Firewall(firewall::Arguments),
    Report(report::Arguments),
    Plan(plan::Arguments),
    Sql(sql::Arguments),
    Migrate(Box<migrate::Arguments>),
    Warm(Box<warm::Arguments>),
    Completion(completion::Arguments),
}

pub(crate) async fn run() -> Result<ExitCode> {
    let words: Vec<OsString> = env::args_os().collect();
    if let Some(typed) = completion_request(&words) {
        return completion::complete(Arguments::command(), &typed).await.map(|()| ExitCode::SUCCESS);
    }
    let arguments = match Arguments::try_parse_from(words) {
        Ok(arguments) => arguments,
        Err(help) if !help.use_stderr() || help.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            help.exit()
        }
        Err(error) => bail!(usage_error(&error)),
    };
    let format = arguments.output;
    let kubernetes = async || Kubernetes::connect(&arguments.kubectl).await;
    match &arguments.verb {
        Verb::Status(verb) => status::run(verb, &kubernetes().await?, format).await?,
        Verb::Top(verb) => top::run(verb, &kubernetes().await?, format).await?,
        Verb::Doctor(verb) => return Box::pin(doctor::run(verb, &kubernetes().await?, format)).await,
        Verb::Cli(verb) => cli::run(verb, &kubernetes().await?, format).await?,
        Verb::Firewall(verb) => firewall::run(verb, &kubernetes().await?, format).await?,
        Verb::Report(verb) => report::run(verb, &kubernetes().await?, format).await?,
        Verb::Plan(verb) => return Box::pin(plan::run(verb, &kubernetes().await?, format)).await,
        Verb::Sql(verb) => sql::run(verb, kubernetes, format).await?,
        Verb::Migrate(verb) => return Box::pin(migrate::run(verb, kubernetes, format)).await,
        Verb::Warm(verb) => Box::pin(warm::run(verb, &kubernetes().await?, format)).await?,
        Verb::Completion(verb) => {
            ensure!(format.is_none(), "completion prints a shell script: remove --output");
            output::write(&completion::script(verb.shell, Arguments::command()))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the words to complete, if kubectl has called this program through the link `kubectl_complete-mizuya`.
fn completion_request(words: &[OsString]) -> Option<Vec<String>> {
    let (program, typed) = words.split_first()?;
    let is_link = Path::new(program).file_stem()? == completion::PROGRAM;
    is_link.then(|| typed.iter().map(|word| word.to_string_lossy().into_owned()).collect())
}

/// Shortens clap's message to one line, without the usage.
fn usage_error(error: &clap::Error) -> String {
    let text = error.to_string();
    let paragraphs = text.trim_start_matches("error: ").split("\n\n").map(str::trim);
    let useful = paragraphs.filter(|paragraph| !paragraph.starts_with("Usage:") && !paragraph.starts_with("For more"));
    let parts: Vec<String> = useful.map(|text| text.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
    format!("{}; see --help", parts.join("; "))
}

#[cfg(test)]
mod tests {
    use std::{io::Write, process::Stdio};

    use super::*;
    use crate::completion::{Candidates, candidates};

    fn parse(line: &str) -> Result<Arguments, clap::Error> {
        Arguments::try_parse_from(["kubectl-mizuya"].into_iter().chain(line.split(' ')))
    }

    #[test]
    fn flags_of_kubectl_are_accepted_anywhere() {
        for line in [
            "-n shop --context eu -o json status sessions",
            "status --namespace=shop sessions --context eu -ojson",
            "cli sessions -n shop get foo --context=eu -o json",
            "--context eu cli -n shop -o json -- lrange foo 0 -1",
        ] {
            let arguments = parse(line).unwrap();
            assert_eq!(arguments.kubectl.namespace.as_deref(), Some("shop"), "{line}");
            assert_eq!(arguments.kubectl.context.as_deref(), Some("eu"), "{line}");
            assert_eq!(arguments.output, Some(Format::Json), "{line}");
        }
    }

    #[test]
    fn every_verb_has_examples_that_parse() {
        let command = Arguments::command();
        for verb in command.get_subcommands().chain([&command]) {
            let help = verb.get_after_help().unwrap().to_string();
            let examples: Vec<&str> = help.split("kubectl mizuya ").skip(1).collect();
            assert!(!examples.is_empty(), "{}", verb.get_name());
            for example in examples {
                let line = example.split(['#', '|', '>', '<', ')', '\n']).next().unwrap().trim();
                assert!(parse(line).is_ok(), "{line}");
            }
        }
    }

    #[test]
    fn a_usage_error_is_one_line() {
        for (line, expected) in [
            ("stauts", "a similar subcommand exists: 'status'"),
            ("status -o wide", "[possible values: json, yaml]"),
            ("warm sessions", "--from"),
            ("migrate sessions", "--from"),
        ] {
            let error = usage_error(&parse(line).unwrap_err());
            assert!(error.contains(expected) && !error.contains('\n') && !error.contains("Usage"), "{error}");
        }
    }

    #[test]
    fn bash_completes_the_flags_of_a_verb() {
        let script = completion::script(clap_complete::Shell::Bash, Arguments::command());
        let complete = r#"eval "$(cat)"; COMP_WORDS=(kubectl-mizuya top --int); COMP_CWORD=2
            $(complete -p | grep -o '_kubectl[^ ]*') kubectl-mizuya --int top; echo "${COMPREPLY[*]}""#;
        let mut bash = std::process::Command::new("bash");
        let mut bash = bash.args(["-c", complete]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        bash.stdin.take().unwrap().write_all(script.as_bytes()).unwrap();
        assert_eq!(bash.wait_with_output().unwrap().stdout, b"--interval\n");
    }

    #[test]
    fn completion_follows_the_definition_of_the_command_line() {
        let words = |words: &[&str]| Candidates::Words(words.iter().map(|word| (*word).to_owned()).collect());
        for (line, expected) in [
            ("c", words(&["cli", "completion"])),
            ("-n shop st", words(&["status"])),
            ("status ", Candidates::Caches),
            ("top -n shop --interval 2s se", Candidates::Caches),
            ("status sessions ", words(&[])),
            ("warm a --from ", Candidates::Caches),
            ("status -o ", words(&["json", "yaml"])),
            ("status --output=y", words(&["yaml"])),
            ("firewall --sy", words(&["--syntax"])),
            ("status --namespace ", Candidates::Namespaces),
            ("status --context ", Candidates::Contexts),
            ("plan -f ", Candidates::Files),
            ("completion z", words(&["zsh"])),
            ("cli -- ", words(&[])),
        ] {
            let typed: Vec<String> = line.split(' ').map(str::to_owned).collect();
            assert_eq!(candidates(Arguments::command(), &typed), expected, "{line}");
        }
    }
}
