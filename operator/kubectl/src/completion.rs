//! `kubectl mizuya completion`, and the answers to kubectl's own completion.
//!
//! To complete a plugin's arguments, kubectl runs `kubectl_complete-mizuya` with the words typed so far. It expects one
//! candidate on each line, and then a directive for the shell.

use std::time::Duration;

use anyhow::Result;
use clap::{Arg, Args, Command, FromArgMatches};
use clap_complete::Shell;
use k8s_openapi::api::core::v1::Namespace;
use kube::{Api, ResourceExt, api::ListParams};
use tokio::time::timeout;

use crate::{
    cache,
    kubernetes::{KubectlFlags, Kubernetes},
    output,
};

/// The name under which kubectl looks for the completion of this plugin.
pub(crate) const PROGRAM: &str = "kubectl_complete-mizuya";
const COMPLETE_FILES: &str = ":0";
const NO_FILES: &str = ":4";
/// Short, because the shell blocks during the lookup.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

const EXAMPLES: &str = "Examples:
  source <(kubectl mizuya completion bash)

To complete the plugin behind kubectl, including the names of caches, create this link in your PATH instead:
  ln -s \"$(command -v kubectl-mizuya)\" /usr/local/bin/kubectl_complete-mizuya";

/// Print a shell's completion script for the program kubectl-mizuya.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    pub(crate) shell: Shell,
}

pub(crate) fn script(shell: Shell, mut command: Command) -> String {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, "kubectl-mizuya", &mut script);
    // For bash, clap_complete spells a hyphenated program name inconsistently, which breaks completion after a verb.
    String::from_utf8_lossy(&script).replace("kubectl__subcmd__mizuya", "kubectl__mizuya")
}

/// The possible completions of the last word.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Candidates {
    Words(Vec<String>),
    Caches,
    Namespaces,
    Contexts,
    Files,
}

pub(crate) async fn complete(command: Command, typed: &[String]) -> Result<()> {
    let candidates = candidates(command.clone(), typed);
    let directive = if candidates == Candidates::Files { COMPLETE_FILES } else { NO_FILES };
    // A completion has no way to report errors.
    let names = timeout(LOOKUP_TIMEOUT, look_up(candidates, command, typed)).await;
    let names = names.ok().and_then(Result::ok).unwrap_or_default();
    let start = typed.last().and_then(|word| word.rsplit('=').next()).unwrap_or_default();
    let lines: String = names.into_iter().filter(|name| name.starts_with(start)).map(|name| name + "\n").collect();
    output::write(&format!("{lines}{directive}\n"))
}

async fn look_up(candidates: Candidates, command: Command, typed: &[String]) -> Result<Vec<String>> {
    let flags = || -> Result<KubectlFlags> {
        let complete_words = typed.split_last().map_or_default(|(_, before)| before);
        let words = [PROGRAM].into_iter().chain(complete_words.iter().map(String::as_str));
        Ok(KubectlFlags::from_arg_matches(&command.ignore_errors(true).try_get_matches_from(words)?)?)
    };
    match candidates {
        Candidates::Words(words) => Ok(words),
        Candidates::Files => Ok(Vec::new()),
        Candidates::Contexts => Ok(flags()?.read_kubeconfig()?.contexts.into_iter().map(|it| it.name).collect()),
        Candidates::Caches => {
            let caches = cache::list(&Kubernetes::connect(&flags()?).await?).await?;
            Ok(caches.iter().map(ResourceExt::name_any).collect())
        }
        Candidates::Namespaces => {
            let namespaces: Api<Namespace> = Api::all(Kubernetes::connect(&flags()?).await?.client);
            Ok(namespaces.list_metadata(&ListParams::default()).await?.iter().map(ResourceExt::name_any).collect())
        }
    }
}

/// Walks through the complete words, to find out which argument the last word belongs to.
pub(crate) fn candidates(mut root: Command, typed: &[String]) -> Candidates {
    root.build();
    let (last, before) = typed.split_last().map_or(("", typed), |(last, before)| (last, before));
    let mut command = &root;
    let mut positionals = 0;
    let mut awaits_value = None;
    for word in before {
        if awaits_value.take().is_some() {
            continue;
        }
        if word == "--" {
            return Candidates::Words(Vec::new());
        } else if word.starts_with('-') {
            awaits_value = flag(command, word).filter(|flag| flag.get_action().takes_values());
        } else if let Some(verb) = command.find_subcommand(word) {
            command = verb;
        } else {
            positionals += 1;
        }
    }
    if let Some(flag) = awaits_value {
        values(Some(flag), last)
    } else if let Some((name, start)) = last.split_once('=') {
        values(flag(command, name), start)
    } else if last.starts_with('-') {
        starting_with(last, command.get_arguments().filter_map(|flag| Some(format!("--{}", flag.get_long()?))))
    } else if command.has_subcommands() {
        starting_with(last, command.get_subcommands().map(|verb| verb.get_name().to_owned()))
    } else {
        values(command.get_positionals().nth(positionals), last)
    }
}

fn flag<'a>(command: &'a Command, word: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|flag| {
        flag.get_long().is_some_and(|long| word == format!("--{long}"))
            || flag.get_short().is_some_and(|short| word == format!("-{short}"))
    })
}

fn values(argument: Option<&Arg>, start: &str) -> Candidates {
    let Some(argument) = argument else { return Candidates::Words(Vec::new()) };
    match argument.get_value_names().and_then(<[_]>::first).map(clap::builder::Str::as_str) {
        Some("CACHE" | "CACHE|URL") => Candidates::Caches,
        Some("NAMESPACE") => Candidates::Namespaces,
        Some("CONTEXT") => Candidates::Contexts,
        Some("FILE") => Candidates::Files,
        _ => starting_with(start, argument.get_possible_values().iter().map(|value| value.get_name().to_owned())),
    }
}

fn starting_with(start: &str, words: impl Iterator<Item = String>) -> Candidates {
    Candidates::Words(words.filter(|word| word.starts_with(start)).collect())
}
