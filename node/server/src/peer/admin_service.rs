//! The admin service (gRPC): the operator reads a node's status and changes members and settings.
//!
//! A change returns when the committed topology shows it, so the caller can rely on it. Repeating a call is harmless.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt, stream};
use mizuya_cluster::{
    membership::member::{Generation, Intent, MemberName, MemberState},
    protocol::message::TopologyChange,
    topology::{LiveSettings, Topology},
};
use mizuya_settings::{ReadFrom, quorum::MemberQuorum};
use mizuya_store::{
    commands::{borrow_args, command_table::CommandId},
    partition::{Partition, partition_of},
    resp::Reply,
};
use mizuya_wire::admin::{
    ActivityRequest, ApplySettingsRequest, ChangeReply, ClockReading, CloseRequest, ConfirmChangesRequest,
    CordonRequest, DrainRequest, ForgetRequest, Intent as WireIntent, InvalidateReply, InvalidateRequest, NodeActivity,
    ReportEndedReply, ReportEndedRequest, StatusReply, StatusRequest, TopologyReply, TopologyRequest, UncordonRequest,
    admin_server::Admin,
};
use tokio::time::{self, Instant};
use tonic::{Request, Response, Status};

use super::PeerPort;
use crate::{
    engine::{local_client::LocalClient, volume_queue::VolumeQueue},
    memory::limit::resident_anonymous,
};

/// How long a change may take until the committed topology shows it.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(3);
const CHECK_TOPOLOGY_EVERY: Duration = Duration::from_millis(20);

/// Maximum number of partitions that are invalidated concurrently.
const CONCURRENT_CHANGES: usize = 64;

pub(super) struct AdminService {
    port: PeerPort,
    client: LocalClient,
}

impl AdminService {
    pub(super) fn new(port: PeerPort) -> Self {
        Self { client: LocalClient::new(port.engine.clone()), port }
    }

    fn topology(&self) -> Result<Arc<Topology>, Status> {
        self.port.engine.node().routing().topology.clone().ok_or_else(|| {
            let reason = self.port.engine.ready().err().unwrap_or_default();
            Status::failed_precondition(format!(
                "{} is not a member of a cluster yet: {reason}",
                self.port.engine.identity().name
            ))
        })
    }

    /// Returns a member's state in the committed topology, or an error if there is no such member.
    fn state_of(&self, member: &str) -> Result<MemberState, Status> {
        let topology = self.topology()?;
        topology.named(&MemberName::from(member)).map(|found| found.state).ok_or_else(|| {
            let members: Vec<&str> = topology.members.iter().map(|member| member.name.as_str()).collect();
            Status::not_found(format!("'{member}' is not a member; members are {}", members.join(", ")))
        })
    }

    /// Requests a change and returns when the committed topology shows it.
    async fn request_change(&self, change: TopologyChange) -> Result<Response<ChangeReply>, Status> {
        let node = self.port.engine.node();
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        if !node.admin().is_committed(&change) {
            node.admin().request_change(change.clone(), self.port.engine.clock());
        }
        while !node.admin().is_committed(&change) {
            if Instant::now() >= deadline {
                if self.waits_for_copies(&change) {
                    break;
                }
                let status = self.port.engine.status();
                let reason = if status.ready { "try again".to_owned() } else { status.not_ready_because };
                return Err(Status::deadline_exceeded(format!(
                    "the change was not committed within {} s (coordinator {}, topology {}): {reason}",
                    CHANGE_TIMEOUT.as_secs(),
                    if status.coordinator.is_empty() { "unknown" } else { &status.coordinator },
                    status.epoch,
                )));
            }
            time::sleep(CHECK_TOPOLOGY_EVERY).await;
        }
        Ok(Response::new(ChangeReply { epoch: node.routing().epoch }))
    }

    /// Whether a settings change is committed except for its second step, which the caller need not wait for. Settings
    /// whose quorums need more copies take effect in two steps: first the replication factor, then, when the new copies
    /// are built, the quorums and the generation.
    fn waits_for_copies(&self, change: &TopologyChange) -> bool {
        let present = self.topology().map(|topology| topology.live);
        matches!((change, present), (TopologyChange::Settings(wanted), Ok(present))
            if (present.factor, present.member_quorum) == (wanted.factor, wanted.member_quorum)
                && present.generation < wanted.generation)
    }

    /// Runs commands on their partitions, with limited concurrency. Stops at the first error.
    async fn run_all(&self, commands: Vec<(CommandId, Partition, Vec<Bytes>)>) -> Result<(), Status> {
        let run = async |(command, partition, args): (CommandId, Partition, Vec<Bytes>)| {
            self.client.call_partition(command, partition, &borrow_args(&args)).await
        };
        let mut replies = stream::iter(commands).map(run).buffer_unordered(CONCURRENT_CHANGES);
        while let Some(reply) = replies.next().await {
            if let Reply::Error(error) = reply {
                return Err(Status::unavailable(error.text()));
            }
        }
        Ok(())
    }

    async fn set(&self, member: &str, state: MemberState) -> Result<Response<ChangeReply>, Status> {
        self.request_change(TopologyChange::SetState(MemberName::from(member), state)).await
    }
}

#[tonic::async_trait]
impl Admin for AdminService {
    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusReply>, Status> {
        let PeerPort { engine, gate, security, clients, .. } = &self.port;
        let mut status = gate.complete(engine.status());
        status.loads = clients.loads().status();
        status.stream_position = clients.loads().stream_position();
        status.resident_bytes = resident_anonymous();
        let volume = engine.volume().map_or_default(VolumeQueue::stats);
        status.snapshot_unix_ms = volume.last_unix_ms;
        status.volume_is_encrypted =
            engine.settings().data_key.is_some() && (volume.was_encrypted || volume.snapshots > 0);
        status.hash_seed = engine.node().config().hash_seed;
        status.secrets = security.secrets().map_or_default(|secrets| secrets.fingerprint.clone().into());
        Ok(Response::new(status))
    }

    async fn table(&self, _: Request<TopologyRequest>) -> Result<Response<TopologyReply>, Status> {
        Ok(Response::new(self.port.engine.node().reports().topology()))
    }

    async fn cordon(&self, request: Request<CordonRequest>) -> Result<Response<ChangeReply>, Status> {
        let member = request.into_inner().member;
        match self.state_of(&member)? {
            MemberState::Active | MemberState::Cordoned => self.set(&member, MemberState::Cordoned).await,
            state => Err(wrong_state(&member, state, "only an active member can be cordoned")),
        }
    }

    async fn uncordon(&self, request: Request<UncordonRequest>) -> Result<Response<ChangeReply>, Status> {
        let member = request.into_inner().member;
        match self.state_of(&member)? {
            MemberState::Active | MemberState::Cordoned | MemberState::Leaving(_) => {
                self.set(&member, MemberState::Active).await
            }
            state => Err(wrong_state(&member, state, "only a running member can be uncordoned")),
        }
    }

    async fn drain(&self, request: Request<DrainRequest>) -> Result<Response<ChangeReply>, Status> {
        let request = request.into_inner();
        let intent = match request.intent() {
            WireIntent::Restart => Intent::Restart,
            WireIntent::Depart => Intent::Depart,
            WireIntent::Unspecified => {
                return Err(Status::invalid_argument(
                    "intent: must be RESTART (the member will return) or DEPART (it leaves permanently)",
                ));
            }
        };
        match self.state_of(&request.member)? {
            MemberState::Active | MemberState::Cordoned | MemberState::Leaving(_) => {
                self.set(&request.member, MemberState::Leaving(intent)).await
            }
            state => {
                Err(wrong_state(&request.member, state, "only a running member can be drained; forget it instead"))
            }
        }
    }

    async fn close(&self, _: Request<CloseRequest>) -> Result<Response<ChangeReply>, Status> {
        self.request_change(TopologyChange::Close).await
    }

    async fn forget(&self, request: Request<ForgetRequest>) -> Result<Response<ChangeReply>, Status> {
        let member = request.into_inner().member;
        let name = MemberName::from(member.as_str());
        match self.topology()?.named(&name).map(|found| found.state) {
            // A member that is already removed is no error, so that the call can be repeated.
            None | Some(MemberState::Down | MemberState::Away) => {
                self.request_change(TopologyChange::Forget(name)).await
            }
            Some(state) => Err(wrong_state(
                &member,
                state,
                "a running member cannot be forgotten; drain it with intent DEPART first",
            )),
        }
    }

    async fn report_ended(&self, request: Request<ReportEndedRequest>) -> Result<Response<ReportEndedReply>, Status> {
        let ReportEndedRequest { member, generation } = request.into_inner();
        let member = MemberName::from(member.as_str());
        self.port.engine.node().admin().process_ended(&member, Generation(generation), self.port.engine.clock());
        Ok(Response::new(ReportEndedReply {}))
    }

    async fn apply_settings(&self, request: Request<ApplySettingsRequest>) -> Result<Response<ChangeReply>, Status> {
        let settings = request.into_inner().settings.ok_or_else(|| Status::invalid_argument("settings: missing"))?;
        let live = LiveSettings {
            generation: settings.generation,
            factor: settings.factor,
            read_quorum: settings.read_quorum,
            read_from: ReadFrom::from_wire(settings.reads_from_nearest),
            write_quorum: settings.write_quorum,
            member_quorum: MemberQuorum::from_wire(settings.member_count_quorum),
        };
        check_settings(&live).map_err(Status::invalid_argument)?;
        let present = self.topology()?.live;
        if present.generation > live.generation || (present.generation == live.generation && present != live) {
            return Err(Status::failed_precondition(format!(
                "generation {} is not higher than the cluster's generation {}",
                live.generation, present.generation
            )));
        }
        self.request_change(TopologyChange::Settings(live)).await
    }

    async fn invalidate(&self, request: Request<InvalidateRequest>) -> Result<Response<InvalidateReply>, Status> {
        let InvalidateRequest { keys, prefixes, problems, tags } = request.into_inner();
        // A request that invalidates nothing carries the caller's complete list of problems, which may be empty.
        if keys.is_empty() && prefixes.is_empty() && tags.is_empty() {
            self.port.clients.loads().record_stream_problems(problems);
        }
        let partitions = self.port.engine.partitions();
        let mut changed: BTreeMap<Partition, Vec<Bytes>> = BTreeMap::new();
        for key in keys {
            changed.entry(partition_of(&key, partitions)).or_default().push(key);
        }
        self.run_all(changed.into_iter().map(|(partition, keys)| (CommandId::Invalidate, partition, keys)).collect())
            .await?;
        let prefixes = prefixes.into_iter().map(|prefix| (CommandId::Invalidateprefix, prefix));
        for (command, name) in prefixes.chain(tags.into_iter().map(|tag| (CommandId::Invalidatetag, tag))) {
            let on = |number| (command, Partition(number), vec![name.clone()]);
            self.run_all((0..partitions).map(on).collect()).await?;
        }
        Ok(Response::new(InvalidateReply {}))
    }

    async fn confirm_changes(&self, request: Request<ConfirmChangesRequest>) -> Result<Response<ClockReading>, Status> {
        Ok(Response::new(self.port.clients.loads().confirm_changes(request.into_inner())))
    }

    async fn activity(&self, request: Request<ActivityRequest>) -> Result<Response<NodeActivity>, Status> {
        let activity = self.port.clients.activity(request.into_inner()).await;
        activity.map(Response::new).ok_or_else(|| Status::unavailable("the node is shutting down"))
    }
}

fn wrong_state(member: &str, state: MemberState, rule: &str) -> Status {
    Status::failed_precondition(format!("'{member}' is {}: {rule}", state.name()))
}

fn check_settings(live: &LiveSettings) -> Result<(), String> {
    if live.factor == 0 || live.factor > 16 {
        return Err(format!("factor: {} must be between 1 and 16", live.factor));
    }
    for (name, quorum) in [("read_quorum", live.read_quorum), ("write_quorum", live.write_quorum)] {
        if quorum == 0 || quorum > live.factor {
            return Err(format!("{name}: {quorum} must be between 1 and the factor ({})", live.factor));
        }
    }
    Ok(())
}
