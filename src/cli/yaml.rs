//! A YAML reader for tests. It uses a different parser from the crate that writes our YAML, so that it checks the
//! output independently.

use serde_json::{Map, Value};
use yaml_rust2::yaml::Hash;
use yaml_rust2::{Yaml, YamlLoader};

/// Parses each YAML document in `text` into a JSON value.
pub(crate) fn parse_documents(text: &str) -> Vec<Value> {
    let documents = YamlLoader::load_from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"));
    documents.into_iter().map(yaml_to_json).collect()
}

fn yaml_to_json(yaml: Yaml) -> Value {
    match yaml {
        Yaml::Null => Value::Null,
        Yaml::Boolean(is) => is.into(),
        Yaml::Integer(number) => number.into(),
        Yaml::Real(number) => number.parse::<f64>().expect("a YAML real is a valid number").into(),
        Yaml::String(text) => text.into(),
        Yaml::Array(values) => values.into_iter().map(yaml_to_json).collect(),
        Yaml::Hash(entries) => mapping_to_json(entries).into(),
        Yaml::Alias(_) | Yaml::BadValue => panic!("the YAML contains an unresolved alias or an invalid value"),
    }
}

/// Converts a YAML mapping, including entries merged with `<<`. The mapping's own entries take precedence.
fn mapping_to_json(entries: Hash) -> Map<String, Value> {
    let mut all = Map::new();
    let mut merged = Map::new();
    for (key, entry) in entries {
        let key = key.into_string().expect("a YAML key is a string");
        match (key.as_str(), yaml_to_json(entry)) {
            ("<<", Value::Object(entries)) => merged = entries,
            (_, entry) => drop(all.insert(key, entry)),
        }
    }
    for (key, entry) in merged {
        all.entry(key).or_insert(entry);
    }
    all
}
