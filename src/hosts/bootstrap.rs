//! Describes a new machine to the provider, including the script with which it joins the cluster.
//!
//! GARM's providers are written to install a GitHub runner. They run `pre_install_scripts` as root before that, so the
//! script goes there, and the installation itself is replaced with one that does nothing.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Map, Value, json};

/// The key under which a machine's boot scripts are stored in `extra_specs`, the JSON object of additional provider
/// options.
const SCRIPTS_KEY: &str = "pre_install_scripts";
/// The name of the script that joins the cluster. Scripts run in the order of their names, so it follows the user's.
const JOIN_SCRIPT_NAME: &str = "zz-remuda-join";

/// The properties that all new machines of a pool share.
#[derive(Debug)]
pub struct MachineTemplate {
    /// The number of workers on each machine.
    pub workers: u32,
    /// The labels of the workers, which must be valid. The `host` label is a placeholder for each machine's name.
    pub labels: BTreeMap<String, String>,
    /// The machine image to boot, under the name that the cloud provider uses.
    pub image: String,
    /// The machine size or instance type, under the name that the cloud provider uses.
    pub flavor: String,
    /// The architecture, `amd64` or `arm64`.
    pub arch: &'static str,
    /// Further options for the provider, from [`parse_extra_specs`].
    pub extra_specs: Map<String, Value>,
}

impl MachineTemplate {
    /// Returns the input of the provider's `CreateInstance` command for the host `name`.
    pub(crate) fn bootstrap_parameters(&self, fleet_id: &str, name: &str, invite: &str) -> Value {
        let mut specs = Value::Object(self.extra_specs.clone());
        specs[SCRIPTS_KEY][JOIN_SCRIPT_NAME] = BASE64.encode(self.join_script(name, invite)).into();
        specs["runner_install_template"] = BASE64.encode("#!/bin/sh\nexit 0\n").into();
        let runner_arch = if self.arch == "amd64" { "x64" } else { self.arch };
        json!({
            "name": name,
            "pool_id": fleet_id,
            "os_type": "linux",
            "arch": self.arch,
            "image": self.image,
            "flavor": self.flavor,
            "extra_specs": specs,
            // Providers insist on these, although nothing uses them.
            "tools": [{"os": "linux", "architecture": runner_arch, "filename": "none", "download_url": "none"}],
            "instance-token": "none",
        })
    }

    /// Returns the script with which a machine joins the cluster as the host `name`. Names and labels contain nothing
    /// that a shell would interpret.
    fn join_script(&self, name: &str, invite: &str) -> String {
        let mut script = format!("#!/bin/sh\nexec remuda join - --workers {}", self.workers);
        for (key, value) in &self.labels {
            let value = if key == "host" { name } else { value };
            write!(script, " --label {key}={value}").expect("writing to a String cannot fail");
        }
        format!("{script} <<'END'\n{invite}\nEND\n")
    }
}

/// Parses a JSON object of further options for the provider.
///
/// # Errors
/// Fails if the text is not an object to which the join script can be added.
pub fn parse_extra_specs(text: &str) -> Result<Map<String, Value>, String> {
    let specs: Map<String, Value> = serde_json::from_str(text).map_err(|error| error.to_string())?;
    if specs.get(SCRIPTS_KEY).is_some_and(|scripts| !scripts.is_object()) {
        return Err(format!("{SCRIPTS_KEY} must be an object of names and scripts in Base64"));
    }
    Ok(specs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_join_script_is_added_to_the_users_extra_specs() {
        let template = MachineTemplate {
            workers: 4,
            labels: [("gpu".to_owned(), "a100".to_owned()), ("host".to_owned(), String::new())].into(),
            image: "debian".to_owned(),
            flavor: "large".to_owned(),
            arch: "amd64",
            extra_specs: parse_extra_specs(r#"{"subnet_id": "s", "pre_install_scripts": {"10-install": "eA=="}}"#)
                .unwrap(),
        };
        let specs = &template.bootstrap_parameters("fleet", "ci-1", "INVITE")["extra_specs"];
        assert_eq!((&specs["subnet_id"], &specs[SCRIPTS_KEY]["10-install"]), (&json!("s"), &json!("eA==")));
        let script = BASE64.decode(specs[SCRIPTS_KEY][JOIN_SCRIPT_NAME].as_str().unwrap()).unwrap();
        let expected =
            "#!/bin/sh\nexec remuda join - --workers 4 --label gpu=a100 --label host=ci-1 <<'END'\nINVITE\nEND\n";
        assert_eq!(String::from_utf8(script).unwrap(), expected);
    }

    #[test]
    fn extra_specs_must_be_an_object() {
        for text in ["", "[]", "{", r#"{"pre_install_scripts": ["a"]}"#] {
            assert!(parse_extra_specs(text).is_err(), "{text}");
        }
    }
}
