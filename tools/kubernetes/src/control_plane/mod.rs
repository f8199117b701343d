//! The API server, the controllers and the scheduler, with etcd and kube-proxy in modules of their own.

pub(crate) mod certificates;
pub(crate) mod etcd;
pub(crate) mod kube_proxy;
pub(crate) mod kubeconfig;

use crate::addresses::{CLUSTER_DOMAIN, CONTROL_PLANE, POD_RANGE, SERVICE_RANGE};
use crate::artifacts::go_modules::KUBERNETES;
use crate::folders::StateFolder;
use crate::host::daemon::Daemon;
use crate::kubectl::Kubectl;
use crate::progress::wait_for;
use anyhow::{Context, Result};
use certificates::{Authority, Pair, User, service_account_key};
use serde_json::json;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// All daemons of the control plane.
pub(crate) const DAEMONS: [&str; 5] = [etcd::NAME, API_SERVER, CONTROLLERS, SCHEDULER, kube_proxy::NAME];
const API_SERVER: &str = "kube-apiserver";
const CONTROLLERS: &str = "kube-controller-manager";
const SCHEDULER: &str = "kube-scheduler";

const READY_LIMIT: Duration = Duration::from_secs(90);
/// The user in our images. The controllers run as this user too, because they create the folders of volumes, and only a
/// folder's owner may write to it.
const VOLUME_OWNER: u32 = 65_532;
/// MiB after which the API server starts a new audit log.
const AUDIT_LOG_SIZE: u32 = 1024;

/// A new control plane: its certificates, and the start of its daemons.
#[derive(Debug)]
pub(crate) struct ControlPlane<'a> {
    state: &'a StateFolder,
    /// Signs the certificates of clients and of the API server.
    pub(crate) authority: Authority<'a>,
    service_accounts: Pair,
}

impl<'a> ControlPlane<'a> {
    /// Creates the cluster's certificate authority and the administrator's kubeconfig.
    pub(crate) fn new(state: &'a StateFolder) -> Result<Self> {
        let authority = Authority::new(state, "kubernetes-ca")?;
        let admin = authority.client("admin", User { name: "admin", group: Some("system:masters") })?;
        kubeconfig::write(state, "kubeconfig", &authority.files.certificate, &admin)?;
        Ok(Self { state, service_accounts: service_account_key(state)?, authority })
    }

    pub(crate) fn start_api_server(&self) -> Result<()> {
        let Self { state, authority, service_accounts } = self;
        let serving = authority.api_server()?;
        let to_kubelets =
            authority.client("kubelet-client", User { name: "kube-apiserver", group: Some("system:masters") })?;
        let mut server = Command::new(KUBERNETES.programs()?.join(API_SERVER));
        server.args([
            &format!("--etcd-servers={}", etcd::CLIENT_URL),
            &format!("--bind-address={CONTROL_PLANE}"),
            &format!("--advertise-address={CONTROL_PLANE}"),
            "--secure-port=6443",
            &format!("--service-cluster-ip-range={SERVICE_RANGE}"),
            &format!("--service-account-issuer=https://kubernetes.default.svc.{CLUSTER_DOMAIN}"),
            "--authorization-mode=Node,RBAC",
            "--enable-admission-plugins=NodeRestriction,PodSecurity,ValidatingAdmissionPolicy",
            "--allow-privileged=true",
            // Mutating admission policies are in beta, and off by default.
            "--feature-gates=MutatingAdmissionPolicy=true",
            "--runtime-config=admissionregistration.k8s.io/v1beta1=true",
            // By default `kubectl logs` and `exec` would look up node names in DNS, which has none.
            "--kubelet-preferred-address-types=InternalIP",
        ]);
        server.args(file_flags(&[
            ("tls-cert-file", &serving.certificate),
            ("tls-private-key-file", &serving.key),
            ("client-ca-file", &authority.files.certificate),
            ("kubelet-client-certificate", &to_kubelets.certificate),
            ("kubelet-client-key", &to_kubelets.key),
            ("service-account-signing-key-file", &service_accounts.key),
            ("service-account-key-file", &service_accounts.certificate),
        ]));
        server.args(aggregation_flags(state)?).args(audit_flags(state)?);
        Daemon::new(state, API_SERVER).start(&server)
    }

    pub(crate) fn wait_for_api_server(&self) -> Result<()> {
        let server = Daemon::new(self.state, API_SERVER);
        let kubectl = Kubectl::new(self.state);
        wait_for("the API server to be ready", READY_LIMIT, || {
            server.check()?;
            Ok(kubectl.output(&["get", "--raw", "/readyz"]).ok())
        })
        .map(drop)
    }

    pub(crate) fn start_controllers(&self) -> Result<()> {
        let Self { state, authority, service_accounts } = self;
        let config = self.kubeconfig_for(CONTROLLERS, "system:kube-controller-manager")?;
        let own = [&config, &authority.files.key, &service_accounts.key];
        for file in own {
            std::os::unix::fs::chown(file, Some(VOLUME_OWNER), None)?;
        }
        // The built program is in the cache folder below root's home, which no other user may read.
        let program = state.folder("bin")?.join(CONTROLLERS);
        std::fs::copy(KUBERNETES.programs()?.join(CONTROLLERS), &program)
            .context("can't copy the controllers' program")?;
        let mut controllers = Command::new(program);
        controllers.args(common_flags(&config)).args([
            &format!("--cluster-cidr={POD_RANGE}"),
            &format!("--service-cluster-ip-range={SERVICE_RANGE}"),
            "--use-service-account-credentials=true",
            "--enable-hostpath-provisioner=true",
            "--kube-api-qps=200",
            "--kube-api-burst=400",
        ]);
        controllers.args(file_flags(&[
            ("root-ca-file", &authority.files.certificate),
            ("cluster-signing-cert-file", &authority.files.certificate),
            ("cluster-signing-key-file", &authority.files.key),
            ("service-account-private-key-file", &service_accounts.key),
        ]));
        Daemon::new(state, CONTROLLERS).start_with(&controllers, |command| {
            command.uid(VOLUME_OWNER).gid(VOLUME_OWNER);
        })
    }

    pub(crate) fn start_scheduler(&self) -> Result<()> {
        let config = self.kubeconfig_for(SCHEDULER, "system:kube-scheduler")?;
        let mut scheduler = Command::new(KUBERNETES.programs()?.join(SCHEDULER));
        scheduler.args(common_flags(&config)).args(["--kube-api-qps=200", "--kube-api-burst=400"]);
        Daemon::new(self.state, SCHEDULER).start(&scheduler)
    }

    /// Writes a kubeconfig that authenticates a daemon as the Kubernetes user `user`.
    fn kubeconfig_for(&self, daemon: &str, user: &str) -> Result<PathBuf> {
        let identity = self.authority.client(daemon, User { name: user, group: None })?;
        kubeconfig::write(self.state, &format!("kubeconfigs/{daemon}"), &self.authority.files.certificate, &identity)
    }
}

/// Flags that the controllers and the scheduler share.
fn common_flags(config: &Path) -> Vec<String> {
    let mut flags = file_flags(&[
        ("kubeconfig", config),
        ("authentication-kubeconfig", config),
        ("authorization-kubeconfig", config),
    ]);
    // There is only one of each, so no leader election is needed.
    flags.extend([format!("--bind-address={CONTROL_PLANE}"), "--leader-elect=false".to_owned()]);
    flags
}

/// Configures the aggregation layer. Extension API servers must distinguish the API server from its clients, so its
/// front-proxy certificate has a separate CA.
fn aggregation_flags(state: &StateFolder) -> Result<Vec<String>> {
    let authority = Authority::new(state, "front-proxy-ca")?;
    let client = authority.client("front-proxy", User { name: "front-proxy", group: None })?;
    let mut flags = file_flags(&[
        ("requestheader-client-ca-file", &authority.files.certificate),
        ("proxy-client-cert-file", &client.certificate),
        ("proxy-client-key-file", &client.key),
    ]);
    flags.extend(
        [
            "--requestheader-allowed-names=front-proxy",
            "--requestheader-extra-headers-prefix=X-Remote-Extra-",
            "--requestheader-group-headers=X-Remote-Group",
            "--requestheader-username-headers=X-Remote-User",
            "--enable-aggregator-routing=true",
        ]
        .map(str::to_owned),
    );
    Ok(flags)
}

/// Logs every write before it is answered, because tests count them.
fn audit_flags(state: &StateFolder) -> Result<Vec<String>> {
    let policy = json!({
        "apiVersion": "audit.k8s.io/v1",
        "kind": "Policy",
        "omitStages": ["RequestReceived"],
        "rules": [
            { "level": "Metadata", "verbs": ["create", "update", "patch", "delete", "deletecollection"] },
            { "level": "None" },
        ],
    });
    let policy = state.write_json("audit/policy.json", &policy)?;
    let mut flags = file_flags(&[("audit-policy-file", &policy), ("audit-log-path", &state.audit_log())]);
    flags.extend([format!("--audit-log-maxsize={AUDIT_LOG_SIZE}"), "--audit-log-maxbackup=1".to_owned()]);
    Ok(flags)
}

fn file_flags(flags: &[(&str, &Path)]) -> Vec<String> {
    flags.iter().map(|(name, path)| format!("--{name}={}", path.display())).collect()
}
