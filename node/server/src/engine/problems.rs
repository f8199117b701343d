//! The problems that status, metrics and log report, each with a sentence that says how to fix it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mizuya_store::clock::Millis;
use mizuya_wire::admin::Problem;
use parking_lot::Mutex;

/// A problem that stays is logged again after this time.
const LOG_AGAIN_AFTER: Duration = Duration::from_mins(5);
/// Beyond this limit, new problems are not recorded until others are resolved.
const MAX_PROBLEMS: usize = 256;

/// The component that found a problem. The node logs its own problems the first time and lists them in its status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FoundBy {
    /// `mizuya_cluster`, from the messages between members.
    Node,
    /// The checks of this server.
    Server,
    /// The loader of database rows.
    Loader,
    /// The invalidation pod.
    Invalidation,
    /// The reload of the settings file.
    Reload,
}

/// The current problems, by code and subject.
#[derive(Default)]
pub struct Problems {
    known: Mutex<BTreeMap<(String, String), Known>>,
}

struct Known {
    problem: Problem,
    logged: Millis,
    found_by: FoundBy,
}

impl Problems {
    pub(super) fn found_by_server(&self) -> Vec<Problem> {
        let known = self.known.lock();
        known.values().filter(|known| known.found_by != FoundBy::Node).map(|known| known.problem.clone()).collect()
    }

    /// Replaces all problems that `found_by` reported earlier, and logs those that are new, resolved or long
    /// unresolved.
    pub(crate) fn update(&self, found: Vec<Problem>, found_by: FoundBy, now: Millis) {
        let mut known = self.known.lock();
        let keys: BTreeSet<(String, String)> = found.iter().map(key).collect();
        known.retain(|key, problem| {
            let stays = problem.found_by != found_by || keys.contains(key);
            if !stays {
                tracing::info!(code = key.0, subject = key.1, "problem resolved");
            }
            stays
        });
        for problem in found {
            let present = known.len();
            let logged = known.get(&key(&problem)).map(|known| known.logged);
            if logged.is_none() && present >= MAX_PROBLEMS {
                continue;
            }
            let is_due = logged.map_or(found_by != FoundBy::Node, |logged| logged + LOG_AGAIN_AFTER <= now);
            if is_due {
                tracing::warn!(code = problem.code, subject = problem.subject, "{}", problem.message);
            }
            let logged = logged.filter(|_| !is_due).unwrap_or(now);
            known.insert(key(&problem), Known { problem, logged, found_by });
        }
    }
}

fn key(problem: &Problem) -> (String, String) {
    (problem.code.clone(), problem.subject.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(code: &str, subject: &str) -> Problem {
        Problem { code: code.to_owned(), subject: subject.to_owned(), message: "text".to_owned() }
    }

    #[test]
    fn a_problem_is_known_until_a_round_does_not_find_it() {
        let problems = Problems::default();
        let one = || problem("PeerUnresolved", "a:1");
        problems.update(vec![one()], FoundBy::Server, Millis(1));
        problems.update(vec![problem("TooFewMembers", "")], FoundBy::Node, Millis(1));
        assert_eq!(problems.found_by_server(), [one()]);
        problems.update(vec![one()], FoundBy::Server, Millis(2));
        assert_eq!(problems.found_by_server().len(), 1);
        problems.update(vec![], FoundBy::Server, Millis(3));
        assert_eq!(problems.found_by_server(), []);
        assert_eq!(problems.known.lock().len(), 1);
    }
}
