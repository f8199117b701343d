//! Which Kubernetes objects are created, corrected, or left alone.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use mizuya_operator::{
    crd::{Auth, CacheClusterSpec, Network, ServiceType, TrafficDistribution},
    logic::{
        children::pod_template::NEWEST_VERSION,
        names::{Child, TEMPLATE_VERSION_ANNOTATION},
        observed::{Credentials, client_secrets::DueSecret, credentials::NamedSecret},
        plan::{
            plan,
            step::{KubernetesWrite, Step},
        },
        preview::preview,
    },
};
use serde_json::json;

use super::{message, reason, world::World};

#[test]
fn an_empty_spec_creates_every_child_once_and_nothing_is_written_at_rest() {
    let mut world = World::new(CacheClusterSpec::default());
    world.reconcile(usize::MAX);
    assert_eq!(
        world.story,
        [
            "secret Generate",
            "secret Derive",
            "apply ServiceAccount",
            "apply Settings",
            "apply PeersService",
            "apply ClientService",
            "apply NetworkPolicy",
            "budget 1",
            "apply StatefulSet"
        ]
    );
    world.run_until_rest(60);
    world.assert_healthy();
    let before = world.writes;
    world.run(300);
    assert_eq!(world.writes, before, "five minutes at rest: nothing is written");
}

#[test]
fn only_the_clients_that_are_named_can_connect() {
    let mut world = World::settled(3);
    let clients = |world: &World| {
        let from = world.kubernetes.children[&Child::NetworkPolicy]["spec"]["ingress"][0]["from"].as_array().unwrap();
        // The last peer is the cache's own nodes, which probe each other's client port.
        from[..from.len() - 1].to_vec()
    };
    assert_eq!(clients(&world), [json!({ "podSelector": {} })], "by default, the cache's own namespace");
    let shop = json!({ "podSelector": { "matchLabels": { "app": "shop" } } });
    world.edit(|spec| {
        spec.network.clients = vec![serde_json::from_value(shop.clone()).unwrap()];
        spec.network.same_namespace = false;
    });
    world.run_until_rest(60);
    assert_eq!(clients(&world), [shop]);
    world.edit(|spec| spec.network = Network { policy: false, ..Network::default() });
    world.run_until_rest(60);
    assert!(!world.kubernetes.children.contains_key(&Child::NetworkPolicy));
}

#[test]
fn a_secret_that_cannot_be_used_stops_the_operator_and_the_message_says_how_to_fix_it() {
    let mut world = World::settled(3);
    world.edit(|spec| spec.auth = Some(Auth { secret_name: Some("users".into()), ..Auth::default() }));
    world.credentials = Credentials::new(&world.cluster.spec, None, None, None);
    let (_, decided) = world.decide();
    assert_eq!((decided.steps.len(), reason(&decided.progress)), (0, "ConfigRefused"));
    assert!(message(&decided.progress).contains("the Secret users does not exist: create it"));
    let users = NamedSecret { version: "users 7".into(), files: [("app".to_owned(), b"x".to_vec())].into() };
    world.credentials = Credentials::new(&world.cluster.spec, Some(&users), None, None);
    world.run(30);
    let pod = &world.kubernetes.children[&Child::StatefulSet]["spec"]["template"]["spec"];
    assert_eq!(pod["volumes"][1]["secret"]["secretName"], "users");
    let condition = |world: &World| {
        let status = world.cluster.status.clone().unwrap();
        let found = status.conditions.into_iter().find(|condition| condition.type_ == "CredentialsInSync").unwrap();
        (found.status, found.message)
    };
    assert_eq!(condition(&world).0, "False");
    world.nodes.credentials = world.credentials.fingerprint.clone();
    world.run_until_rest(120);
    assert_eq!(condition(&world), ("True".to_owned(), "every node uses these Secret versions: users 7".to_owned()));
    assert_eq!((0..3).filter(|ordinal| world.observe().nodes.get(*ordinal).is_some()).count(), 1);
}

#[test]
fn the_budget_follows_the_copies_although_the_spec_is_refused() {
    let mut world = World::settled(3);
    world.edit(|spec| spec.auth = Some(Auth { secret_name: Some("users".into()), ..Auth::default() }));
    world.credentials = Credentials::new(&world.cluster.spec, None, None, None);
    world.nodes.copies.insert(0, vec![0]);
    world.reconcile(usize::MAX);
    assert_eq!(world.story, ["budget 0"]);
    world.run(30);
    assert_eq!(world.story, ["budget 0", "budget 1"]);
}

#[test]
fn an_object_that_another_owner_controls_is_never_changed() {
    for child in Child::ALL {
        let mut world = World::new(CacheClusterSpec::default());
        world
            .kubernetes
            .children
            .insert(child, json!({ "metadata": { "name": child.name("quickstart"), "uid": "stranger" } }));
        let (_, decided) = world.decide();
        assert_eq!(decided.steps, [], "{child:?}");
        assert_eq!(reason(&decided.progress), "NameTaken");
        assert!(message(&decided.progress).contains(&child.name("quickstart")), "{:?}", decided.progress);
        world.reconcile(usize::MAX);
        let status = world.cluster.status.unwrap();
        let stalled = status.conditions.iter().find(|c| c.type_ == "Stalled").unwrap();
        assert_eq!((stalled.status.as_str(), stalled.reason.as_str()), ("True", "NameTaken"));
    }
}

#[test]
fn what_a_deleted_cluster_of_the_same_name_left_is_taken_over_without_a_restart() {
    let mut world = World::settled(4);
    let pods: Vec<_> = world.kubernetes.pods.values().map(|pod| pod.uid.clone()).collect();
    world.somebody_applies(&json!({ "f:spec": {} }));
    world.replace_without_children(CacheClusterSpec::default());
    world.reconcile(usize::MAX);
    assert_eq!(world.story.len(), 9, "{:?}", world.story);
    assert!(world.story.iter().all(|step| step.starts_with("adopt ")), "{:?}", world.story);
    world.run_until_rest(120);
    world.assert_healthy();
    assert_eq!(world.kubernetes.pods.values().map(|pod| pod.uid.clone()).collect::<Vec<_>>(), pods);
}

#[test]
fn what_a_deleted_cluster_left_is_not_taken_over_if_it_is_not_certainly_ours_or_differs() {
    fn child(world: &mut World, child: Child) -> &mut serde_json::Value {
        world.kubernetes.children.get_mut(&child).unwrap()
    }
    let refused = |spec: CacheClusterSpec, change: fn(&mut World)| {
        let mut world = World::settled(3);
        world.replace_without_children(spec);
        change(&mut world);
        let (_, decided) = world.decide();
        assert_eq!((decided.steps.len(), reason(&decided.progress)), (0, "NameTaken"));
        message(&decided.progress).to_owned()
    };
    let partitions = CacheClusterSpec { partitions: 512, ..CacheClusterSpec::default() };
    assert!(refused(partitions, |_| {}).contains("have partitions: 256, which can't be changed"));
    let text = refused(CacheClusterSpec::default(), |world| {
        child(world, Child::ClientService)["metadata"]["labels"]["app.kubernetes.io/managed-by"] = json!("Helm");
    });
    assert!(text.contains("Service quickstart already exists"), "{text}");
}

#[test]
fn a_child_of_a_deleted_cluster_of_the_same_name_is_waited_for() {
    let mut world = World::new(CacheClusterSpec::default());
    let owner = json!([{ "controller": true, "uid": "former", "kind": "CacheCluster", "name": "quickstart", "apiVersion": "x" }]);
    world.kubernetes.children.insert(Child::ClientService, json!({ "metadata": { "ownerReferences": owner } }));
    let (_, decided) = world.decide();
    assert_eq!(reason(&decided.progress), "WaitingForDeletion");
    assert_eq!(decided.steps, []);
}

#[test]
fn a_cluster_that_is_being_deleted_is_not_changed() {
    let mut world = World::settled(3);
    world.kubernetes.children.remove(&Child::ClientService);
    let mut observed = world.observe();
    observed.kubernetes.cluster.metadata.deletion_timestamp = Some(Time(observed.now));
    assert_eq!(plan(&observed).steps, []);
}

#[test]
fn a_paused_cluster_changes_nothing_but_lifts_a_budget_of_0() {
    let mut world = World::settled(3);
    world.nodes.copies.insert(0, vec![0]);
    world.reconcile(usize::MAX);
    world.edit(|spec| {
        spec.paused = true;
        spec.replicas = 2;
        spec.image = Some("node:9".into());
    });
    world.reconcile(usize::MAX);
    assert_eq!(world.story, ["budget 0", "budget 1"], "although the copy is still missing");
    world.run(30);
    assert_eq!(world.story, ["budget 0", "budget 1"]);
    world.edit(|spec| spec.paused = false);
    world.run_until_rest(300);
    world.assert_healthy();
}

#[test]
fn the_budget_is_0_while_a_copy_is_missing_and_1_at_rest() {
    let mut world = World::settled(3);
    world.kubernetes.terminate(1);
    world.run(6);
    assert_eq!(world.story.first().map(String::as_str), Some("budget 0"));
    world.run_until_rest(60);
    assert_eq!(world.story, ["budget 0", "budget 1"]);
}

#[test]
fn a_manual_change_of_a_rendered_field_is_undone_and_of_another_is_not() {
    let mut world = World::settled(3);
    let service = world.kubernetes.children.get_mut(&Child::ClientService).unwrap();
    service["spec"]["sessionAffinity"] = json!("ClientIP");
    service["metadata"]["labels"]["mine"] = json!("yes");
    assert_eq!(world.decide().1.steps, []);
    let service = world.kubernetes.children.get_mut(&Child::ClientService).unwrap();
    service["spec"]["ports"][0]["port"] = json!(1);
    world.reconcile(usize::MAX);
    assert_eq!(world.story, ["apply ClientService"]);
}

#[test]
fn origins_have_a_service_with_unready_pods_for_as_long_as_they_exist() {
    let origin = json!({ "name": "shop", "port": 8090, "url": "http://shop", "timeout": "5m", "errorTtl": "3s" });
    let mut world = World::new(serde_json::from_value(json!({ "origins": [origin] })).unwrap());
    world.run_until_rest(60);
    let service = &world.kubernetes.children[&Child::OriginsService]["spec"];
    assert_eq!(service["publishNotReadyAddresses"], true);
    assert_eq!(service["ports"][0]["port"], 8090);
    let settings = world.kubernetes.children[&Child::Settings]["data"].to_string();
    assert!(settings.contains("timeout: 300000ms") && settings.contains("error_ttl: 3000ms"), "{settings}");
    assert_eq!(world.cluster.status.as_ref().unwrap().origins["shop"], "http://quickstart-http.default.svc:8090");
    assert!(world.cluster.status.as_ref().unwrap().ports.iter().any(|it| it.port == 8090));
    world.cluster.spec.origins.clear();
    world.run_until_rest(60);
    assert!(!world.kubernetes.children.contains_key(&Child::OriginsService));
}

#[test]
fn what_a_webhook_changes_is_applied_once_and_rolled_out() {
    for image in [None, Some("node:2".to_owned())] {
        let mut world = World::settled(3);
        world.kubernetes.mirror = Some("mirror/".to_owned());
        world.edit(|spec| spec.image = image);
        world.kubernetes.restart();
        world.run_until_rest(300);
        world.assert_healthy();
        assert!(world.story.iter().filter(|step| *step == "apply StatefulSet").count() <= 2, "{:?}", world.story);
    }
}

#[test]
fn a_webhook_that_changes_the_image_does_not_make_a_new_operator_restart_pods() {
    let mut world = World::new(CacheClusterSpec { image: Some("node:1".into()), ..CacheClusterSpec::default() });
    world.kubernetes.mirror = Some("mirror/".to_owned());
    world.run_until_rest(120);
    let annotations = &mut world.kubernetes.children.get_mut(&Child::StatefulSet).unwrap()["metadata"]["annotations"];
    annotations[TEMPLATE_VERSION_ANNOTATION] = json!("0");
    let version = |image| world.observe().kubernetes.template_version(image);
    assert_eq!((version("node:1"), version("node:2")), (0, NEWEST_VERSION));
}

#[test]
fn the_operators_flag_refuses_other_images_and_pod_specs_but_not_other_versions() {
    let mut world = World::settled(3);
    world.operator.forbids_custom_pods = true;
    let mut is_refused = |image: &str, template: &str| {
        world.edit(|spec| {
            spec.image = Some(image.to_owned());
            spec.pod_template = serde_json::from_str(template).unwrap();
        });
        world.decide().1.invalid_spec.is_some_and(|problem| problem.contains("--forbid-custom-pods"))
    };
    assert!(
        !is_refused("node:2", r#"{"metadata": {"labels": {"team": "shop"}}}"#) && !is_refused("node@sha256:1", "null")
    );
    assert!(is_refused("other:1", "null") && is_refused("node:5000/other", "null"));
    assert!(is_refused("node:1", r#"{"spec": {"containers": [{"name": "sidecar", "image": "other"}]}}"#));
}

#[test]
fn the_operators_flags_refuse_external_services_and_open_no_egress() {
    let origins = serde_json::from_str(r#"[{"name": "api", "url": "https://api.example.com", "port": 8081}]"#).unwrap();
    let mut world = World::settled_with(CacheClusterSpec { origins, ..CacheClusterSpec::default() });
    let opens = |world: &World| world.kubernetes.children[&Child::NetworkPolicy].to_string().contains(r#""port":443"#);
    assert!(opens(&world));
    world.operator.forbids_egress = true;
    world.operator.forbids_external_services = true;
    world.run_until_rest(30);
    assert!(!opens(&world));
    world.edit(|spec| spec.network.egress.rules = serde_json::from_str("[{}]").unwrap());
    assert!(world.decide().1.invalid_spec.unwrap().contains("--forbid-egress"));
    world.edit(|spec| spec.service.r#type = ServiceType::NodePort);
    assert!(world.decide().1.invalid_spec.unwrap().contains("--forbid-external-services"));
}

#[test]
fn a_traffic_distribution_reaches_the_service_and_the_nodes_without_a_restart_and_can_be_removed() {
    let mut world = World::settled(3);
    let cases = [(Some(TrafficDistribution::PreferSameZone), json!("PreferSameZone")), (None, json!(null))];
    for (value, expected) in cases {
        world.edit(|spec| spec.service.traffic_distribution = value);
        let changes: Vec<_> = preview(&world.decide().0).into_iter().map(|change| change.message).collect();
        assert_eq!(changes, ["updates the nodes' settings, updates Service quickstart"]);
        world.run_until_rest(120);
        assert_eq!(world.kubernetes.children[&Child::ClientService]["spec"]["trafficDistribution"], expected);
        let settings = world.kubernetes.children[&Child::Settings].to_string();
        assert_eq!(settings.contains("traffic_distribution: same-zone"), value.is_some(), "{settings}");
    }
}

#[test]
fn a_traffic_distribution_is_written_as_this_kubernetes_names_it_or_refused() {
    use TrafficDistribution::{PreferClose, PreferSameNode, PreferSameZone};
    let cases = [
        (30, PreferClose, Err("needs Kubernetes 1.31")),
        (31, PreferSameZone, Ok("PreferClose")),
        (33, PreferClose, Ok("PreferClose")),
        (33, PreferSameNode, Err("needs Kubernetes 1.34")),
        (34, PreferClose, Ok("PreferSameZone")),
        (34, PreferSameNode, Ok("PreferSameNode")),
    ];
    for (minor, value, expected) in cases {
        let mut world = World::settled(3);
        world.operator.kubernetes_minor = Some(minor);
        world.edit(|spec| spec.service.traffic_distribution = Some(value));
        match expected {
            Ok(name) => {
                world.run_until_rest(120);
                assert_eq!(world.kubernetes.children[&Child::ClientService]["spec"]["trafficDistribution"], name);
            }
            Err(part) => assert!(world.decide().1.invalid_spec.unwrap().contains(part), "{value:?} on 1.{minor}"),
        }
    }
}

#[test]
fn egress_that_a_flag_forbids_is_closed_although_the_spec_is_refused() {
    let mut world = World::settled(3);
    let egress = |world: &World| world.kubernetes.children[&Child::NetworkPolicy]["spec"]["egress"].clone();
    let closed = egress(&world);
    world.edit(|spec| spec.network.egress.rules = serde_json::from_str("[{}]").unwrap());
    world.run_until_rest(30);
    assert_ne!(egress(&world), closed);
    world.operator.forbids_egress = true;
    world.run(2);
    assert_eq!(egress(&world), closed);
    let (_, decided) = world.decide();
    assert_eq!((decided.steps.len(), reason(&decided.progress)), (0, "ConfigRefused"));
}

#[test]
fn a_taken_name_that_the_nodes_do_not_need_blocks_no_scale_up() {
    let mut world = World::settled(3);
    let foreign = json!({ "metadata": { "name": "quickstart-http", "uid": "stranger" } });
    world.kubernetes.children.insert(Child::OriginsService, foreign.clone());
    world.edit(|spec| {
        spec.origins = serde_json::from_str(r#"[{"name": "api", "url": "http://api", "port": 8081}]"#).unwrap();
        spec.replicas = 4;
    });
    world.run(120);
    assert!(world.nodes.all_active(4));
    assert_eq!(world.kubernetes.children[&Child::OriginsService], foreign);
    assert_eq!(reason(&world.decide().1.progress), "NameTaken");
}

#[test]
fn the_connection_secret_follows_the_nodes_although_the_spec_is_refused() {
    let mut world = World::settled(3);
    world.edit(|spec| spec.rules = serde_json::from_str(r#"[{"prefix": "a"}, {"prefix": "a*"}]"#).unwrap());
    world.credentials.fingerprint = vec![2];
    for (loaded, is_written) in [(1, false), (2, true)] {
        world.nodes.credentials = vec![loaded];
        let mut observed = world.observe();
        let due = DueSecret { resource_version: Some("1".to_owned()), ..DueSecret::default() };
        observed.kubernetes.due_secrets.insert(Child::Connection, due);
        let decided = plan(&observed);
        assert_eq!(reason(&decided.progress), "ConfigRefused");
        assert_eq!(decided.steps.contains(&KubernetesWrite::WriteClientSecret(Child::Connection).into()), is_written);
        let refreshes = |step: &Step| matches!(step, Step::Kubernetes(KubernetesWrite::RefreshFiles { .. }));
        assert_eq!(decided.steps.iter().any(refreshes), !is_written);
    }
}

#[test]
fn the_connection_secret_loses_a_credential_before_the_roll_and_gains_one_after_it() {
    let mut world = World::settled(3);
    world.edit(|spec| spec.image = Some("node:2".into()));
    world.run_until("drain 2 restart");
    for asks_less in [true, false] {
        let mut observed = world.observe();
        let due = DueSecret { resource_version: Some("1".to_owned()), asks_less, ..DueSecret::default() };
        observed.kubernetes.due_secrets.insert(Child::Connection, due);
        let write = KubernetesWrite::WriteClientSecret(Child::Connection).into();
        assert_eq!(plan(&observed).steps.contains(&write), asks_less);
    }
}

#[test]
fn compound_durations_and_fractional_quantities_reach_the_nodes_and_the_volumes() {
    let spec = serde_json::json!({
        "leaveTimeout": "1m30s",
        "defaultTtl": "14d",
        "replication": { "repairAfter": "1h0m0s" },
        "resources": { "limits": { "memory": "2Gi" } },
        "memory": { "maxMemory": "1.5Gi" },
        "rules": [{ "prefix": "a", "maxMemory": "0.5Gi" }, { "prefix": "b", "maxMemory": "2M" }],
        "storage": { "size": "4.5Gi" },
    });
    let mut world = World::settled_with(serde_json::from_value(spec).unwrap());
    let settings = world.kubernetes.children[&Child::Settings]["data"]["settings.yaml"].as_str().unwrap();
    for line in [
        "leave_timeout: 90000ms",
        "default_ttl: 1209600000ms",
        "repair_after: 3600000ms",
        "max_memory: 1610612736",
        "max_memory: 536870912",
        "max_memory: 2000000",
    ] {
        assert!(settings.contains(line), "{line}: {settings}");
    }
    assert_eq!(world.cluster.status.as_ref().unwrap().volume_size.as_deref(), Some("4.5Gi"));

    world.edit(|spec| spec.rules[0].max_memory = Some(super::world::quantity("100Ei")));
    let error = world.reconcile(usize::MAX).invalid_spec.unwrap();
    assert!(error.starts_with("rules: maxMemory: '100Ei' must be a size"), "{error}");
}

#[test]
fn a_user_is_revoked_although_the_rest_of_the_spec_is_refused() {
    let auth = |app: &str, bob: &str| {
        let permissions = [("app", app), ("bob", bob)].map(|(user, rules)| (user.to_owned(), rules.to_owned()));
        Some(Auth { secret_name: Some("users".into()), permissions: permissions.into(), ..Auth::default() })
    };
    let mut world = World::settled_with(CacheClusterSpec { auth: auth("+get", "+set"), ..CacheClusterSpec::default() });
    let settings = |world: &World| {
        let text = world.kubernetes.children[&Child::Settings]["data"]["settings.yaml"].as_str().unwrap();
        mizuya_settings::Settings::load(text).unwrap().settings
    };
    let mut expected = settings(&world);
    world.edit(|spec| spec.auth = auth("-dell", "off"));
    world.run(3);
    let revoked = settings(&world);
    assert_ne!(revoked.revision, expected.revision);
    expected.revision.clone_from(&revoked.revision);
    expected.auth.permissions.insert("bob".to_owned(), "-@all".to_owned());
    assert_eq!(revoked, expected);
    let (_, decided) = world.decide();
    assert_eq!((decided.steps.len(), reason(&decided.progress)), (0, "ConfigRefused"));
}
