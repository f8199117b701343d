//! What the status reports.

use mizuya_operator::{
    crd::{CacheClusterSpec, Isolation, Mode, ProblemSeverity, Storage, Tls},
    logic::{
        names::Child,
        observed::{Credentials, PodState, credentials::NamedSecret, diagnosis},
        plan::plan,
        report::{ApplyOutcome, Failure, FailureKind, report},
    },
};
use mizuya_wire::admin::Problem;
use serde_json::{Value, json};

use super::{condition, guards::edit_reply, message, world::World};

#[test]
fn quorums_are_computed_for_the_status() {
    let computed = |replicas: i32, factor: i32, read: i32, write: i32| {
        let mut world = World::new(CacheClusterSpec { replicas, ..CacheClusterSpec::default() });
        world.edit(|spec| {
            spec.replication.factor = factor;
            spec.replication.read_quorum = read;
            spec.replication.write_quorum = write;
        });
        world.reconcile(usize::MAX);
        let quorum = world.cluster.status.unwrap().quorum.unwrap();
        (quorum.members, quorum.copies, quorum.consistency)
    };
    assert_eq!(computed(0, 2, 1, 1).2, "none");
    assert_eq!(computed(1, 2, 1, 1), (1, 1, "linearizable".to_owned()));
    assert_eq!(computed(2, 2, 1, 1), (2, 2, "read-after-write".to_owned()));
    assert_eq!(computed(3, 2, 1, 1), (2, 2, "read-after-write".to_owned()));
    assert_eq!(computed(3, 3, 2, 2), (2, 3, "linearizable".to_owned()));
    assert_eq!(computed(5, 3, 1, 3), (3, 3, "read-after-write".to_owned()));
}

#[test]
fn a_cache_with_a_partition_that_nobody_serves_is_not_available() {
    let mut world = World::settled(3);
    let available = |world: &World| {
        let status = world.cluster.status.clone().unwrap();
        let condition = status.conditions.into_iter().find(|condition| condition.type_ == "Available").unwrap();
        (condition.status, condition.message)
    };
    assert_eq!(available(&world), ("True".to_owned(), "every key is served".to_owned()));
    let copies = std::mem::take(world.nodes.copies.get_mut(&0).unwrap());
    world.reconcile(usize::MAX);
    let (status, message) = available(&world);
    assert!(status == "False" && message.starts_with("1 of ") && message.ends_with("unavailable"), "{message}");
    world.nodes.copies.insert(0, copies);
    world.reconcile(usize::MAX);
    assert_eq!(available(&world).0, "True");
}

#[test]
fn a_cache_is_ready_when_its_nodes_use_the_newest_settings_and_their_files_are_updated_at_once() {
    for (mode, replicas) in [(Mode::Ha, 3), (Mode::Single, 1), (Mode::Disabled, 3)] {
        let mut world = World::new(CacheClusterSpec { mode, replicas, ..CacheClusterSpec::default() });
        world.run_until_rest(120);
        world.nodes.settings_revision = revision(&world);
        world.run_until_rest(30);
        world.story.clear();
        world.edit(|spec| spec.client_limits.max_connections = 7);
        world.run(60);
        let refreshes: Vec<String> = (0..replicas).map(|ordinal| format!("refresh quickstart-{ordinal}")).collect();
        let expected = [&["apply Settings".to_owned()], &refreshes[..], &refreshes[..]].concat();
        assert_eq!(world.story, expected, "{mode:?}: not again and again");
        let ready = |world: &World| {
            let status = world.cluster.status.clone().unwrap();
            let ready = status.conditions.into_iter().find(|condition| condition.type_ == "Ready").unwrap();
            (ready.status, ready.reason)
        };
        assert_eq!(ready(&world), ("False".to_owned(), "ApplyingSettings".to_owned()), "{mode:?}");
        world.nodes.settings_revision = revision(&world);
        world.run_until_rest(30);
        assert_eq!(ready(&world).0, "True", "{mode:?}");
    }
}

#[test]
fn a_new_level_of_isolation_is_reloaded_without_a_restart() {
    let mut world = World::new(CacheClusterSpec { replicas: 3, ..CacheClusterSpec::default() });
    world.run_until_rest(120);
    for level in [Isolation::Transactions, Isolation::Strict, Isolation::Auto] {
        world.nodes.settings_revision = revision(&world);
        world.run_until_rest(30);
        world.story.clear();
        world.edit(|spec| spec.isolation = level);
        world.run(60);
        assert_ne!(revision(&world), world.nodes.settings_revision, "{level:?}");
        let is_reload = |step: &String| step == "apply Settings" || step.starts_with("refresh ");
        assert!(world.story.iter().all(is_reload), "{level:?}: {:?}", world.story);
    }
}

/// Returns the `revision` in the settings file.
fn revision(world: &World) -> String {
    let file = world.kubernetes.children[&Child::Settings]["data"]["settings.yaml"].as_str().unwrap();
    file.lines().find_map(|line| line.strip_prefix("revision: ")).unwrap().trim_matches('\'').to_owned()
}

#[test]
fn every_condition_has_a_message() {
    for mode in [Mode::Ha, Mode::Single] {
        let mut world = World::new(CacheClusterSpec { mode, replicas: 1, ..CacheClusterSpec::default() });
        world.run(30);
        for condition in world.cluster.status.unwrap().conditions {
            assert!(!condition.message.is_empty(), "{condition:?}");
        }
    }
}

#[test]
fn a_problem_that_a_node_reports_becomes_a_condition() {
    let mut world = World::settled(3);
    world.nodes.problems = vec![Problem {
        code: "EnvironmentMismatch".into(),
        subject: "10.0.0.9:3322".into(),
        message: "it runs in environment wan, this cluster in lan: correct its settings".into(),
    }];
    world.run(20);
    let condition = |world: &World| {
        let status = world.cluster.status.clone().unwrap();
        status.conditions.into_iter().find(|c| c.type_ == "Degraded").unwrap()
    };
    assert_eq!((condition(&world).status.as_str(), condition(&world).reason.as_str()), ("True", "EnvironmentMismatch"));
    let before = world.writes;
    world.run(60);
    assert_eq!(world.writes, before, "a problem that stays is written once");
    for message in ["another cause, 9 times", "another cause, 10 times"] {
        world.nodes.problems[0].message = message.into();
        world.run(60);
        assert_eq!(world.cluster.status.as_ref().unwrap().problems[0].message, "another cause, 9 times");
    }
    world.nodes.problems.clear();
    world.run(20);
    assert_eq!(condition(&world).status, "False");
}

#[test]
fn the_worst_problem_comes_first_even_if_the_list_is_cut_and_the_cache_stays_ready() {
    let problem =
        |code: &str, subject: u32| Problem { code: code.into(), subject: subject.to_string(), ..Problem::default() };
    let mut world = World::settled(3);
    world.nodes.problems = (0..20).map(|subject| problem("CollectionNearLimit", subject)).collect();
    for (code, severity) in [
        ("PartitionsLost", ProblemSeverity::Warning),
        ("VolumeFailed", ProblemSeverity::Error),
        ("LoadsFailing", ProblemSeverity::Critical),
        ("InvalidationStopped", ProblemSeverity::Critical),
    ] {
        world.nodes.problems.push(problem(code, 0));
        world.run(2);
        let status = world.cluster.status.as_ref().unwrap();
        assert_eq!((status.problems[0].code.as_str(), status.problems[0].severity), (code, severity));
        assert_eq!(condition(status, "Degraded").reason, code);
        assert_eq!(condition(status, "Ready").reason, "Ready");
    }
}

#[test]
fn the_last_snapshot_is_the_oldest_of_all_nodes_and_outlasts_a_restart() {
    let mut world = World::settled_with(CacheClusterSpec { storage: Some(Storage::default()), ..Default::default() });
    let mut shown_for = |seconds: [u64; 3]| {
        let mut observed = world.observe();
        for (ordinal, seconds) in (0..).zip(seconds) {
            let mut reply = observed.nodes.get(ordinal).expect("all nodes are polled").clone().unwrap();
            reply.snapshot_unix_ms = seconds * 1000;
            observed.nodes.extend([(ordinal, Ok(reply))].into());
        }
        world.apply(&observed, &plan(&observed), usize::MAX);
        world.cluster.status.as_ref().unwrap().last_snapshot_at.as_ref().map(|at| at.0.as_second())
    };
    let times = [[5, 0, 7], [5, 4, 7], [9, 0, 9], [9, 10, 9]];
    assert_eq!(times.map(&mut shown_for), [None, Some(4), Some(4), Some(9)]);
    world.edit(|spec| spec.storage = None);
    world.run(1);
    assert_eq!(world.cluster.status.unwrap().last_snapshot_at, None);
}

#[test]
fn a_paused_cache_is_only_ready_while_no_change_waits() {
    let changes: [fn(&mut CacheClusterSpec); 6] = [
        |spec| spec.image = Some("node:9".into()),
        |spec| spec.replicas = 4,
        |spec| spec.replicas = 2,
        |spec| spec.keyspace_events = Some("Egx".into()),
        |spec| spec.client_limits.max_connections = 7,
        |spec| spec.replication.factor = 3,
    ];
    let ready = |world: &World| condition(world.cluster.status.as_ref().unwrap(), "Ready").reason;
    for (index, change) in changes.into_iter().enumerate() {
        let mut world = World::settled(3);
        world.edit(|spec| spec.paused = true);
        world.run(5);
        assert_eq!(ready(&world), "Ready");
        let before = world.cluster.spec.clone();
        world.edit(change);
        world.run(5);
        assert_eq!(ready(&world), "Paused", "change {index}");
        assert!(condition(world.cluster.status.as_ref().unwrap(), "Stalled").message.contains("spec.paused"));
        world.edit(|spec| *spec = before);
        world.run(5);
        assert_eq!(ready(&world), "Ready", "change {index} was taken back");
    }
    let mut new = World::new(CacheClusterSpec { paused: true, ..CacheClusterSpec::default() });
    new.run(5);
    assert_eq!(ready(&new), "Paused");
}

#[test]
fn a_sidecar_or_init_container_that_keeps_a_pod_from_being_ready_is_named() {
    let container = |name: &str, state: &Value| json!({ "name": name, "image": "", "imageID": "", "ready": false, "restartCount": 0, "state": state });
    let waits = |reason: &str| json!({ "waiting": { "reason": reason, "message": "no such image" } });
    let runs = json!({ "running": {} });
    let observe = |status: Value| {
        let mut observed = World::settled(3).observe();
        let metadata = json!({ "name": "quickstart-1", "creationTimestamp": "2026-01-01T00:00:00Z" });
        let pod = serde_json::from_value(json!({ "metadata": metadata, "status": status })).unwrap();
        let revision = observed.kubernetes.pods[&1].revision.clone();
        observed.kubernetes.pods.insert(1, PodState { revision, ..PodState::of(&pod) });
        observed
    };
    let with_init = |other: &Value| json!({ "initContainerStatuses": [other], "containerStatuses": [container("node", &waits("PodInitializing"))] });
    let mut crashes = container("proxy", &waits("CrashLoopBackOff"));
    crashes["lastState"] = json!({ "terminated": { "exitCode": 3 } });
    for (other, expected) in [
        (
            container("proxy", &waits("ErrImagePull")),
            "can't start: ImagePullBackOff: no such image; see kubectl describe",
        ),
        (container("proxy", &json!({ "terminated": { "exitCode": 3 } })), "exited with code 3"),
        (crashes, "exited with code 3; see kubectl logs quickstart-1 -c proxy"),
        (container("proxy", &runs), "is running, but is not ready"),
    ] {
        for status in [with_init(&other), json!({ "containerStatuses": [container("node", &runs), other] })] {
            let progress = plan(&observe(status)).progress;
            let expected = format!("quickstart-1: its container proxy {expected}");
            assert!(message(&progress).starts_with(&expected), "{progress:?}");
        }
    }
    // No container has started, for example because a volume is missing. Only the events of the pod say so.
    let observed = observe(with_init(&container("proxy", &waits("PodInitializing"))));
    assert_eq!(diagnosis::unexplained(&observed.kubernetes, observed.now), [diagnosis::Subject::pod("quickstart-1")]);
}

#[test]
fn a_write_that_stays_forbidden_waits_for_a_person() {
    for (kind, expected) in [(FailureKind::Forbidden, "Forbidden"), (FailureKind::Other, "NotStalled")] {
        let mut world = World::new(CacheClusterSpec::default());
        let mut fails_after = |seconds: i64| {
            world.now += seconds;
            let failure = Failure { message: "cannot apply Service quickstart: exceeded quota".into(), kind };
            let (observed, decided) = world.decide();
            let status = report(&observed, &decided, &ApplyOutcome { done: Vec::new(), failure: Some(failure) }).status;
            condition(world.cluster.status.insert(status), "Stalled").reason
        };
        assert_eq!([0, 1, 14, 60].map(&mut fails_after), ["NotStalled", "NotStalled", expected, expected]);
    }
}

#[test]
fn a_pod_for_invalidation_that_has_no_log_is_explained() {
    let mut observed = World::settled(3).observe();
    let failure = json!({ "type": "ReplicaFailure", "status": "True", "message": "exceeded quota" });
    observed.kubernetes.children.insert(Child::Invalidation, json!({ "status": { "conditions": [failure] } }));
    for (secret, expected) in
        [(None, "exceeded quota"), (Some("databse"), "the Secret databse does not exist: create it")]
    {
        observed.diagnosis.missing_database_secret = secret.map(str::to_owned);
        let status = report(&observed, &plan(&observed), &ApplyOutcome::default()).status;
        let message = condition(&status, "InvalidationReady").message;
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn a_certificate_that_has_expired_is_a_problem() {
    for (year, expected) in [(2020, "tls.crt expired at 2020-01-01T00:00:00Z"), (2100, "no problem is known")] {
        let mut params = rcgen::CertificateParams::new(["cache".to_owned()]).unwrap();
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        let key = rcgen::KeyPair::generate().unwrap();
        let files = [("tls.crt", params.self_signed(&key).unwrap().pem()), ("tls.key", key.serialize_pem())];
        let files = files.map(|(name, text)| (name.to_owned(), text.into_bytes())).into();
        let secret = NamedSecret { version: "certificate 1".into(), files };
        let mut world = World::settled(3);
        world.edit(|spec| spec.tls = Some(Tls { secret_name: Some("certificate".into()), ..Tls::default() }));
        world.credentials = Credentials::new(&world.cluster.spec, None, Some(&secret), None);
        assert_eq!(world.reconcile(usize::MAX).invalid_spec, None);
        let degraded = condition(world.cluster.status.as_ref().unwrap(), "Degraded");
        assert!(degraded.message.contains(expected), "{degraded:?}");
    }
}

/// Reconciles once, and returns the messages of the events with this reason.
fn events(world: &mut World, reason: &str) -> Vec<String> {
    let (observed, plan) = world.decide();
    let events = report(&observed, &plan, &ApplyOutcome::default()).events;
    world.run(1);
    events.into_iter().filter(|event| event.reason == reason).map(|event| event.message).collect()
}

#[test]
fn a_plain_cache_has_only_conditions_to_wait_for() {
    let conditions = World::settled(3).cluster.status.unwrap().conditions;
    let kinds: Vec<&str> = conditions.iter().map(|condition| condition.type_.as_str()).collect();
    assert_eq!(kinds, ["Available", "Ready", "Reconciling", "Stalled", "Degraded", "Resilient", "ZoneResilient"]);
}

/// A fourth node gets a vote as it joins, and one of the four loses its vote a lease later.
#[test]
fn the_quorum_of_a_moving_vote_is_no_finding() {
    let resilient = |member_quorum, on_one_machine| {
        let mut observed = World::settled(4).observe();
        for ordinal in 0..4 {
            if observed.nodes.get(ordinal).is_some() {
                edit_reply(&mut observed, ordinal, |reply| {
                    reply.member_quorum = member_quorum;
                    reply.copy_sets.clear();
                });
            }
        }
        for pod in observed.kubernetes.pods.values_mut().take(on_one_machine) {
            pod.kubernetes_node = Some("crowded".to_owned());
        }
        condition(&report(&observed, &plan(&observed), &ApplyOutcome::default()).status, "Resilient").reason
    };
    assert_eq!([resilient(3, 2), resilient(2, 3)], ["SurvivesNodeLoss", "QuorumOnOneMachine"]);
}

#[test]
fn each_unknown_user_is_a_problem_and_an_event_until_it_is_corrected_even_if_no_node_replies() {
    let mut world = World::settled(3);
    let degraded = |world: &World| condition(world.cluster.status.as_ref().unwrap(), "Degraded");
    for user in ["shopp", "webb"] {
        world.edit(|spec| spec.client_limits.commands_per_second = [(user.to_owned(), 1)].into());
        assert!(events(&mut world, "UsersDiffer")[0].contains(user));
        assert_eq!(events(&mut world, "UsersDiffer"), [""; 0]);
        assert_eq!(degraded(&world).reason, "UsersDiffer");
    }
    world.silent = (0..3).map(|ordinal| (ordinal, i64::MAX)).collect();
    world.edit(|spec| spec.client_limits.commands_per_second.clear());
    world.run(1);
    assert_eq!(degraded(&world).status, "False");
}

#[test]
fn replicas_that_the_autoscaler_overrides_are_named_by_ready_and_by_one_event() {
    let mut world = World::settled(3);
    world.edit(|spec| spec.autoscaling = Some(mizuya_operator::crd::Autoscaling { min_replicas: 3, max_replicas: 5 }));
    assert_eq!(events(&mut world, "ReplicasIgnored").len(), 1);
    assert_eq!(events(&mut world, "ReplicasIgnored").len(), 0);
    world.run_until_rest(120);
    let ready = condition(world.cluster.status.as_ref().unwrap(), "Ready");
    assert!(ready.message.contains("kubectl scale have no effect"), "{ready:?}");
}
