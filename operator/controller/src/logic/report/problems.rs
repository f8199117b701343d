//! Problems that the cache nodes report, such as a peer with other settings, and those that only the operator sees.
//! They become `status.problems`.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use mizuya_wire::Reason;

use super::{Reconciled, ranking::rank, text_limits};
use crate::{
    crd::ProblemStatus,
    logic::{
        observed::Observed,
        quantity::human_readable,
        users,
        volumes::{self, TooSmall},
    },
};

/// Maximum length of `status.problems`.
const MAX_PROBLEMS: usize = 16;
const ALL_NODES: &str = "all nodes";

pub(super) fn problems(reconciled: &Reconciled<'_>, started_empty_at: Option<&Time>) -> Vec<ProblemStatus> {
    let observed = reconciled.observed;
    let loss = started_empty_at.map(|at| started_empty(reconciled, at));
    let own = [expired_certificate(observed), loss, differing_users(observed), small_volumes(observed)];
    let of_nodes = of_nodes(reconciled).into_iter().filter(|problem| !is_own(problem));
    let mut problems: Vec<ProblemStatus> = own.into_iter().flatten().chain(of_nodes).collect();
    problems.sort_by_cached_key(|problem| rank(&problem.code));
    let with_severity = |problem: ProblemStatus| ProblemStatus { severity: rank(&problem.code).0, ..problem };
    problems.into_iter().take(MAX_PROBLEMS).map(with_severity).collect()
}

fn own_problem(reason: Reason, subject: &str, message: String) -> ProblemStatus {
    ProblemStatus { code: reason.to_string(), subject: subject.to_owned(), message, ..ProblemStatus::default() }
}

/// Whether the operator finds this problem itself, so that it must not be carried over from the previous status.
fn is_own(problem: &ProblemStatus) -> bool {
    matches!(problem.code.parse(), Ok(Reason::CertificateExpired | Reason::UsersDiffer | Reason::VolumeTooSmall))
        || problem.subject == ALL_NODES
}

/// Reports users without permissions, and names in the spec that are no users. An unusable Secret says nothing about
/// them.
fn differing_users(observed: &Observed) -> Option<ProblemStatus> {
    let credentials = Some(&observed.credentials).filter(|credentials| credentials.problem.is_none())?;
    let differences = users::differences(&observed.kubernetes.cluster.spec, &credentials.users);
    let message = text_limits::message(&differences.join("; "));
    (!differences.is_empty()).then(|| own_problem(Reason::UsersDiffer, "", message))
}

fn small_volumes(observed: &Observed) -> Option<ProblemStatus> {
    let spec = Some(&observed.kubernetes.cluster.spec).filter(|spec| spec.storage.is_some())?;
    let TooSmall { has, needs, enough } = volumes::too_small(spec, &observed.kubernetes.volume_claims)?;
    let message = format!(
        "a volume has {} and needs {}: set storage.size to {}, and wait until the storage class has enlarged the \
         volumes",
        human_readable(has),
        human_readable(needs),
        enough.0
    );
    Some(own_problem(Reason::VolumeTooSmall, "", message))
}

/// Reports the loss of all keys. The first message is kept, because later statistics count the new keys.
fn started_empty(reconciled: &Reconciled<'_>, at: &Time) -> ProblemStatus {
    let previous = reconciled.previous;
    let known = previous.problems.iter().find(|problem| problem.subject == ALL_NODES);
    if let Some(known) = known.filter(|_| previous.internal.started_empty_at.as_ref() == Some(at)) {
        return known.clone();
    }
    let keys = previous.statistics.as_ref().map(|statistics| statistics.keys).filter(|keys| *keys > 0);
    let keys = keys.map_or_default(|keys| format!(", and about {keys} keys were lost"));
    let cause = if reconciled.observed.kubernetes.cluster.spec.storage.is_some() {
        "their volumes had no keys of this cache. Check that the PersistentVolumeClaims are not deleted with the \
         pods, or after a restore, that they have the backup's data and are in its namespace"
    } else {
        "they have no volumes. To keep the keys when all pods stop, set spec.storage"
    };
    let message = format!("the cache started empty{keys}: no node with the keys kept running, and {cause}");
    own_problem(Reason::PartitionsLost, ALL_NODES, message)
}

/// Reports an expired certificate of the client port. It affects only clients, so it is a problem but does not block
/// reconciles.
fn expired_certificate(observed: &Observed) -> Option<ProblemStatus> {
    let expiry = observed.credentials.certificate_expiry.filter(|expiry| *expiry < observed.now)?;
    let secret = observed.id().tls_secret(observed.kubernetes.cluster.spec.tls.as_ref()?);
    let message = format!("tls.crt expired at {expiry}, so clients reject it: write a new certificate into the Secret");
    Some(own_problem(Reason::CertificateExpired, &format!("Secret {secret}"), message))
}

/// Returns the nodes' problems, deduplicated by code and subject. A known problem keeps its message while only
/// numbers differ: some messages contain a counter, and the status must not be written for each change of it.
fn of_nodes(reconciled: &Reconciled<'_>) -> Vec<ProblemStatus> {
    let previous = &reconciled.previous.problems;
    if reconciled.observed.nodes.none_replied() && !reconciled.plan.is_stopped() {
        return previous.clone();
    }
    let mut problems: BTreeMap<(String, String), ProblemStatus> = BTreeMap::new();
    let reported = || reconciled.observed.nodes.successful().flat_map(|(_, reply)| &reply.problems);
    let words = |message: &str| text_limits::message(message).replace(|char: char| char.is_ascii_digit(), "");
    // Any node's report counts, because nodes may describe one problem differently.
    let is_current = |old: &&ProblemStatus| {
        reported()
            .any(|new| new.code == old.code && new.subject == old.subject && words(&new.message) == words(&old.message))
    };
    let current: Vec<_> = previous.iter().filter(is_current).collect();
    for problem in reported() {
        let known = current.iter().copied().find(|old| old.code == problem.code && old.subject == problem.subject);
        let entry = known.cloned().unwrap_or_else(|| ProblemStatus {
            code: text_limits::reason(&problem.code),
            subject: problem.subject.clone(),
            message: text_limits::message(&problem.message),
            ..ProblemStatus::default()
        });
        problems.entry((problem.code.clone(), problem.subject.clone())).or_insert(entry);
    }
    problems.into_values().collect()
}
