//! Scripts that use several partitions: each runs on a thread of its own, where it may wait for other nodes. Its commands run one by one.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use mizuya_cluster::origin::RequestId;
use mizuya_script::{Call, Limits, Timer};
use mizuya_store::{
    commands::{Args, Database, borrow_args, command_table::Command, script},
    resp::Reply,
};
use tokio::{runtime::Handle, sync::Semaphore, task::spawn_blocking};

use super::{access::authorize_script, cross_slot, port::PortContext};
use crate::{engine::local_client::LocalClient, memory::read_throttle::ReadThrottle};

const MAX_TIME: Duration = Duration::from_secs(5);
/// Together with its commands. A script that deletes a site's keys one by one waits for other nodes most of the time.
const MAX_TOTAL_TIME: Duration = Duration::from_mins(1);
/// This many run at a time. Others wait. Together they may take as much memory as two of the longest values.
const MAX_THREADS: usize = 4;
static THREADS: Semaphore = Semaphore::const_new(MAX_THREADS);

/// Runs a script, and answers this request with its reply.
pub(super) fn run(
    port: Arc<PortContext>,
    request_id: RequestId,
    command: &'static Command,
    args: Vec<Bytes>,
    database: Database,
) {
    tokio::spawn(async move {
        let _permit = THREADS.acquire().await;
        let engine = port.engine.clone();
        let client = LocalClient::new(engine.clone());
        let runtime = Handle::current();
        let running =
            spawn_blocking(move || run_here(&client, &port.throttle, &runtime, command, &borrow_args(&args), database));
        let reply = running.await.unwrap_or_else(|error| Reply::error(format!("ERR the script failed: {error}")));
        engine.answer(request_id, reply);
    });
}

fn run_here(
    client: &LocalClient,
    throttle: &ReadThrottle,
    runtime: &Handle,
    runs: &Command,
    args: &Args<'_>,
    database: Database,
) -> Reply {
    let request = match script::Request::parse(args) {
        Ok(request) => request,
        Err(error) => return error,
    };
    let limits = Limits::new(MAX_TIME, Timer::Wall, 2 * client.engine().node().max_value() / MAX_THREADS);
    let call = Call { text: request.text, keys: request.keys, args: request.args, limits, random: rand::random() };
    let began = Instant::now();
    let ran = mizuya_script::run(call, |args| {
        if began.elapsed() > MAX_TOTAL_TIME {
            return Err(Reply::error(format!("ERR the script took longer than {MAX_TOTAL_TIME:?}, and was ended")));
        }
        if let Some(reply) = script::answer_at_once(args, client.engine().clock()) {
            return Ok(reply);
        }
        let authorize: script::Authorize = authorize_script;
        Ok(match script::command(request.permissions, runs, args, Some(&authorize)) {
            Ok(command) => runtime.block_on(cross_slot::execute(client, throttle, database, command, args)),
            Err(error) => error,
        })
    });
    ran.result.unwrap_or_else(|reason| reason)
}
