//! Accepts connections of clients and gives each to a thread.

use std::{sync::Arc, time::Duration};

use mizuya_session::{LateInput, Port};
use mizuya_settings::DataPort;
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    connection,
    gate::{deny, is_denied},
    port::{ClientPort, PortContext},
    stream::{Stream, ages},
};
use crate::{
    engine::now,
    injected_faults::panic_if_injected,
    login_budget::{MeteredSocket, REFUSAL_BYTES},
};

/// Pause after an accept error, such as running out of file descriptors, and after each client while the process is at
/// its memory limit.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// How long after the port was closed connections may start commands.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the commands that have begun may take after that. A script takes at most a minute.
const FINISH_TIMEOUT: Duration = Duration::from_mins(2);
/// How long sending an error to a refused client may take.
const REFUSE_TIMEOUT: Duration = Duration::from_secs(1);

const DENIED: &[u8] = b"-DENIED Mizuya is running in protected mode, because it requires no password and has no bind \
    address, and accepts only clients on the loopback interface. Restart it with passwords (--auth-dir DIR or \
    auth.dir, without auth.anonymous), or, if everybody who can reach it may read and change all keys, with \
    --bind-addr 0.0.0.0:3320 or bind_addr\r\n";

/// Serves clients until [`ClientPort::close`], then waits until the open connections have ended (rule L3, closed
/// connections).
pub async fn serve(listener: TcpListener, port: ClientPort) {
    let ClientPort { threads, context } = port;
    let engine = &context.engine;
    let mut connections = JoinSet::new();
    // These don't count toward `max_connections`, so that they can't lock out the local clients.
    let mut denying = JoinSet::new();
    let data_port = || DataPort::Client { needs_password: context.gate.access.needs_password() };
    loop {
        panic_if_injected("listener");
        let next = async {
            context.gate.login_budget.until_accepting().await;
            listener.accept().await
        };
        tokio::select! {
            accepted = next => match accepted {
                Ok((stream, _)) if !context.port.admits() => drop(stream),
                Ok((stream, client)) if is_denied(engine.settings(), data_port(), client) => {
                    let mut stream = MeteredSocket::new(stream, &context.gate.login_budget);
                    stream.charge(REFUSAL_BYTES);
                    denying.spawn(deny_remote(stream, context.clone()));
                }
                Ok((stream, _)) if connections.len() >= context.gate.access.max_connections() => refuse(stream, &context.port).await,
                Ok((stream, client)) => {
                    let context = context.clone();
                    let run = move |stream, pulse| {
                        let late = LateInput::new(pulse, ages(&stream), now());
                        connection::run(stream, client, context, late)
                    };
                    threads.serve(&mut connections, stream, run).await;
                    // Connections would take memory faster than eviction frees it, and the backlog takes none.
                    if engine.node().memory().room().is_at_limit() {
                        sleep(ACCEPT_PAUSE).await;
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a client's connection; trying again");
                    sleep(ACCEPT_PAUSE).await;
                }
            },
            Some(_) = connections.join_next() => {}
            Some(_) = denying.join_next() => {}
            () = context.closed.cancelled() => break,
        }
    }
    drop(listener);
    if have_ended(&mut connections, CLOSE_TIMEOUT).await {
        return;
    }
    context.port.set_overdue();
    if !have_ended(&mut connections, FINISH_TIMEOUT).await {
        tracing::warn!(connections = connections.len(), "clients did not finish in time; closing their connections");
    }
}

async fn deny_remote(stream: MeteredSocket, context: Arc<PortContext>) {
    match context.gate.accept(stream, DENIED).await {
        Ok(Stream::Plain(stream)) => deny(stream, DENIED).await,
        Ok(Stream::Tls(stream)) => deny(stream, DENIED).await,
        Err(_) => {}
    }
}

async fn have_ended(connections: &mut JoinSet<()>, within: Duration) -> bool {
    timeout(within, async { while connections.join_next().await.is_some() {} }).await.is_ok()
}

/// Sends the max-clients error and closes the connection. The error is short and the socket's buffer is empty, so in
/// practice this doesn't wait.
async fn refuse(mut stream: TcpStream, port: &Port) {
    port.count_refused();
    let text = b"-ERR max number of clients reached\r\n";
    let _ = timeout(REFUSE_TIMEOUT, stream.write_all(text)).await;
}
