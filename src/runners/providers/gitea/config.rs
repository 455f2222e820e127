//! Builds the `config.yaml` of Gitea's runner from the user's `--config` file and the keys that single-use runners
//! depend on. The result is written as JSON, which is a subset of YAML.

use std::path::Path;

use remuda_daemon::files;
use serde_json::{Map, Value, json};
use yaml_rust2::{Yaml, YamlLoader};

use crate::error::Error;

/// The text that the launch script replaces with the directory for the job's files.
const WORK_DIRECTORY_PLACEHOLDER: &str = "@RUNNER_WORK_DIRECTORY@";
/// A timeout that is longer than any job, so that only Gitea and the lease limit a job's duration.
const UNLIMITED_TIMEOUT: &str = "720h";
/// The largest accepted configuration. It is passed in an environment variable, which Linux limits to 128 KiB.
const MAX_CONFIG_BYTES: usize = 64 << 10;

/// Returns the text of the runner's configuration, based on `file` if one is given.
pub(super) fn build_runner_config(file: Option<&Path>) -> Result<String, Error> {
    let Some(file) = file else { return merge("").map_err(Error::other) };
    let invalid = |why: String| Error::usage(format!("--config {}: {why}", file.display()));
    let text = files::read(&files::locate(file).map_err(Error::usage)?).map_err(|error| invalid(error.to_string()))?;
    merge(&text).map_err(invalid)
}

fn merge(user_text: &str) -> Result<String, String> {
    let documents = YamlLoader::load_from_str(user_text);
    let documents = documents.map_err(|error| format!("invalid YAML: {error}"))?;
    let mut config = match documents.first().map(to_json).transpose()? {
        None | Some(Value::Null) => Map::new(),
        Some(Value::Object(config)) => config,
        Some(_) => return Err("expected sections such as `runner:` and `cache:`".to_owned()),
    };
    let runner = section(&mut config, "runner")?;
    // The registration supplies the file and the labels, and a runner takes only one job.
    for key in ["file", "labels", "capacity"] {
        runner.remove(key);
    }
    runner.entry("timeout").or_insert(json!(UNLIMITED_TIMEOUT));
    // A runner that is asked to exit must finish a job that it has just received.
    runner.insert("shutdown_timeout".to_owned(), json!(UNLIMITED_TIMEOUT));
    section(&mut config, "host")?.insert("workdir_parent".to_owned(), json!(WORK_DIRECTORY_PLACEHOLDER));
    let text = Value::Object(config).to_string();
    if text.len() > MAX_CONFIG_BYTES {
        return Err(format!("the configuration is larger than {} KiB", MAX_CONFIG_BYTES >> 10));
    }
    Ok(text)
}

/// Returns a section of the configuration, creating it if it is missing or empty.
fn section<'a>(config: &'a mut Map<String, Value>, name: &str) -> Result<&'a mut Map<String, Value>, String> {
    let section = config.entry(name).or_insert(Value::Null);
    if section.is_null() {
        *section = json!({});
    }
    section.as_object_mut().ok_or_else(|| format!("`{name}` must be a section with keys"))
}

fn to_json(yaml: &Yaml) -> Result<Value, String> {
    Ok(match yaml {
        Yaml::Null => Value::Null,
        Yaml::Boolean(value) => json!(value),
        Yaml::Integer(value) => json!(value),
        // The runner has no fractional settings, and a variable such as `GO_VERSION: 1.20` must keep its digits.
        Yaml::String(text) | Yaml::Real(text) => json!(text),
        Yaml::Array(items) => Value::Array(items.iter().map(to_json).collect::<Result<_, _>>()?),
        Yaml::Hash(entries) => {
            let entry = |(key, value): (&Yaml, &Yaml)| match key.as_str() {
                Some("<<") => Err("merge keys (`<<`) are not supported; write out their values".to_owned()),
                Some(key) => Ok((key.to_owned(), to_json(value)?)),
                None => Err("every key must be a string".to_owned()),
            };
            Value::Object(entries.iter().map(entry).collect::<Result<_, _>>()?)
        }
        Yaml::Alias(_) | Yaml::BadValue => return Err("the file contains a value that is not valid YAML".to_owned()),
    })
}
