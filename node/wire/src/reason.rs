//! The reasons of a CacheCluster's conditions, and the codes of the problems that nodes report.

use strum::{Display, EnumIter, EnumMessage, EnumString, IntoEnumIterator, IntoStaticStr};

use crate::admin::Problem;

/// A machine-readable code, used in conditions, `status.problems`, events, and the label `code` of
/// `mizuya_problems`. The variants' doc comments become table rows in `docs/reference.md`, so each must fit on one
/// line.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display, EnumIter, EnumMessage, EnumString, IntoStaticStr,
)]
pub enum Reason {
    // Progress of a change
    /// The cache matches its spec.
    Ready,
    /// The autoscaler is changing the size. The cache stays `Ready`.
    Autoscaling,
    /// `replicas` is 0.
    Stopped,
    /// The objects of a new cache are being created.
    Creating,
    /// The objects of a deleted or restored CacheCluster are being adopted.
    Adopting,
    /// Kubernetes is deleting the cache.
    Deleting,
    /// An object is being deleted, and will be created again.
    WaitingForDeletion,
    /// A stopped cache is loading its volumes.
    Starting,
    /// The pods are stopping.
    Stopping,
    /// Nodes are being added.
    ScalingUp,
    /// Nodes are being drained and removed.
    ScalingDown,
    /// A rolling restart is replacing the pods.
    RollingOut,
    /// Pods are being resized in place.
    Resizing,
    /// New settings have not reached every node yet.
    ApplyingSettings,
    /// The nodes' CA, certificates and gossip key are being replaced.
    RotatingCertificates,
    /// Volumes are being added, enlarged or removed.
    ChangingVolumes,
    /// A node is not ready or up to date yet.
    WaitingForNodes,
    /// Some partitions have fewer in-sync copies than the replication factor. The missing copies are being rebuilt.
    UnderReplicated,
    /// A change is pending because `spec.paused` is set.
    Paused,
    /// A call to Kubernetes or a node failed, and is retried.
    StepFailed,

    // Stalled
    /// The spec, or a Secret that it names, is invalid.
    ConfigRefused,
    /// An object of another owner has a name that the cache needs.
    NameTaken,
    /// Fewer nodes, less memory or a higher replication factor would cause too many misses, or lose the quorum.
    ScaleInBlocked,
    /// No Kubernetes node can hold a pod with the new resources.
    ResizeInfeasible,
    /// A drain has moved no partition for ten minutes.
    DrainStalled,
    /// A quota, an admission policy or RBAC forbids a write.
    Forbidden,
    /// A user-defined PodDisruptionBudget blocks a rolling restart.
    EvictionRefused,
    /// The API server keeps answering a write with 404, 409 or 429.
    WriteRefused,
    /// The operator can't read the CacheCluster or one of its objects.
    Unreadable,

    // Pods
    /// Kubernetes refuses to create a pod.
    PodNotCreated,
    /// No Kubernetes node fits a pod.
    Unschedulable,
    /// A pod's image can't be pulled.
    ImagePullBackOff,
    /// A container keeps exiting.
    CrashLoopBackOff,
    /// A pod does not start for another cause, which the message names.
    PodNotStarting,
    /// A sidecar or init container is not ready.
    ContainerNotReady,
    /// A pod does not stop.
    PodStuckTerminating,
    /// A pod's Kubernetes node is not ready.
    KubernetesNodeLost,
    /// The arbiter of a cache with two nodes does not run, or has not joined.
    ArbiterMissing,

    // Available
    /// Every key is served.
    Serving,
    /// No node is ready.
    NoNodeReady,
    /// Too few nodes are running to form a quorum.
    WaitingForQuorum,
    /// Some partitions have no primary.
    PartitionsUnavailable,
    /// The operator gets no reply from the nodes.
    NodesUnreachable,

    // Other conditions, and events
    /// The operator has no work.
    NothingToDo,
    /// No user action is needed.
    NotStalled,
    /// `status.problems` is empty.
    NoProblems,
    /// A node of a newer version reports a problem; see `status.problems`.
    UnknownProblem,
    /// `spec.replicas` is set, but `spec.autoscaling` overrides it.
    ReplicasIgnored,
    /// In this mode no key has a second copy.
    SingleNode,
    /// Losing one pod or one Kubernetes node loses no keys.
    SurvivesNodeLoss,
    /// The quorums or the number of copies survive fewer failures than one would expect.
    QuorumWarning,
    /// All copies of some partitions are on one Kubernetes node.
    CopiesOnOneMachine,
    /// Without one Kubernetes node, too few voters would be left for a quorum.
    QuorumOnOneMachine,
    /// Losing one zone loses neither keys nor the quorum.
    SurvivesZoneLoss,
    /// All copies of some partitions are in one zone.
    CopiesInOneZone,
    /// The loss of one zone would leave too few nodes for a quorum.
    QuorumInOneZone,
    /// No pod has a zone yet.
    NoZonesYet,
    /// All pods are in one zone.
    SingleZone,
    /// `replication.factor` is 1: a planned change hands the keys over, and a crash costs the keys of its pod.
    SingleCopy,
    /// A pod lacks the label `placement.zoneLabel`.
    PodsWithoutZone,
    /// A Kubernetes node has no zone label.
    NodesWithoutZone,
    /// An operator for one namespace can't read the zones of Kubernetes nodes.
    NodesNotReadable,
    /// Every node uses the newest passwords and certificates.
    InSync,
    /// Changes in the database invalidate keys.
    Reading,
    /// The invalidation pod is not ready.
    NotReading,
    /// The Secret with the database's address does not exist.
    SecretMissing,
    /// Nodes load missing rows from the database.
    LoadingRows,

    // Problems
    /// The client port's TLS certificate has expired.
    CertificateExpired,
    /// A user has no ACL rules, or the spec names a user that is not in the Secret.
    UsersDiffer,
    /// A volume is too small for two snapshots.
    VolumeTooSmall,
    /// A node can reach too few members to form a quorum.
    TooFewMembers,
    /// A member has been down for a long time, but still counts toward the quorum.
    MemberLost,
    /// Two clusters with the same name have merged, and one of them has dropped its keys.
    ClustersMerged,
    /// Partitions started empty within the last hour, because no current copy was left.
    PartitionsLost,
    /// Partitions are unavailable until the pod with their only current copy returns.
    WaitingForLastCopy,
    /// Missing copies are not rebuilt, because that would evict keys.
    NoMemoryForCopies,
    /// `readFrom` is `nearest`, but only primaries answer reads, because the member quorum is not a majority.
    NoReplicaReads,
    /// Replicas are not catching up.
    CopiesStalled,
    /// Entries with `eviction: last` were evicted, because protected entries alone fill a node.
    ProtectedEntriesEvicted,
    /// Keys were evicted within the last ten minutes, to make room for the copies of a missing or drained node.
    EvictedForCopies,
    /// Entries with `eviction: never` take 90 % of what they may: 45 % of a node's `maxMemory`, or their quota.
    PinnedMemoryFull,
    /// A hash, set or list has reached 70 % of the size at which it can't grow further.
    CollectionNearLimit,
    /// A drill was aborted because it caused more misses than `maxMissesPerSecond`.
    DrillStopped,
    /// A cross-slot command was too large to run atomically.
    NotIsolated,
    /// A cross-slot command waited too long for its locks.
    LockContention,
    /// A node gets more slow commands than it can run, and refuses some.
    Overloaded,
    /// A node can't use the new version of its settings file, and keeps the last good one.
    SettingsInvalid,
    /// A volume can't be written.
    VolumeFailed,
    /// The files on a volume can't be used.
    VolumeUnreadable,
    /// The name of another node does not resolve.
    PeerUnresolved,
    /// A node's own name differs from the name that its peers use for it.
    PeerNameDiffers,
    /// Another node accepts connections, but its process doesn't respond.
    PeerUnresponsive,
    /// The peer port of another node is blocked.
    PeerPortUnreachable,
    /// The client port of another node is blocked.
    ClientPortUnreachable,
    /// UDP to another node is blocked.
    GossipUnreachable,
    /// A peer is listed with its client port.
    PeerPortIsClientPort,
    /// A peer is listed with a wrong port.
    PeerPortDiffers,
    /// TLS to another node fails.
    PeerHandshakeFailed,
    /// A node's protocol version is too old or too new for its peers.
    ProtocolMismatch,
    /// A node has a different `cluster_name`.
    ClusterNameMismatch,
    /// A node has a different `environment`.
    EnvironmentMismatch,
    /// A node has a different `dmap_name`.
    DefaultMapMismatch,
    /// A node has different ports.
    PortMismatch,
    /// A node has a different number of partitions.
    PartitionsMismatch,
    /// A node of a new cluster has a different `replica_count`.
    FactorMismatch,
    /// Changes in the database are not being read.
    InvalidationStopped,
    /// Changes in the database were missed, so all dependent keys were invalidated.
    InvalidationGap,
    /// PostgreSQL treats the cache as a synchronous standby.
    CommitsWaitForCache,
    /// A table in `spec.postgres.loads` would not report all changes of its rows.
    LoadRefused,
    /// A node can't load rows from the database.
    LoadsFailing,
    /// The change stream is more than `loads.maxAge` behind, so every read of a loaded key queries the database.
    MaxAgeExceeded,
}

impl Reason {
    /// Every reason with its description.
    pub fn described() -> impl Iterator<Item = (Self, &'static str)> {
        Self::iter().map(|reason| (reason, reason.get_documentation().unwrap_or_default()))
    }

    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

impl Problem {
    /// `subject` is the member or address that has the problem, and `message` names the fix.
    pub fn new(reason: Reason, subject: impl Into<String>, message: impl Into<String>) -> Self {
        Self { code: reason.to_string(), subject: subject.into(), message: message.into() }
    }
}
