//! The cache nodes as the operator sees them: members of a topology, and copies of partitions that move at a limited
//! speed.

use std::collections::{BTreeMap, BTreeSet};

use mizuya_operator::{
    crd::CacheCluster,
    logic::observed::{Incarnation, Intent},
};
use mizuya_wire::admin::{
    CopySet, Intent as WireIntent, LiveSettings, MemberState, MemberSummary, StatusReply, Totals,
};

use super::{NAME, NAMESPACE};

/// Number of partitions.
const PARTITIONS: u32 = 12;
const ENTRY_BYTES: u64 = 100;
/// Copies that can move per second.
const SPEED: usize = 3;
/// Seconds after which a member that is away for a restart counts as down.
const REJOIN_TIMEOUT: u32 = 60;

#[derive(Clone, Debug)]
pub struct Member {
    /// Unique per incarnation of the member.
    pub generation: u64,
    pub state: MemberState,
    pub leaving: Option<Intent>,
    pub running: bool,
    /// Seconds since it stopped for a restart.
    pub away_for: u32,
    pub bytes: u64,
    pub max_bytes: u64,
}

#[derive(Clone, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent faults")]
pub struct Nodes {
    pub members: BTreeMap<u32, Member>,
    pub arbiter: Option<MemberState>,
    /// What all nodes report.
    pub volume_is_encrypted: bool,
    /// The nodes are of a release without arbiters.
    pub are_old: bool,
    /// Members that have a copy of each partition. The first is the primary.
    pub copies: BTreeMap<u32, Vec<u32>>,
    pub epoch: u64,
    pub settings: Option<LiveSettings>,
    /// Partitions whose last copy was lost.
    pub lost: BTreeSet<u32>,
    /// Members that crashed.
    pub crashed: BTreeSet<u32>,
    /// Bytes of one copy of one partition.
    pub weight: u64,
    /// Simulates a write load that always fills all available memory.
    pub is_kept_full: bool,
    /// Entries were evicted because the nodes had too little memory.
    pub has_evicted: bool,
    /// The value that all nodes report.
    pub partitions_moving: u32,
    pub problems: Vec<mizuya_wire::admin::Problem>,
    /// The fingerprint of the user-provided Secrets that all nodes report.
    pub credentials: Vec<u8>,
    /// The settings revision that all nodes report. If empty, they load each settings file at once.
    pub settings_revision: String,
    /// The share of reads that miss, by the number of nodes. `None` if there are no reads.
    pub miss_ratio: Option<fn(u32) -> f64>,
    /// The share of the entries that have `eviction: last` or `never`.
    pub protected_percent: u64,
    /// The share of the entries that have `eviction: never`.
    pub pinned_percent: u64,
    /// Members that have no memory for another copy until they restart.
    pub full: BTreeSet<u32>,
    /// The reduction of their budgets that the nodes report.
    pub budget_cut_percent: u64,
    /// The zones that members have read, by ordinal.
    pub zones: BTreeMap<u32, String>,
}

fn member_name(ordinal: u32) -> String {
    format!("{NAME}-{ordinal}.{NAME}-peers.{NAMESPACE}.svc")
}

fn arbiter_summary(state: MemberState) -> MemberSummary {
    let name = format!("{NAME}-arbiter-0.{NAME}-arbiter.{NAMESPACE}.svc");
    let reachable = state == MemberState::Active;
    MemberSummary { name, state: state.into(), reachable, has_vote: true, ..MemberSummary::default() }
}

impl Nodes {
    pub fn start(&mut self, ordinal: u32, budget: u64) {
        self.crashed.remove(&ordinal);
        let member = self.members.entry(ordinal).or_insert(Member {
            generation: 0,
            state: MemberState::Joining,
            leaving: None,
            running: true,
            away_for: 0,
            bytes: 0,
            max_bytes: budget,
        });
        member.max_bytes = budget;
        member.state = MemberState::Joining;
        member.leaving = None;
        member.running = true;
        member.generation += 1;
        self.epoch += 1;
    }

    /// Simulates SIGTERM: primaries are handed over immediately. The other copies are lost when the process ends.
    pub fn stop(&mut self, ordinal: u32) {
        for holders in self.copies.values_mut() {
            if holders.first() == Some(&ordinal) && holders.len() > 1 {
                holders.rotate_left(1);
            }
        }
        if let Some(member) = self.members.get_mut(&ordinal)
            && member.leaving.is_none()
        {
            member.state = MemberState::Leaving;
            member.leaving = Some(Intent::Restart);
            self.epoch += 1;
        }
    }

    /// Simulates a crash that the other nodes have detected. Nothing is handed over.
    pub fn crash(&mut self, ordinal: u32) {
        self.ended(ordinal);
        if let Some(member) = self.members.get_mut(&ordinal) {
            member.state = MemberState::Down;
            member.leaving = None;
        }
    }

    /// Handles the operator's report that an incarnation has exited, and checks that it is true.
    pub fn report_ended(&self, run: Incarnation) -> String {
        let member = &self.members[&run.member];
        assert!(!member.running || member.generation != run.generation, "{run:?} runs");
        format!("report that {} has ended", run.member)
    }

    /// Simulates the exit of the process, which loses its copies.
    pub fn ended(&mut self, ordinal: u32) {
        self.full.remove(&ordinal);
        for (partition, holders) in &mut self.copies {
            holders.retain(|holder| *holder != ordinal);
            if holders.is_empty() {
                self.lost.insert(*partition);
            }
        }
        if let Some(member) = self.members.get_mut(&ordinal) {
            let departed = member.leaving == Some(Intent::Depart);
            member.state = if departed { MemberState::Down } else { MemberState::Away };
            member.running = false;
            member.away_for = 0;
        }
        if !self.members.values().any(|member| member.running) {
            self.copies.clear(); // the next node that starts forms a new cluster
        }
        self.epoch += 1;
    }

    pub fn cordon(&mut self, ordinal: u32) -> String {
        self.set(ordinal, MemberState::Cordoned, None);
        format!("cordon {ordinal}")
    }

    pub fn uncordon(&mut self, ordinal: u32) -> String {
        self.set(ordinal, MemberState::Active, None);
        format!("uncordon {ordinal}")
    }

    pub fn drain(&mut self, ordinal: u32, intent: Intent) -> String {
        self.set(ordinal, MemberState::Leaving, Some(intent));
        format!("drain {ordinal} {}", intent.as_str())
    }

    pub fn forget(&mut self, ordinal: u32, has_pod: bool) -> String {
        assert!(!has_pod, "{ordinal} is forgotten and has a pod");
        self.members.remove(&ordinal);
        self.epoch += 1;
        format!("forget {ordinal}")
    }

    pub fn set_arbiter(&mut self, state: Option<MemberState>) {
        self.arbiter = state;
        self.epoch += 1;
    }

    pub fn voters_reachable(&self) -> u32 {
        self.members.values().filter(|m| m.running).count() as u32
            + u32::from(self.arbiter == Some(MemberState::Active))
    }

    pub fn apply_settings(&mut self, settings: LiveSettings) -> String {
        self.settings = Some(settings);
        self.epoch += 1;
        format!("settings factor {}", settings.factor)
    }

    fn set(&mut self, ordinal: u32, state: MemberState, leaving: Option<Intent>) {
        if let Some(member) = self.members.get_mut(&ordinal) {
            member.state = state;
            member.leaving = leaving;
            self.epoch += 1;
        }
    }

    pub fn held_by(&self, ordinal: u32) -> Vec<u32> {
        self.copies.iter().filter(|(_, holders)| holders.contains(&ordinal)).map(|(partition, _)| *partition).collect()
    }

    pub fn primaries(&self, ordinal: u32) -> u32 {
        self.copies.values().filter(|holders| holders.first() == Some(&ordinal)).count() as u32
    }

    /// Partitions that no other member has.
    pub fn only_copies_of(&self, ordinal: u32) -> Vec<u32> {
        self.copies.iter().filter(|(_, holders)| **holders == [ordinal]).map(|(partition, _)| *partition).collect()
    }

    pub fn is_serving(&self, ordinal: u32) -> bool {
        let serving = [MemberState::Active, MemberState::Cordoned, MemberState::Leaving];
        self.members.get(&ordinal).is_some_and(|member| member.running && serving.contains(&member.state))
    }

    pub fn all_active(&self, count: u32) -> bool {
        self.members.len() as u32 == count && self.members.values().all(|member| member.state == MemberState::Active)
    }

    fn takers(&self) -> Vec<u32> {
        self.members
            .iter()
            .filter(|(_, m)| m.running && m.state == MemberState::Active)
            .map(|(ordinal, _)| *ordinal)
            .collect()
    }

    /// Whether all members that could take a further copy of a partition with these holders are full.
    fn lacks_memory(&self, holders: &[u32]) -> bool {
        let others: Vec<u32> = self.takers().into_iter().filter(|taker| !holders.contains(taker)).collect();
        !others.is_empty() && others.iter().all(|taker| self.full.contains(taker))
    }

    /// Counts the members that may hold a copy of the partition that `holders` have. A cordoned or leaving member gets
    /// no new copy.
    fn able_to_hold(&self, holders: &[u32]) -> usize {
        let may = self.members.iter().filter(|(ordinal, m)| match m.state {
            MemberState::Cordoned => holders.contains(ordinal),
            MemberState::Down | MemberState::Leaving => false,
            _ => true,
        });
        may.count()
    }

    fn factor(&self, cluster: &CacheCluster) -> usize {
        self.settings.as_ref().map_or(cluster.spec.replication.factor as usize, |settings| settings.factor as usize)
    }

    /// Joining members become active, missing copies are built, and leaving members hand over.
    pub fn tick(&mut self, cluster: &CacheCluster, replicas: u32) {
        let can_boot = self.epoch > 0 && self.members.values().filter(|m| m.running).count() as u32 >= replicas;
        if self.copies.is_empty() && !can_boot {
            return;
        }
        if self.settings.is_none() {
            let replication = &cluster.spec.replication;
            self.settings = Some(LiveSettings {
                generation: 1,
                factor: replication.factor as u32,
                read_quorum: replication.read_quorum as u32,
                write_quorum: replication.write_quorum as u32,
                member_count_quorum: replication.member_count_quorum.to_wire(),
                reads_from_nearest: replication.read_from == mizuya_operator::crd::ReadFrom::Nearest,
            });
        }
        for member in self.members.values_mut() {
            member.away_for += u32::from(member.state == MemberState::Away);
            let overdue = member.away_for > REJOIN_TIMEOUT;
            member.state = match member.state {
                MemberState::Joining => MemberState::Active,
                MemberState::Away if overdue => MemberState::Down,
                _ => continue,
            };
            self.epoch += 1;
        }
        let takers = self.takers();
        if self.copies.is_empty() && !takers.is_empty() {
            self.copies = (0..PARTITIONS).map(|p| (p, vec![takers[p as usize % takers.len()]])).collect();
        }
        for holders in self.copies.values_mut().filter(|holders| holders.is_empty()) {
            holders.extend(takers.first()); // the data is lost; the partition is served again without it
        }
        let mut moves = SPEED;
        let factor = self.factor(cluster);
        let leaving: BTreeMap<u32, Intent> =
            self.members.iter().filter_map(|(ordinal, m)| Some((*ordinal, m.leaving.filter(|_| m.running)?))).collect();
        for (partition, holders) in &mut self.copies {
            let has_room = |taker: &&u32| !self.full.contains(taker) || holders.contains(taker);
            let takers: Vec<u32> = takers.iter().filter(has_room).copied().collect();
            rebuild(*partition, holders, factor, &takers, &leaving, &mut moves);
        }
        self.fit_entries(factor);
        self.weigh();
    }

    /// Evicts entries that don't fit. Partitions are spread evenly over the members that stay, so the smallest of them
    /// limits the cache.
    fn fit_entries(&mut self, factor: usize) {
        let stays = |member: &&Member| member.state != MemberState::Down && member.leaving != Some(Intent::Depart);
        let budgets: Vec<u64> = self.members.values().filter(stays).map(|member| member.max_bytes).collect();
        let Some(smallest) = budgets.iter().min() else { return };
        let copies = u64::from(PARTITIONS) * factor.min(budgets.len()) as u64;
        let most = smallest * budgets.len() as u64 / copies;
        self.has_evicted |= self.weight > most;
        self.weight = if self.is_kept_full { most } else { self.weight.min(most) };
    }

    fn weigh(&mut self) {
        let held: BTreeMap<u32, u64> = self.members.keys().map(|o| (*o, self.held_by(*o).len() as u64)).collect();
        let weight = self.weight;
        for (ordinal, member) in &mut self.members {
            member.bytes = held[ordinal] * weight;
        }
    }

    pub fn reply(&self, answering: u32, cluster: &CacheCluster, ready: bool) -> StatusReply {
        let booted = !self.copies.is_empty();
        let factor = self.factor(cluster);
        let short = self.copies.values().filter(|holders| holders.len() < factor.min(self.able_to_hold(holders)));
        let lacking_memory = short.clone().filter(|holders| self.lacks_memory(holders)).count() as u32;
        let short = short.count() as u32;
        let members =
            if booted { self.members.keys().map(|ordinal| self.summary(*ordinal)).collect() } else { Vec::new() };
        let own = self.members.get(&answering);
        StatusReply {
            member: member_name(answering),
            state: own.map_or(MemberState::Joining, |m| m.state).into(),
            ready: booted && ready,
            cluster_id: "id".into(),
            epoch: if booted { self.epoch } else { 0 },
            settings: self.settings,
            members,
            totals: own.map(|member| self.totals(member)),
            resident_bytes: own.map_or(0, |member| member.bytes),
            sizing_windows: self.windows(),
            partitions_under_replicated: short,
            partitions_lacking_memory: lacking_memory,
            partitions_unavailable: self.copies.values().filter(|holders| holders.is_empty()).count() as u32,
            partitions_moving: self.partitions_moving,
            partitions: PARTITIONS,
            copy_sets: self.copies.values().map(|holders| self.copy_set(holders)).collect(),
            generation: own.map_or(1, |m| m.generation),
            arbiters: self.arbiter.filter(|_| booted).map(arbiter_summary).into_iter().collect(),
            peer_protocol: mizuya_wire::ARBITERS_SINCE_PROTOCOL - u32::from(self.are_old),
            voters_reachable: self.voters_reachable(),
            member_quorum: self.quorum(),
            volume_is_encrypted: self.volume_is_encrypted,
            problems: self.problems.clone(),
            credentials: self.credentials.clone().into(),
            settings_revision: self.settings_revision.clone(),
            ..StatusReply::default()
        }
    }

    fn copy_set(&self, holders: &[u32]) -> CopySet {
        let members = (0..).zip(self.members.keys()).filter(|(_, ordinal)| holders.contains(ordinal));
        CopySet { members: members.map(|(index, _)| index).collect(), partitions: 1 }
    }

    fn totals(&self, member: &Member) -> Totals {
        let protected_bytes = member.bytes / 100 * self.protected_percent;
        let pinned_bytes = member.bytes / 100 * self.pinned_percent;
        let budget_bytes = member.max_bytes - member.max_bytes / 100 * self.budget_cut_percent;
        let Member { bytes, max_bytes, .. } = *member;
        Totals {
            keys: bytes / ENTRY_BYTES,
            bytes,
            max_bytes,
            budget_bytes,
            protected_bytes,
            pinned_bytes,
            ..Totals::default()
        }
    }

    /// Returns the sizing windows. Like real nodes, it reports none while the topology changes.
    fn windows(&self) -> Vec<mizuya_wire::admin::SizingWindow> {
        let is_stable = self.members.values().all(|member| member.state == MemberState::Active);
        let window = self
            .miss_ratio
            .filter(|_| is_stable)
            .map(|curve| crate::autoscale::window(self.members.len() as u32, curve));
        window.map_or_else(Vec::new, |window| vec![window; mizuya_wire::sizing::KEPT_WINDOWS])
    }

    /// Returns the member quorum. A member that is down has no vote.
    pub fn quorum(&self) -> u32 {
        let arbiters = u32::from(self.arbiter.is_some());
        let voters = self.members.values().filter(|member| member.state != MemberState::Down).count() as u32 + arbiters;
        let fixed = self.settings.map_or(0, |settings| settings.member_count_quorum);
        let votes = |member: &Member| !matches!(member.state, MemberState::Away | MemberState::Down);
        match self.members.len() as u32 + arbiters {
            _ if fixed == 1 => 1,
            2 if fixed == 2 => 2,
            2 if arbiters == 0 && !self.are_old && self.members.values().all(votes) => 2,
            ..=2 => 1,
            4 if arbiters == 1 => 2,
            _ => voters.max(2) / 2 + 1,
        }
    }

    fn summary(&self, ordinal: u32) -> MemberSummary {
        let member = &self.members[&ordinal];
        let held = self.held_by(ordinal).len() as u32;
        let primaries = self.primaries(ordinal);
        let drained = match member.leaving {
            Some(Intent::Depart) => held == 0,
            Some(Intent::Restart) if self.lacks_memory(&[ordinal]) => {
                primaries == self.only_copies_of(ordinal).len() as u32
            }
            Some(Intent::Restart) => primaries == 0,
            None => false,
        };
        MemberSummary {
            name: member_name(ordinal),
            state: member.state.into(),
            leaving: member.leaving.map_or(WireIntent::Unspecified, Intent::to_wire).into(),
            reachable: member.running,
            has_vote: true,
            generation: member.generation,
            primaries,
            replicas: held - primaries,
            drained,
            epoch: self.epoch,
            totals: Some(self.totals(member)),
            zone: self.zones.get(&ordinal).cloned().unwrap_or_default(),
            ..MemberSummary::default()
        }
    }
}

/// Moves the copies of one partition for one second: missing ones are built, and leaving members hand over.
fn rebuild(
    partition: u32,
    holders: &mut Vec<u32>,
    factor: usize,
    takers: &[u32],
    leaving: &BTreeMap<u32, Intent>,
    moves: &mut usize,
) {
    if holders.is_empty() || takers.is_empty() {
        return;
    }
    let departing = |holder: &u32| leaving.get(holder) == Some(&Intent::Depart);
    let restarting = |holder: &u32| leaving.get(holder) == Some(&Intent::Restart);
    let staying = holders.iter().filter(|holder| !departing(holder)).count();
    let alone = holders.len() == 1 && restarting(&holders[0]);
    let free =
        takers.iter().cycle().skip(partition as usize % takers.len()).take(takers.len()).find(|t| !holders.contains(t));
    if (staying < factor || alone) && *moves > 0 {
        if let Some(free) = free {
            holders.push(*free);
            *moves -= 1;
        } else if let Some(at) = holders.iter().position(departing).filter(|_| holders.len() > 1) {
            holders.remove(at); // as many copies as nodes: no other node can have this one
        }
    } else if let Some(at) = holders.iter().position(departing).filter(|_| holders.len() > 1 && *moves > 0) {
        holders.remove(at);
        *moves -= 1;
    } else if holders.len() > factor && !restarting(&holders[holders.len() - 1]) {
        holders.pop();
    }
    if leaving.contains_key(&holders[0])
        && let Some(at) = holders.iter().position(|holder| !leaving.contains_key(holder)).filter(|_| *moves > 0)
    {
        holders.swap(0, at);
        *moves -= 1;
    }
}
