//! Risks of changes to how clients reach the cache: ports, Services, NetworkPolicies, TLS, users and limits.
//!
//! The texts quote no ACL rules and no URLs, because `kubectl mizuya report` doesn't redact `status.plan`.

use std::collections::BTreeSet;

use mizuya_settings::{
    Auth, Settings, Tls,
    permissions::{self, Rule},
};
use serde_json::Value;

use super::risks::{Diff, Risks, limit, time_limit};
use crate::crd::ChangeKind::{Live, Roll};

pub(super) fn of_settings(risks: &mut Risks, settings: Diff<&Settings>, users: &BTreeSet<String>) {
    let mut roll = risks.of(Roll);
    roll.breaks(settings.changes(|it| it.client_address().port()), "the pods' client port changes");
    roll.breaks(settings.changes(|it| it.http_addr.port()), "the port for metrics and the status page changes");
    roll.breaks(settings.changes(|it| &it.dmap_name), "Olric's clients find the keys of Redis clients in another map");
    tls(risks, settings.map(|it| &it.tls));
    auth(risks, settings.map(|it| &it.auth), users);

    let clients = settings.map(|it| &it.clients);
    let mut live = risks.of(Live);
    live.breaks(clients.falls(|it| it.max_connections), "connections above the lower maxConnections are rejected");
    live.breaks(clients.falls(|it| time_limit(it.idle_timeout)), "idle connections are closed sooner");
    live.breaks(clients.falls(|it| it.redis_cluster), "clients in cluster mode can no longer discover the nodes");
    live.breaks(
        clients.rises(|it| it.redis_cluster),
        "clients that detect a Redis Cluster refuse cross-slot commands, and databases other than 0",
    );
    live.breaks(
        clients.changes(|it| (&it.announce, &it.pod_networks)),
        "clients of Redis Cluster and Olric are told other addresses, which they must be able to reach",
    );
    let flags = clients.map(|it| it.keyspace_flags().unwrap_or_default());
    live.breaks(!flags.new.contains(flags.old), "subscribers no longer get some keyspace events");
    for user in clients.new.commands_per_second.keys() {
        let is_lower = clients.falls(|it| limit(it.commands_per_second.get(user).copied().unwrap_or_default()));
        risks.of(Live).about(user).breaks(is_lower, "users above their lower commandsPerSecond are throttled");
    }
}

fn tls(risks: &mut Risks, tls: Diff<&Tls>) {
    let is_required = |tls: &Tls| tls.dir.is_some() && !tls.optional;
    let mut risks = risks.of(if tls.changes(|it| &it.dir) { Roll } else { Live });
    risks.breaks(tls.rises(is_required), "TLS becomes required, so plaintext clients are rejected");
    risks.breaks(tls.falls(|it| it.dir.is_some()), "TLS is turned off, so clients that use it can't connect");
    risks.breaks(tls.rises(|it| it.client_certificates), "TLS clients without a client certificate are rejected");
    risks.weakens(tls.falls(is_required), "plaintext connections are accepted");
    risks.weakens(tls.falls(|it| it.client_certificates), "clients no longer need a certificate");
}

fn auth(risks: &mut Risks, auth: Diff<&Auth>, users: &BTreeSet<String>) {
    let kind = if auth.changes(|it| &it.dir) { Roll } else { Live };
    let is_required = |auth: &Auth| auth.dir.is_some() && !auth.anonymous;
    let mut all = risks.of(kind);
    all.breaks(auth.rises(is_required), "clients without a password get NOAUTH");
    all.breaks(auth.falls(|it| it.dir.is_some()), "the users are removed, so clients that log in get an error");
    all.weakens(auth.falls(is_required), "clients no longer need a password");
    if auth.new.dir.is_none() {
        return;
    }
    for user in users {
        // `None`: everything is allowed.
        let rules = auth.map(|auth| {
            let text = auth.permissions.get(user).map_or(permissions::NOTHING, String::as_str);
            (!auth.permissions.is_empty()).then(|| permissions::parse(user, text).unwrap_or_default())
        });
        let rules = Diff { old: rules.old.as_deref(), new: rules.new.as_deref() };
        let mut risks = risks.of(kind).about(user);
        if rules.rises(allows_nothing) {
            risks.breaks(true, "users lose all permissions");
        } else {
            risks.breaks(!includes(rules.new, rules.old), "users may lose permissions, and then get NOPERM");
            risks.weakens(!includes(rules.old, rules.new), "users may gain permissions");
        }
    }
}

fn allows_nothing(rules: Option<&[Rule]>) -> bool {
    let Some(rules) = rules else { return false };
    let is_reset = |rule: &Rule| rule.to_string() == permissions::NOTHING;
    let mut after_reset = rules.iter().rev().take_while(|rule| !is_reset(rule));
    !after_reset.any(|rule| matches!(rule, Rule::Commands { allows: true, .. }))
}

/// Whether `wide` certainly allows all that `narrow` does: it has the same rules in the same order, with more grants or
/// fewer bans. The operator doesn't know the commands of a category, so all other pairs count as different.
fn includes(wide: Option<&[Rule]>, narrow: Option<&[Rule]>) -> bool {
    let grants =
        |rule: &Rule| matches!(rule, Rule::Commands { allows: true, .. } | Rule::Keys { .. } | Rule::Channels(_));
    let bans =
        |rule: &Rule| matches!(rule, Rule::Commands { allows: false, .. } | Rule::ResetKeys | Rule::ResetChannels);
    let Some(mut wide) = wide else { return true };
    let has = |word: &str| wide.iter().any(|rule| rule.to_string() == word);
    if allows_nothing(narrow) || wide.iter().all(grants) && ["~*", "&*", "+@all"].into_iter().all(has) {
        return true;
    }
    let Some(mut narrow) = narrow else { return false };
    loop {
        match (wide.split_first(), narrow.split_first()) {
            (None, None) => return true,
            (Some((one, wide_rest)), Some((other, narrow_rest))) if one == other => {
                wide = wide_rest;
                narrow = narrow_rest;
            }
            (_, Some((rule, rest))) if bans(rule) => narrow = rest,
            (Some((rule, rest)), _) if grants(rule) => wide = rest,
            _ => return false,
        }
    }
}

fn items(list: &Value) -> Vec<&Value> {
    list.as_array().into_iter().flatten().collect()
}

/// Compares the clients' Service.
pub(super) fn of_service(risks: &mut Risks, service: Diff<&Value>) {
    let spec = service.map(|it| &it["spec"]);
    let mut risks = risks.of(Live);
    let port = spec.map(|it| {
        items(&it["ports"]).into_iter().find(|port| port["name"] == "redis").map_or(&Value::Null, |port| &port["port"])
    });
    risks.breaks(port.old != port.new, &format!("the Service's port changes from {} to {}", port.old, port.new));
    let exposure = |spec: &Value| ["NodePort", "LoadBalancer"].iter().position(|kind| spec["type"] == *kind);
    risks.breaks(spec.falls(exposure), "the Service loses its external address");
    risks.weakens(spec.rises(exposure), "the Service gets an address outside the Kubernetes cluster");
    let is_dual_stack = |spec: &Value| spec["ipFamilyPolicy"].as_str().is_some_and(|it| it.ends_with("DualStack"));
    risks.breaks(spec.falls(is_dual_stack), "the Service loses the address of its second IP family");
    if exposure(spec.old).is_none() || spec.changes(exposure) {
        return;
    }
    risks.breaks(
        spec.changes(|it| &it["externalTrafficPolicy"]),
        "the new externalTrafficPolicy changes which Kubernetes nodes answer, and the client addresses that pods see",
    );
    let is_open = |spec: &Value| items(&spec["loadBalancerSourceRanges"]).is_empty();
    let ranges = |spec: &Value| items(&spec["loadBalancerSourceRanges"]).into_iter().cloned().collect();
    let is_narrower = !is_open(spec.new) && (is_open(spec.old) || spec.loses(ranges));
    let is_wider = !is_open(spec.old) && (is_open(spec.new) || spec.gains(ranges));
    risks.breaks(is_narrower, "the load balancer admits only the new sourceRanges");
    risks.weakens(is_wider, "the load balancer admits other addresses");
}

/// Compares the nodes' NetworkPolicy, which is null if there is none. `has_same_servers`: the egress rules that the
/// operator derives from origins and loads stay the same.
pub(super) fn of_policy(risks: &mut Risks, policy: Diff<&Value>, has_same_servers: bool) {
    let mut risks = risks.of(Live);
    risks.breaks(policy.falls(Value::is_null), "the new NetworkPolicy admits only the clients in spec.network");
    risks.weakens(policy.rises(Value::is_null), "no NetworkPolicy of the cache limits who connects");
    risks.breaks(policy.rises(Value::is_null), "in a default-deny namespace, only your own policies admit traffic");
    if policy.old.is_null() || policy.new.is_null() {
        return;
    }
    let spec = policy.map(|it| &it["spec"]);
    let clients = |spec: &Value| items(&spec["ingress"][0]["from"]).into_iter().cloned().collect();
    risks.breaks(spec.loses(clients), "the NetworkPolicy no longer lists some pods, namespaces or address ranges");
    risks.weakens(spec.gains(clients), "the NetworkPolicy admits other pods, namespaces or address ranges");
    let limits_egress = |spec: &Value| items(&spec["policyTypes"]).iter().any(|kind| *kind == "Egress");
    risks.weakens(spec.falls(limits_egress), "the NetworkPolicy no longer limits the pods' egress");
    // Only the destinations are compared, because the API server adds defaults to ports.
    let destinations = |spec: &Value| items(&spec["egress"]).iter().map(|rule| rule["to"].clone()).collect();
    let has_fewer = spec.falls(|it| items(&it["egress"]).len()) || spec.loses(destinations);
    let has_more = spec.rises(|it| items(&it["egress"]).len()) || spec.gains(destinations);
    risks.weakens(limits_egress(spec.old) && has_same_servers && has_more, "the NetworkPolicy allows more egress");
    risks.breaks(
        spec.rises(limits_egress) || limits_egress(spec.new) && has_same_servers && has_fewer,
        "the NetworkPolicy allows less egress, which may cut off a sidecar or the proxy of a mesh",
    );
}
