//! `kubectl mizuya cli`.

mod reply;
mod words;

use std::{
    ffi::OsString,
    io::{self, IsTerminal, Write},
};

use anyhow::{Context, Result, bail};
use clap::Args;
use redis::{Cmd, Value, aio::MultiplexedConnection};
use rustyline::{DefaultEditor, error::ReadlineError};
use tokio::task::block_in_place;

use crate::{
    cache::{Cache, CacheName},
    input,
    kubernetes::Kubernetes,
    login::{ConnectionUse, LoginFlags},
    output::{self, Format, error_line},
    replies::error_text,
};

const EXAMPLES: &str = "Examples:
  kubectl mizuya cli sessions                     # a prompt
  kubectl mizuya cli sessions -- get greeting
  kubectl mizuya cli --database 1 -o json -- lrange jobs 0 -1
  kubectl mizuya cli sessions < commands.txt";

/// Run Redis commands against a cache, authenticated, through a port forward.
///
/// Without a command, shows a prompt or reads commands from standard input. On a terminal, replies are formatted as in
/// redis-cli; otherwise they are raw. Except at the prompt, an error reply exits with status 1.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    #[command(flatten)]
    cache: CacheName,
    /// The command, if no -- precedes it
    #[arg(hide = true, conflicts_with = "command")]
    words: Vec<OsString>,
    /// A command and its arguments
    #[arg(last = true)]
    command: Vec<OsString>,
    /// Database to select
    #[arg(long, default_value_t = 0, value_name = "NUMBER")]
    database: u32,
    #[command(flatten)]
    login: LoginFlags,
}

struct Session {
    cache: Cache,
    /// `None` after a connection failure. The next command reconnects.
    connection: Option<MultiplexedConnection>,
    database: u32,
    format: Option<Format>,
}

pub(crate) async fn run(arguments: &Arguments, kubernetes: &Kubernetes, format: Option<Format>) -> Result<()> {
    let cache = Cache::find(kubernetes, arguments.cache.name.as_deref()).await?.with_login(&arguments.login);
    let mut session = Session { cache, connection: None, database: arguments.database, format };
    session.connection = Some(session.connect().await?);
    let command = arguments.words.iter().chain(&arguments.command);
    let command: Vec<Vec<u8>> = command.map(|word| word.as_encoded_bytes().to_vec()).collect();
    if !command.is_empty() {
        session.execute(&command).await?;
    } else if io::stdin().is_terminal() {
        session.prompt().await?;
    } else {
        let read = || input::next_lines(&mut io::stdin().lock()).context("cannot read standard input");
        while let Some(lines) = block_in_place(read)? {
            for line in lines.lines() {
                session.execute(&words::split(line)?).await?;
            }
        }
    }
    Ok(())
}

impl Session {
    async fn connect(&self) -> Result<MultiplexedConnection> {
        let mut connection = self.cache.connect(ConnectionUse::Commands).await?;
        if self.database != 0 {
            redis::cmd("SELECT").arg(self.database).exec_async(&mut connection).await.context("--database")?;
        }
        Ok(connection)
    }

    /// Runs the interactive prompt. The history is not saved, because commands contain values and passwords.
    async fn prompt(&mut self) -> Result<()> {
        let mut editor = DefaultEditor::new()?;
        loop {
            let database = if self.database == 0 { String::new() } else { format!("[{}]", self.database) };
            let line = match block_in_place(|| editor.readline(&format!("{}{database}> ", self.cache.id.name))) {
                Ok(line) if ["quit", "exit"].contains(&line.trim().to_lowercase().as_str()) => return Ok(()),
                Ok(line) => line,
                Err(ReadlineError::Eof | ReadlineError::Interrupted) => return Ok(()),
                Err(error) => return Err(error.into()),
            };
            editor.add_history_entry(&line)?;
            if let Err(error) = async { self.execute(&words::split(&line)?).await }.await {
                eprintln!("(error) {}", error_line(&error));
            }
        }
    }

    /// Sends a command without retries, and prints its reply. An error reply is returned as `Err`.
    async fn execute(&mut self, words: &[Vec<u8>]) -> Result<()> {
        let Some(name) = words.first() else { return Ok(()) };
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.connect().await?,
        };
        let reply = connection.send_packed_command(Cmd::new().arg(words)).await;
        let reply = reply.context("the connection broke, and the command may or may not have run")?;
        self.connection = Some(connection);
        if let Value::ServerError(error) = &reply {
            bail!(error_text(error));
        }
        if let ([_, number], Value::Okay, true) = (words, &reply, name.eq_ignore_ascii_case(b"select")) {
            self.database = str::from_utf8(number)?.parse()?;
        }
        match self.format {
            Some(format) => output::write(&format.encode(&reply::json(&reply))?),
            None if io::stdout().is_terminal() => output::write(&(reply::pretty(&reply).join("\n") + "\n")),
            None => Ok(io::stdout().write_all(&reply::raw(&reply))?),
        }
    }
}
