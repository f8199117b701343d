//! Compares `status.plan` of a paused cache with what the operator does after unpausing (rule O36).

use mizuya_operator::{
    crd::{CacheClusterSpec, ChangeKind, Environment, Storage},
    logic::{names::Child, observed::client_secrets::DueSecret, preview::preview},
};
use serde_json::{Value, from_value, json};

use super::world::{World, kubernetes::InPlace, memory};

/// Applies the change to a paused cache of three nodes with this fill, in percent. Returns the plan, and the cache
/// after the pause.
fn planned(fill: u64, change: impl FnOnce(&mut CacheClusterSpec)) -> (Vec<(ChangeKind, String)>, World) {
    let mut world = World::filled(3, "256Mi", fill);
    world.kubernetes.in_place = InPlace::Works;
    world.edit(|spec| spec.paused = true);
    world.run(5);
    world.edit(change);
    world.run(5);
    assert_eq!(world.steps(&["evict", "lower", "resize", "drain"]), [""; 0]);
    let plan = world.cluster.status.clone().unwrap().plan;
    world.edit(|spec| spec.paused = false);
    world.run(400);
    assert_eq!(world.cluster.status.as_ref().unwrap().plan, [], "only a paused cache has a plan");
    (plan.into_iter().map(|change| (change.kind, change.message)).collect(), world)
}

fn kinds(plan: &[(ChangeKind, String)]) -> Vec<ChangeKind> {
    plan.iter().map(|(kind, _)| *kind).collect()
}

#[test]
fn no_change_has_no_plan() {
    assert_eq!(planned(50, |_| {}).0, []);
}

#[test]
fn a_roll_is_announced_with_the_number_of_evictions_that_follow() {
    type Change = fn(&mut CacheClusterSpec);
    let changes: [(Change, &str, usize); 3] = [
        (|spec| spec.image = Some("node:2".into()), "replaces 3 pods,", 3),
        (|spec| spec.storage = Some(Storage::default()), "replaces 3 pods,", 3),
        // The last pod of the first rolling restart already starts with the settings of the second.
        (|spec| spec.environment = Environment::Wan, "replaces 3 pods twice,", 5),
    ];
    for (change, announced, evictions) in changes {
        let (plan, world) = planned(50, change);
        assert!(plan.iter().any(|(kind, text)| *kind == ChangeKind::Roll && text.starts_with(announced)), "{plan:?}");
        assert_eq!(world.steps(&["evict"]).len(), evictions);
    }
}

#[test]
fn more_memory_is_a_resize_in_place() {
    let (plan, world) = planned(100, |spec| spec.resources = Some(memory("512Mi")));
    assert!(kinds(&plan).contains(&ChangeKind::Resize) && !kinds(&plan).contains(&ChangeKind::Roll), "{plan:?}");
    assert_eq!((world.steps(&["resize"]).len(), world.steps(&["evict"]).len()), (3, 0));
}

#[test]
fn a_new_eviction_rule_may_block_the_scale_down_that_comes_with_it() {
    for (fill, is_announced) in [(100, true), (20, false)] {
        let (plan, _) = planned(fill, |spec| {
            spec.replicas = 2;
            spec.changes.allow_eviction = true;
            spec.rules = from_value(json!([{ "prefix": "q:", "eviction": "never" }])).unwrap();
        });
        let announces = |text: &str| text.starts_with("loads the new eviction rules first (q:*)");
        assert_eq!(plan.iter().any(|(_, text)| announces(text)), is_announced, "{plan:?}");
    }
}

#[test]
fn fewer_nodes_move_keys_cost_misses_or_are_blocked() {
    let (plan, world) = planned(50, |spec| spec.replicas = 2);
    assert!(kinds(&plan).ends_with(&[ChangeKind::Move]), "{plan:?}");
    assert!(world.kubernetes.pods.len() == 2 && !world.nodes.has_evicted);

    let (plan, world) = planned(100, |spec| spec.replicas = 2);
    assert!(plan[0].0 == ChangeKind::Blocked && plan[0].1.starts_with("ScaleInBlocked"), "{plan:?}");
    assert_eq!(world.kubernetes.pods.len(), 3);

    let (plan, world) = planned(100, |spec| {
        spec.replicas = 2;
        spec.changes.allow_eviction = true;
    });
    assert!(kinds(&plan).ends_with(&[ChangeKind::Move, ChangeKind::Misses]), "{plan:?}");
    assert!(world.nodes.has_evicted);
}

#[test]
fn a_stop_says_that_the_keys_are_lost() {
    let (plan, _) = planned(50, |spec| spec.replicas = 0);
    assert_eq!(plan, [(ChangeKind::Stop, "stops 3 pods; all keys are lost".to_owned())]);
}

/// Returns the messages for replacing the spec of a running cache with the users `app` and `default`.
fn messages(old: &Value, new: &Value) -> Vec<String> {
    let mut world = World::new(from_value(old.clone()).unwrap());
    world.credentials.users = ["app", "default"].map(str::to_owned).into();
    world.run(80);
    assert_eq!(preview(&world.observe()), [], "{old}");
    world.edit(|spec| *spec = from_value(new.clone()).unwrap());
    preview(&world.observe()).into_iter().map(|change| change.message).collect()
}

fn is_risk(message: &str) -> bool {
    ["breaks clients: ", "deletes data: ", "weakens a guarantee: "].iter().any(|start| message.starts_with(start))
}

/// Each case has the old spec, the new spec, and parts of the risks, which are all that the plan may name.
const RISKS: &str = include_str!("risks.yaml");

#[test]
fn every_change_that_breaks_clients_deletes_data_or_weakens_a_guarantee_is_named_and_no_other() {
    let cases: Vec<(Value, Value, Vec<String>)> = serde_yaml_ng::from_str(RISKS).unwrap();
    let mut wrong = Vec::new();
    for (old, new, expected) in cases {
        let all = messages(&old, &new);
        let risks: Vec<&String> = all.iter().filter(|message| is_risk(message)).collect();
        let is_named = |part: &String| risks.iter().any(|risk| risk.contains(part));
        if risks.len() != expected.len()
            || !expected.iter().all(is_named)
            || all.iter().any(|it| it.contains("Refused"))
        {
            wrong.push(format!("{old} → {new}: {all:#?}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_plan_promises_no_keys_that_the_change_deletes() {
    for (old, new) in [(json!({ "storage": {} }), json!({})), (json!({ "storage": {} }), json!({ "replicas": 0 }))] {
        let all = messages(&old, &new).join("\n");
        assert!(!all.contains("no key is lost") && !all.contains("the keys stay"), "{all}");
    }
    let (plan, world) = planned(100, |spec| {
        spec.memory.max_memory = from_value(json!("64Mi")).unwrap();
        spec.changes.allow_eviction = true;
    });
    assert!(plan.iter().any(|(kind, text)| *kind == ChangeKind::Roll && !text.contains("no key is lost")), "{plan:?}");
    assert_eq!(world.steps(&["evict"]).len(), 3);
}

#[test]
fn a_stop_that_waits_for_new_volumes_is_announced() {
    let all = messages(&json!({}), &json!({ "replicas": 0, "storage": {} }));
    assert_eq!(all.last().unwrap(), "then stops 3 pods; the keys stay on the new volumes");
}

#[test]
fn a_password_that_is_yet_to_be_generated_does_not_hide_the_change() {
    let mut observed = World::settled(3).observe();
    observed.kubernetes.cluster.spec.auth = from_value(json!({})).unwrap();
    observed.credentials.problem = Some("the Secret does not exist".to_owned());
    observed.kubernetes.due_secrets.insert(Child::Password, DueSecret::default());
    let plan = preview(&observed);
    let has = |part: &str| plan.iter().any(|change| change.message.contains(part));
    assert!(has("clients without a password get NOAUTH") && has("replaces 3 pods"), "{plan:?}");
}

#[test]
fn orphaned_pods_are_adopted_and_not_started() {
    let mut world = World::settled(3);
    world.replace_without_children(CacheClusterSpec::default());
    let plan = preview(&world.observe());
    assert!(plan.len() == 1 && plan[0].message.starts_with("adopts"), "{plan:?}");
}
