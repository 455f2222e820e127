//! Tests that the systemd units, Docker Compose file and Kubernetes manifests configure replicas correctly.
//!
//! The tests load the settings with the real configuration code, without starting anything. `make test-deployments`
//! checks the files' syntax.

use std::ffi::OsString;

use remuda_daemon::settings::Sources;
use remuda_server::config::ServerConfig;
use serde_json::{Value, json};

use super::shipped_settings::repo_path;
use crate::error::{EXIT_REPLICA_DUPLICATED, EXIT_USAGE};
use crate::yaml;

/// The path of the server settings file that packages and container images install.
const INSTALLED_SETTINGS_PATH: &str = "packaging/etc/server.toml";

fn read_repo_file(path: &str) -> String {
    std::fs::read_to_string(repo_path(path)).unwrap()
}

/// Reads all documents of a YAML file in the repository.
fn read_yaml_documents(path: &str) -> Vec<Value> {
    yaml::parse_documents(&read_repo_file(path))
}

fn value_to_string(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn load_server_config(file: &str, environment: Vec<(String, String)>, flags: &[(&str, String)]) -> ServerConfig {
    let environment = environment.into_iter().map(|(name, value)| (OsString::from(name), OsString::from(value)));
    let flags = flags.iter().map(|(key, value)| ((*key).to_owned(), value.clone())).collect();
    let sources = Sources { file: Some(file.into()), environment: environment.collect(), flags };
    ServerConfig::load(&sources).unwrap_or_else(|error| panic!("{error}"))
}

/// Asserts that the stop timeout lets a replica transfer leadership and close its log before it is killed.
fn assert_stop_timeout_is_sufficient(config: &ServerConfig, seconds: &str) {
    let seconds: u64 = seconds.trim_end_matches('s').parse().unwrap();
    assert!(seconds * 1_000 > config.shutdown.deadline_ms, "a stop timeout of {seconds} s is too short");
}

#[test]
fn systemd_unit_matches_server_settings() {
    let unit = read_repo_file("packaging/systemd/remuda-server.service");
    let value = |key: &str| unit.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('=')).unwrap();
    let flags = [("cluster", "1=127.0.0.1:7401".to_owned())];
    let config = load_server_config(&repo_path(INSTALLED_SETTINGS_PATH).to_string_lossy(), Vec::new(), &flags);
    let data_dir = config.data_dir.to_string_lossy();
    assert_eq!(format!("/var/lib/{}", value("StateDirectory").split(' ').next().unwrap()), data_dir);
    assert_eq!(value("RequiresMountsFor"), data_dir);
    assert_eq!(value("RestartPreventExitStatus"), format!("{EXIT_USAGE} {EXIT_REPLICA_DUPLICATED}"));
    assert_stop_timeout_is_sufficient(&config, value("TimeoutStopSec"));
}

#[test]
fn compose_starts_three_replicas_that_find_each_other() {
    let compose = read_yaml_documents("cluster/compose.yml").remove(0);
    let services = compose["services"].as_object().unwrap();
    assert_eq!(services.len(), 3);
    for (id, (name, service)) in (1..).zip(services) {
        let environment = service["environment"].as_object().unwrap().iter();
        let by_default = |value: &Value| value_to_string(value).replace("${REMUDA_HOST:-127.0.0.1}", "127.0.0.1");
        let environment: Vec<_> = environment.map(|(name, value)| (name.clone(), by_default(value))).collect();
        let config = load_server_config(&repo_path(INSTALLED_SETTINGS_PATH).to_string_lossy(), environment, &[]);
        assert_eq!((config.replica_id, config.cluster.len()), (Some(id), 3));
        assert_eq!(config.peer_endpoint(), format!("{name}:{}", config.listen.peer.port()));
        let published = format!("{}:{}", config.client_endpoint(), config.listen.client.port());
        assert_eq!(by_default(&service["ports"][0]), published);
        assert_eq!(service["volumes"][0], format!("{name}:{}", config.data_dir.display()));
        let volume = value_to_string(&compose["volumes"][name]["name"]);
        assert_eq!(volume, format!("${{COMPOSE_PROJECT_NAME:-remuda}}-{name}"), "one for each replica and project");
        assert_stop_timeout_is_sufficient(&config, service["stop_grace_period"].as_str().unwrap());
    }
}

#[test]
fn kubernetes_starts_three_replicas_that_find_each_other() {
    let manifests = read_yaml_documents("cluster/k8s/remuda.yml");
    let of_kind = |kind: &str| manifests.iter().find(|manifest| manifest["kind"] == kind).unwrap();
    let set = of_kind("StatefulSet");
    let service = of_kind("Service");
    let pod = &set["spec"]["template"]["spec"];
    let labels = &set["spec"]["template"]["metadata"]["labels"];
    let container = &pod["containers"][0];
    let spread = &pod["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"][0];
    for (found, wanted) in [
        // Replicas must be able to find each other before they are ready.
        (&service["spec"]["clusterIP"], &json!("None")),
        (&service["spec"]["publishNotReadyAddresses"], &json!(true)),
        (&set["spec"]["podManagementPolicy"], &json!("Parallel")),
        // Only one replica may be down at a time, and each runs on its own machine.
        (&of_kind("PodDisruptionBudget")["spec"]["maxUnavailable"], &json!(1)),
        (&spread["topologyKey"], &json!("kubernetes.io/hostname")),
        // All selectors must match the same pods.
        (&set["spec"]["serviceName"], &service["metadata"]["name"]),
        (&set["spec"]["selector"]["matchLabels"], labels),
        (&service["spec"]["selector"], labels),
        (&of_kind("PodDisruptionBudget")["spec"]["selector"]["matchLabels"], labels),
        (&spread["labelSelector"]["matchLabels"], labels),
        (&container["readinessProbe"]["httpGet"], &json!({"path": "/readyz", "port": "admin", "scheme": "HTTPS"})),
    ] {
        assert_eq!(found, wanted);
    }

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), value_to_string(&of_kind("ConfigMap")["data"]["server.toml"])).unwrap();
    let service = value_to_string(&service["metadata"]["name"]);
    for ordinal in 0..set["spec"]["replicas"].as_u64().unwrap() {
        let name = format!("{}-{ordinal}", value_to_string(&set["metadata"]["name"]));
        let expand =
            |value: &Value| value_to_string(value).replace("$(POD_NAME)", &name).replace("$(POD_NAMESPACE)", "ci");
        let given = container["env"].as_array().unwrap().iter().filter(|variable| variable["value"].is_string());
        let environment = given.map(|variable| (value_to_string(&variable["name"]), expand(&variable["value"])));
        let config = load_server_config(&file.path().to_string_lossy(), environment.collect(), &[]);
        // A replica uses its peer address to find its own ID among the initial members.
        assert_eq!(config.peer_endpoint(), format!("{name}.{service}:7401"));
        assert_eq!((config.replica_id, &config.cluster[&(ordinal + 1)].peer), (None, &config.peer_endpoint()));
        assert_eq!(config.client_endpoint(), format!("{name}.{service}.ci.svc:7400"));
        let ports = [config.listen.client, config.listen.peer, config.listen.admin].map(|address| address.port());
        let open = container["ports"].as_array().unwrap().iter().map(|port| port["containerPort"].as_u64().unwrap());
        assert!(open.eq(ports.map(u64::from)), "{ports:?}");
        let mounts = container["volumeMounts"].as_array().unwrap();
        assert!(mounts.iter().any(|mount| mount["mountPath"] == *config.data_dir.to_string_lossy()), "{mounts:?}");
        assert_stop_timeout_is_sufficient(&config, &pod["terminationGracePeriodSeconds"].to_string());
    }
}

#[test]
fn a_backup_is_restored_into_the_first_replicas_volume() {
    let pod = read_yaml_documents("cluster/k8s/restore.yml").remove(0);
    let set = read_yaml_documents("cluster/k8s/remuda.yml").pop().unwrap();
    let container = &pod["spec"]["containers"][0];
    let replica = &set["spec"]["template"]["spec"]["containers"][0];
    assert_eq!(container["volumeMounts"], replica["volumeMounts"]);
    assert_eq!(container["env"][0]["value"], "remuda-0.remuda:7401");
    assert_eq!(pod["spec"]["volumes"][2]["persistentVolumeClaim"]["claimName"], "data-remuda-0");
    for key in ["runAsUser", "runAsGroup", "fsGroup"] {
        assert_eq!(
            pod["spec"]["securityContext"][key], set["spec"]["template"]["spec"]["securityContext"][key],
            "{key}"
        );
    }
}
