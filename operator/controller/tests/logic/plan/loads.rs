//! `spec.postgres.loads`: the settings of the nodes and the invalidation pod, and the status.

use mizuya_operator::{
    crd::{CacheClusterSpec, ChangeKind},
    logic::{
        names::Child,
        observed::{
            Credentials, Observed,
            credentials::{LoadSecrets, NamedSecret},
        },
        plan::plan,
        preview::preview,
        report::{ApplyOutcome, report},
    },
};
use mizuya_settings::{Settings, invalidation, quorum::MemberQuorum};
use mizuya_wire::{Reason, admin::Problem};
use serde_json::{Value, json};

use super::{condition, message, world::World};

fn spec(more: &Value) -> CacheClusterSpec {
    let rows = json!([{ "key": "user:{id}", "table": "public.users", "columns": ["id", "name"], "ttl": "1h" }]);
    let mut loads = json!({ "secretName": "reader", "allowAnonymous": true, "rows": rows });
    loads.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    let spec = json!({ "postgres": { "secretName": "stream", "loads": loads } });
    serde_json::from_value(spec).unwrap()
}

fn secret(key: &str, address: &str) -> NamedSecret {
    NamedSecret::new("1".to_owned(), [(key.to_owned(), address.into())].into())
}

fn world_with(spec: CacheClusterSpec, secrets: LoadSecrets<'_>) -> World {
    let credentials = Credentials::default().with_loads(spec.loads().unwrap(), secrets);
    let mut world = World::new(spec);
    world.credentials = credentials;
    world
}

fn running(more: &Value) -> World {
    let database = secret("uri", "postgresql://reader:hunter2@db.data.svc:6432/shop");
    let warm_caches = secret("europe", "rediss://app:hunter2@cache.eu.example.com:3399");
    let mut world = world_with(spec(more), LoadSecrets { database: Some(&database), warm_caches: Some(&warm_caches) });
    world.run(60);
    world
}

/// Gives the Deployment of the invalidation pod a status.
fn with_deployment(world: &World, status: Value) -> Observed {
    let mut observed = world.observe();
    let deployment = observed.kubernetes.children.get_mut(&Child::Invalidation).unwrap();
    deployment["status"] = status;
    deployment["status"]["observedGeneration"] = deployment["metadata"]["generation"].clone();
    observed
}

#[test]
fn invalidation_is_ready_only_when_its_pod_has_the_tables_of_the_spec() {
    let is_ready = |world: &World, updated: u32| {
        let observed = with_deployment(world, json!({ "replicas": 1, "readyReplicas": 1, "updatedReplicas": updated }));
        let status = report(&observed, &plan(&observed), &ApplyOutcome::default()).status;
        condition(&status, "InvalidationReady").status == "True"
    };
    let mut world = running(&json!({}));
    assert!(is_ready(&world, 1));
    let tables = json!({ "tables": [{ "name": "prices", "keys": ["price:{id}"] }] });
    world.edit(|spec| spec.postgres.as_mut().unwrap().invalidation = serde_json::from_value(tables).unwrap());
    assert!(!is_ready(&world, 1));
    world.run(60);
    assert_eq!([0, 1].map(|updated| is_ready(&world, updated)), [false, true]);
}

#[test]
fn nodes_get_the_secret_of_the_reader_and_may_connect_to_its_server() {
    let world = running(&json!({ "maxAge": "2s", "warmCachesSecretName": "regions" }));
    let children = &world.kubernetes.children;
    let secrets = |child| {
        let volumes = children[&child]["spec"]["template"]["spec"]["volumes"].as_array().unwrap();
        volumes.iter().filter_map(|volume| volume["secret"]["secretName"].as_str()).collect::<Vec<_>>()
    };
    assert_eq!(secrets(Child::StatefulSet), ["reader", "regions"]);
    assert_eq!(secrets(Child::Invalidation), ["stream"]);
    let egress = children[&Child::NetworkPolicy]["spec"]["egress"].to_string();
    assert!(["6432", "3399", "\"data\""].iter().all(|part| egress.contains(part)), "{egress}");
    assert!(!children.values().any(|child| child.to_string().contains("hunter2")));

    let file = |name: &str| children[&Child::Settings]["data"][name].as_str().unwrap();
    let loads = Settings::load(file("settings.yaml")).unwrap().settings.loads.unwrap();
    let mounts = children[&Child::StatefulSet]["spec"]["template"]["spec"]["containers"][0]["volumeMounts"].to_string();
    assert!(mounts.contains(&loads.database_dir) && mounts.contains(&loads.warm_caches_dir.unwrap()));
    let stream: invalidation::Settings = serde_yaml_ng::from_str(file("invalidation.yaml")).unwrap();
    assert!(stream.marks && stream.version == invalidation::FORMAT_VERSION);
    // `kubectl mizuya sql` knows the publication from the manifest, and the pattern of its slots from that.
    assert_eq!(stream.publication, format!("mizuya_{}", world.observe().id().name.replace('-', "_")));
    assert_eq!(stream.slot.strip_prefix(&stream.publication).map(str::len), Some(9));
    let watched = Settings::load(file("settings.yaml")).unwrap().settings.watched_tables;
    assert_eq!(Vec::from_iter(watched), ["public.users"]);
    assert_eq!(stream.loads[0].streamed().keys, [loads.rows[0].key.template().clone()]);
}

fn serve_stale(spec: &mut CacheClusterSpec, prefix: &str) {
    spec.rules = serde_json::from_value(json!([{ "prefix": prefix, "serveStale": "1m" }])).unwrap();
}

#[test]
fn rows_are_at_most_30_seconds_old_where_that_is_allowed_and_nothing_else_is_asked_for() {
    let max_age = |world: &World| {
        let file = world.kubernetes.children[&Child::Settings]["data"]["settings.yaml"].as_str().unwrap();
        Settings::load(file).unwrap().settings.loads.unwrap().max_age.as_secs()
    };
    let after = |change: fn(&mut CacheClusterSpec)| {
        let mut world = running(&json!({}));
        world.edit(change);
        world.run(120);
        max_age(&world)
    };
    assert_eq!([json!({}), json!({ "maxAge": "0s" })].map(|loads| max_age(&running(&loads))), [30, 0]);
    assert_eq!([after(|it| serve_stale(it, "page:")), after(|it| serve_stale(it, "us*"))], [30, 0]);
    let is_no_majority = |it: &mut CacheClusterSpec| it.replication.member_count_quorum = MemberQuorum::Fixed(1);
    assert_eq!([after(|it| it.replicas = 4), after(|it| it.replicas = 2), after(is_no_majority)], [30, 30, 0]);

    let mut older = running(&json!({}));
    let set = older.kubernetes.children.get_mut(&Child::StatefulSet).unwrap();
    set["metadata"]["annotations"]["cache.mizuya.dev/template-version"] = "1".into();
    older.run(60);
    assert_eq!(max_age(&older), 0);
    older.edit(|spec| spec.image = Some("node:2".to_owned()));
    older.run(120);
    assert_eq!(max_age(&older), 30);
}

#[test]
fn other_rows_and_limits_restart_no_node_and_max_age_replaces_the_invalidation_pod() {
    let before = running(&json!({ "maxAge": "0s" }));
    let rows = json!([{ "key": "order:{id}", "table": "public.orders", "columns": ["id"], "ttl": "1m" }]);
    let after = running(&json!({ "maxAge": "1s", "maxConnections": 30, "rows": rows }));
    let template = |world: &World, child| world.kubernetes.children[&child]["spec"]["template"].clone();
    assert_eq!(template(&before, Child::StatefulSet), template(&after, Child::StatefulSet));
    assert_ne!(template(&before, Child::Invalidation), template(&after, Child::Invalidation));
}

#[test]
fn a_secret_for_loads_that_nodes_could_not_use_is_refused() {
    let good = secret("uri", "postgresql://db/shop");
    let bad = secret("url", "hunter2");
    for (database, warm_caches, words) in [
        (None, None, "postgres.loads.secretName: the Secret reader does not exist"),
        (Some(&bad), None, "the Secret reader needs an address such as postgresql://"),
        (Some(&good), None, "the Secret regions does not exist"),
        (Some(&good), Some(&bad), "url has none"),
    ] {
        let spec = spec(&json!({ "warmCachesSecretName": "regions" }));
        let (_, decided) = world_with(spec, LoadSecrets { database, warm_caches }).decide();
        assert!(decided.steps.is_empty() && message(&decided.progress).contains(words), "{:?}", decided.progress);
    }
}

#[test]
fn the_status_has_the_true_limit_of_connections() {
    for (asked, total, each) in [(12, 12, 4), (8, 8, 2), (2, 3, 1)] {
        let status = running(&json!({ "maxConnections": asked })).cluster.status.unwrap().loads.unwrap();
        assert_eq!([status.max_connections, status.connections_per_node], [total, each]);
    }
}

#[test]
fn the_condition_of_loads_names_the_cause_and_what_follows() {
    let loads_ready = |world: &World, ready_readers: u32| {
        let observed = with_deployment(world, json!({ "readyReplicas": ready_readers }));
        condition(&report(&observed, &plan(&observed), &ApplyOutcome::default()).status, "LoadsReady")
    };
    let unbounded = running(&json!({ "maxAge": "0s" }));
    assert!(loads_ready(&unbounded, 0).message.contains("may be stale until their TTL ends"));
    let mut world = running(&json!({ "maxAge": "1s" }));
    assert!(loads_ready(&world, 0).message.contains("all reads of loaded keys go to the database"));
    // These nodes report no loads, like those of an earlier image.
    assert_eq!(loads_ready(&world, 1).reason, "WaitingForNodes");
    world.nodes.problems =
        [Reason::MaxAgeExceeded, Reason::LoadRefused].map(|reason| Problem::new(reason, "", "fix")).into();
    assert_eq!(loads_ready(&world, 1).reason, "LoadRefused");
}

#[test]
fn every_problem_of_a_table_is_in_the_status_and_a_stale_table_makes_invalidation_not_ready() {
    let mut world = running(&json!({}));
    for (reason, _) in Reason::described().filter(|(reason, _)| *reason >= Reason::InvalidationStopped) {
        world.nodes.problems = vec![Problem::new(reason, "prices", "the fix")];
        let observed = with_deployment(&world, json!({ "readyReplicas": 1 }));
        let status = report(&observed, &plan(&observed), &ApplyOutcome::default()).status;
        let severity = match reason {
            Reason::InvalidationGap => "Warning",
            Reason::MaxAgeExceeded => "Error",
            _ => "Critical",
        };
        assert_eq!(
            json!(status.problems),
            json!([{ "code": reason.as_str(), "severity": severity, "subject": "prices", "message": "the fix" }])
        );
        assert_eq!(condition(&status, "Degraded").status, "True", "{reason}");
        let ready = condition(&status, "InvalidationReady");
        let is_stale = matches!(reason, Reason::InvalidationStopped | Reason::CommitsWaitForCache);
        assert_eq!(ready.status == "False" && ready.message == "the fix", is_stale, "{reason}");
    }
}

#[test]
fn a_preview_mentions_the_sql_for_new_tables_and_for_the_cleanup() {
    let database = |world: &World, postgres: Value| {
        let mut observed = world.observe();
        observed.kubernetes.cluster.spec.postgres = serde_json::from_value(postgres).unwrap();
        let found = preview(&observed).into_iter().find(|change| change.kind == ChangeKind::Database);
        found.map_or_default(|change| change.message)
    };
    let mut postgres = json!(spec(&json!({})).postgres);
    let new = database(&World::new(CacheClusterSpec::default()), postgres.clone());
    assert!(new.starts_with("needs public.users in the publication mizuya_") && new.contains("mizuya sql"), "{new}");
    let world = running(&json!({}));
    assert_eq!(database(&world, postgres.clone()), "");
    postgres["invalidation"] = json!({ "tables": [{ "name": "prices", "keys": ["price:{id}"] }] });
    assert!(database(&world, postgres.clone()).starts_with("needs prices in"));
    postgres["slotName"] = json!("other");
    assert!(database(&world, postgres).starts_with("needs prices, public.users in the publication other;"));
    assert!(database(&world, Value::Null).contains("sql --cleanup"));
}
