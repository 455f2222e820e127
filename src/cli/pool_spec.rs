//! Parses pool settings from TOML. Keys are the field names of `PoolSpec`, and durations and enum values are strings.
//!
//! The valid keys come from the protobuf descriptors, so a setting added to the protocol is supported automatically. An
//! unknown key is reported with its line number. The cluster validates the values.
//!
//! ```toml
//! [[pool]]
//! name = "ci"
//! [pool.lease]
//! ttl = "45s"
//! [[pool.cleaning.steps]]
//! name = "wipe"
//! kind = "hook"
//! command = ["/usr/local/bin/wipe", "--all"]
//! ```

pub(crate) mod write;

use std::path::Path;

use prost_reflect::{
    DynamicMessage, EnumDescriptor, EnumValueDescriptor, FieldDescriptor, Kind, MessageDescriptor, ReflectMessage as _,
    Value,
};
use remuda_daemon::settings::{Origin, Problem, line};
use remuda_wire::v1::PoolSpec;
use toml::Spanned;
use toml::de::{DeArray, DeTable, DeValue};

use crate::args::value_parsers;
use crate::output::{API_DESCRIPTORS, NamedMessage as _};

/// The name of the protobuf duration type, whose values are written as strings in a pool file.
pub(crate) const DURATION_TYPE_NAME: &str = "google.protobuf.Duration";

/// A pool as described in a pool file.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct DesiredPool {
    /// The pool's resource name, `pools/{pool}`.
    pub(crate) name: String,
    /// The pool's settings.
    pub(crate) spec: PoolSpec,
}

/// Parses the text of a pool file. On failure, returns every problem found.
pub(crate) fn parse_file(path: &Path, text: &str) -> Result<Vec<DesiredPool>, Vec<Problem>> {
    let origin = |at| Origin::File { path: path.to_owned(), line: line(text, at) };
    let mut parser = SpecParser { origin: &origin, problems: Vec::new() };
    let root = match DeTable::parse(text) {
        Ok(root) => root,
        Err(error) => {
            let message = remuda_daemon::settings::describe_syntax_error(text, &error);
            parser.add_problem(error.span().map_or(0, |span| span.start), "TOML", message.as_str());
            return Err(parser.problems);
        }
    };

    let mut wanted = Vec::new();
    for (key, value) in root.get_ref() {
        match (key.get_ref().as_ref(), value.get_ref()) {
            ("pool", DeValue::Array(pools)) => wanted.extend(pools.iter().filter_map(|p| parser.parse_pool(p))),
            ("pool", _) => parser.add_problem(value.span().start, "pool", "must be [[pool]] tables"),
            (other, _) => parser.add_problem(
                key.span().start,
                other,
                "is not a setting; a pool file may only contain [[pool]] tables",
            ),
        }
    }

    for (i, pool) in wanted.iter().enumerate() {
        if wanted.iter().take(i).any(|earlier: &DesiredPool| earlier.name == pool.name) {
            let origin = Origin::Whole(path.to_owned());
            let problem = "is defined twice".to_owned();
            parser.problems.push(Problem { origin, key: pool.name.clone(), problem });
        }
    }
    if parser.problems.is_empty() { Ok(wanted) } else { Err(parser.problems) }
}

/// Parses `--set KEY=VALUE` arguments. Returns the spec and the list of keys, which serves as an update mask.
pub(crate) fn parse_settings(assignments: &[String]) -> Result<(PoolSpec, Vec<String>), Vec<Problem>> {
    let mut message = empty_spec();
    let mut mask = Vec::new();
    let mut parser = SpecParser { origin: &|_| Origin::Flag, problems: Vec::new() };
    for set in assignments {
        let Some((key, value)) = set.split_once('=') else {
            parser.add_problem(0, set, "must be KEY=VALUE");
            continue;
        };

        // Also accept `KEY = VALUE` with spaces, as in a file.
        let (key, value) = if key.ends_with(' ') { (key.trim(), value.trim()) } else { (key, value) };
        let quoted = format!("v = {}", toml::Value::String(value.to_owned()));
        let plain = format!("v = {value}");

        // Treat the value as an unquoted string if it is not a single TOML value, or if the setting is a string, as in
        // `description=20261220`.
        let table = DeTable::parse(&plain).ok().filter(|table| table.get_ref().len() == 1);
        let table =
            table.filter(|table| !is_string_setting(&message.descriptor(), key) || is_string_value(table.get_ref()));
        let Some(table) = table.or_else(|| DeTable::parse(&quoted).ok()) else {
            parser.add_problem(0, key, "cannot be read");
            continue;
        };

        let Some(value) = table.get_ref().get("v") else { continue };
        parser.set_path(&mut message, key, key, value);
        mask.push(key.to_owned());
    }

    if parser.problems.is_empty() { Ok((to_spec(&message), mask)) } else { Err(parser.problems) }
}

/// Returns `true` if the setting at a dotted path is a single string.
fn is_string_setting(message: &MessageDescriptor, path: &str) -> bool {
    let (first, rest) = path.split_once('.').map_or((path, None), |(first, rest)| (first, Some(rest)));
    let Some(field) = message.get_field_by_name(first).filter(|field| !field.is_list()) else { return false };
    match (field.kind(), rest) {
        (Kind::String, None) => true,
        (Kind::Message(nested), Some(rest)) => is_string_setting(&nested, rest),
        _ => false,
    }
}

/// Returns `true` if a setting is a byte count, and therefore accepts values such as `"40GiB"`.
fn is_size_setting(name: &str) -> bool {
    name.ends_with("_bytes")
}

fn is_string_value(table: &DeTable<'_>) -> bool {
    matches!(table.get("v").map(Spanned::get_ref), Some(DeValue::String(_)))
}

fn empty_spec() -> DynamicMessage {
    let spec = API_DESCRIPTORS.get_message_by_name(PoolSpec::NAME).expect("the spec is in the descriptors");
    DynamicMessage::new(spec)
}

fn to_spec(message: &DynamicMessage) -> PoolSpec {
    message.transcode_to().expect("a message with PoolSpec's descriptor converts to a PoolSpec")
}

struct SpecParser<'a> {
    /// Maps a byte offset in the input to the file line or flag that it came from.
    origin: &'a dyn Fn(usize) -> Origin,
    problems: Vec<Problem>,
}

impl SpecParser<'_> {
    fn add_problem(&mut self, at: usize, key: &str, problem: impl Into<String>) {
        self.problems.push(Problem { origin: (self.origin)(at), key: key.to_owned(), problem: problem.into() });
    }

    fn parse_pool(&mut self, value: &Spanned<DeValue<'_>>) -> Option<DesiredPool> {
        let DeValue::Table(table) = value.get_ref() else {
            self.add_problem(value.span().start, "pool", "must be a table");
            return None;
        };
        let name = match table.get("name").map(Spanned::get_ref) {
            Some(DeValue::String(name)) => crate::names::full_pool_name(name),
            Some(_) | None => {
                self.add_problem(value.span().start, "pool.name", "must be set to the name of the pool");
                return None;
            }
        };
        let mut message = empty_spec();
        for (key, value) in table.iter().filter(|(key, _)| key.get_ref() != "name") {
            self.set_field(&mut message, key.get_ref(), &format!("pool.{}", key.get_ref()), key.span().start, value);
        }
        Some(DesiredPool { name, spec: to_spec(&message) })
    }

    fn parse_table(&mut self, descriptor: &MessageDescriptor, path: &str, table: &DeTable<'_>) -> DynamicMessage {
        let mut message = DynamicMessage::new(descriptor.clone());
        for (key, value) in table {
            self.set_field(&mut message, key.get_ref(), &format!("{path}.{}", key.get_ref()), key.span().start, value);
        }
        message
    }

    /// Sets the field of `message` called `name`, or records a problem.
    fn set_field(
        &mut self,
        message: &mut DynamicMessage,
        name: &str,
        path: &str,
        at: usize,
        value: &Spanned<DeValue<'_>>,
    ) {
        let descriptor = message.descriptor();
        let Some(field) = descriptor.get_field_by_name(name) else {
            let known: Vec<String> = descriptor.fields().map(|f| f.name().to_owned()).collect();
            return self.add_problem(at, path, format!("is not a setting; expected one of {}", known.join(", ")));
        };
        if let Some(read) = self.parse_field_value(&field, path, value) {
            message.set_field(&field, read);
        }
    }

    /// Sets the field of `message` at the dotted path `rest`, creating any missing parent messages. `path` is the
    /// setting's full path, for error messages.
    fn set_path(&mut self, message: &mut DynamicMessage, rest: &str, path: &str, value: &Spanned<DeValue<'_>>) {
        let Some((first, rest)) = rest.split_once('.') else {
            return self.set_field(message, rest, path, 0, value);
        };
        match message.descriptor().get_field_by_name(first) {
            Some(field) if matches!(field.kind(), Kind::Message(_)) && !field.is_list() => {
                if let Value::Message(inner) = message.get_field_mut(&field) {
                    self.set_path(inner, rest, path, value);
                }
            }
            Some(_) => self.add_problem(0, path, format!("{first} has no nested settings")),
            None => self.add_problem(0, path, format!("{first} is not a setting")),
        }
    }

    fn parse_field_value(
        &mut self,
        field: &FieldDescriptor,
        path: &str,
        value: &Spanned<DeValue<'_>>,
    ) -> Option<Value> {
        if !field.is_list() {
            return self.parse_single_value(&field.kind(), path, value);
        }
        let DeValue::Array(items) = value.get_ref() else {
            self.add_problem(value.span().start, path, "must be a list");
            return None;
        };
        Some(Value::List(self.parse_list(&field.kind(), path, items)))
    }

    fn parse_list(&mut self, kind: &Kind, path: &str, items: &DeArray<'_>) -> Vec<Value> {
        let one = |(i, item)| self.parse_single_value(kind, &format!("{path}[{i}]"), item);
        items.iter().enumerate().filter_map(one).collect()
    }

    fn parse_single_value(&mut self, kind: &Kind, path: &str, value: &Spanned<DeValue<'_>>) -> Option<Value> {
        let read = match (kind, value.get_ref()) {
            (Kind::String, DeValue::String(text)) => Ok(Value::String(text.to_string())),
            (Kind::String, _) => Err("must be a string".to_owned()),
            (Kind::Uint32, DeValue::Integer(number)) => parse_integer(number, u32::MAX.into()).map(Value::U32),
            (Kind::Uint64, DeValue::Integer(number)) => parse_integer(number, u64::MAX).map(Value::U64),
            (Kind::Uint64, DeValue::String(text)) if is_size_setting(path) => {
                value_parsers::parse_size(text).map(Value::U64)
            }
            (Kind::Uint32 | Kind::Uint64, _) => Err("must be a whole number".to_owned()),
            (Kind::Bool, DeValue::Boolean(flag)) => Ok(Value::Bool(*flag)),
            (Kind::Bool, _) => Err("must be true or false".to_owned()),
            (Kind::Enum(descriptor), DeValue::String(text)) => parse_enum(descriptor, text),
            (Kind::Enum(descriptor), _) => Err(format!("must be one of {}", enum_value_names(descriptor))),
            (Kind::Message(message), DeValue::String(text)) if message.full_name() == DURATION_TYPE_NAME => {
                parse_duration_value(message, text)
            }
            (Kind::Message(message), _) if message.full_name() == DURATION_TYPE_NAME => {
                Err("must be a duration such as \"4s\" or \"2m 30s\"".to_owned())
            }
            (Kind::Message(message), DeValue::Table(table)) => {
                Ok(Value::Message(self.parse_table(message, path, table)))
            }
            (Kind::Message(_), _) => Err("must be a table".to_owned()),
            (_, _) => Err("cannot be set in a file".to_owned()),
        };

        read.map_err(|what| self.add_problem(value.span().start, path, what)).ok()
    }
}

fn parse_integer<T: TryFrom<u64>>(number: &toml::de::DeInteger<'_>, max: u64) -> Result<T, String> {
    let wide = u64::from_str_radix(&number.as_str().replace('_', ""), number.radix());
    let fitting = wide.ok().and_then(|n| T::try_from(n).ok());
    fitting.ok_or_else(|| format!("must be a whole number from 0 to {max}, not {}", number.as_str()))
}

fn parse_duration_value(message: &MessageDescriptor, text: &str) -> Result<Value, String> {
    let read = value_parsers::parse_duration(text).map_err(|why| format!("{why}, not {text:?}"))?;
    let proto = prost_types::Duration::try_from(read).map_err(|e| format!("{text:?}: {e}"))?;
    let mut value = DynamicMessage::new(message.clone());
    value.set_field_by_name("seconds", Value::I64(proto.seconds));
    value.set_field_by_name("nanos", Value::I32(proto.nanos));
    Ok(Value::Message(value))
}

/// Returns the prefix that all values of an enum share, such as `CHOICE_`.
fn enum_value_prefix(descriptor: &EnumDescriptor) -> String {
    let zero = descriptor.default_value();
    zero.name().strip_suffix("UNSPECIFIED").unwrap_or_default().to_owned()
}

/// Returns an enum value as it is spelled in a pool file.
pub(crate) fn enum_value_name(descriptor: &EnumDescriptor, value: &EnumValueDescriptor) -> String {
    value.name().trim_start_matches(&enum_value_prefix(descriptor)).to_lowercase()
}

/// Lists all values of an enum as they are spelled in a pool file.
fn enum_value_names(descriptor: &EnumDescriptor) -> String {
    let values = descriptor.values().filter(|value| value.number() != 0);
    values.map(|value| enum_value_name(descriptor, &value)).collect::<Vec<_>>().join(", ")
}

fn parse_enum(descriptor: &EnumDescriptor, text: &str) -> Result<Value, String> {
    let name = format!("{}{}", enum_value_prefix(descriptor), text.to_uppercase().replace('-', "_"));
    let found = descriptor.get_value_by_name(&name).or_else(|| descriptor.get_value_by_name(text));
    found
        .map(|v| Value::EnumNumber(v.number()))
        .ok_or_else(|| format!("{text:?} must be one of {}", enum_value_names(descriptor)))
}

/// Returns an update mask that replaces every setting that this release knows with its value in `spec`.
pub(crate) fn known_paths(spec: &PoolSpec) -> Vec<String> {
    let mut paths = Vec::new();
    for field in empty_spec().descriptor().fields() {
        let name = field.name();
        // Leaving out one of these tables turns its feature off, which differs from resetting each of its fields.
        let is_removed = (name == "root" && spec.root.is_none()) || (name == "breaker" && spec.breaker.is_none());

        match field.kind() {
            Kind::Message(table) if !field.is_list() && !is_removed && table.full_name() != DURATION_TYPE_NAME => {
                paths.extend(table.fields().map(|setting| format!("{name}.{}", setting.name())));
            }
            _ => paths.push(name.to_owned()),
        }
    }
    paths
}

#[cfg(test)]
mod tests {
    use remuda_wire::v1::{Choice, probe::Action, step};

    use super::*;

    const GOOD: &str = r#"
[[pool]]
name = "ci"
description = "builds"
choice = "most_recently_used"
max_uses = 1_000
[pool.lease]
ttl = "45s"
[pool.cleaning]
attempts = 5
folders = ["/srv/scratch"]
[[pool.cleaning.steps]]
name = "wipe"
kind = "hook"
command = ["wipe", "--all"]
timeout = "1m 30s"
[pool.health]
disk_free_permille = 0
[[pool.health.probes]]
name = "web"
http = { port = 80, path = "/up" }

[[pool]]
name = "pools/gpu"
"#;

    fn read(text: &str) -> Result<Vec<DesiredPool>, Vec<Problem>> {
        parse_file(Path::new("pools.toml"), text)
    }

    #[test]
    fn a_file_is_read_field_by_field() {
        let wanted = read(GOOD).expect("the pool file is valid");
        assert_eq!(wanted.iter().map(|w| w.name.as_str()).collect::<Vec<_>>(), ["pools/ci", "pools/gpu"]);
        let spec = &wanted[0].spec;
        assert_eq!(
            (spec.description.as_str(), spec.choice(), spec.max_uses),
            ("builds", Choice::MostRecentlyUsed, 1000)
        );
        assert_eq!(spec.lease.as_ref().and_then(|l| l.ttl).map(|d| d.seconds), Some(45));
        let cleaning = spec.cleaning.as_ref().unwrap();
        assert_eq!((cleaning.attempts, cleaning.folders.len()), (5, 1));
        assert_eq!(cleaning.steps[0].kind(), step::Kind::Hook);
        assert_eq!(cleaning.steps[0].timeout.map(|d| d.seconds), Some(90));
        let health = spec.health.as_ref().unwrap();
        assert_eq!(health.disk_free_permille, Some(0), "an explicit zero must not be treated as unset");
        assert_eq!(health.disk_free_bytes, None);
        assert!(matches!(&health.probes[0].action, Some(Action::Http(http)) if http.port == 80));
    }

    #[test]
    fn reports_every_problem_with_line_and_key() {
        let bad = "[[pool]]\nname = \"ci\"\ncolour = 1\n[pool.lease]\nttl = 45\n[pool.cleaning]\nattempts = -1\n\
                   [[pool.cleaning.steps]]\nkind = \"burn\"\n[[pools]]\n";
        let problems: Vec<String> = read(bad).expect_err("a bad file").iter().map(Problem::to_string).collect();
        for expected in [
            "pools.toml:3: pool.colour: ",
            "pools.toml:5: pool.lease.ttl: ",
            "pools.toml:7: pool.cleaning.attempts: ",
            "pools.toml:9: pool.cleaning.steps[0].kind: ",
            "pools.toml:10: pools: ",
        ] {
            assert!(problems.iter().any(|p| p.starts_with(expected)), "{expected} is not among {problems:?}");
        }
        assert!(read("x = [").expect_err("no TOML")[0].to_string().starts_with("pools.toml:1: TOML: "));
        assert_eq!(read("[[pool]]\n").expect_err("no name")[0].key, "pool.name");
        assert_eq!(read("[[pool]]\nname=\"a\"\n[[pool]]\nname=\"a\"\n").expect_err("twice")[0].key, "pools/a");
    }

    #[test]
    fn settings_make_a_spec_and_its_mask() {
        let assignments =
            ["lease.ttl=45s", "cleaning.attempts=5", "description=two words", "cleaning.folders=[\"/a\"]"];
        let (spec, mask) = parse_settings(&assignments.map(str::to_owned)).expect("the settings are valid");
        assert_eq!(mask, ["lease.ttl", "cleaning.attempts", "description", "cleaning.folders"]);
        assert_eq!(spec.lease.and_then(|l| l.ttl).map(|d| d.seconds), Some(45));
        assert_eq!(spec.description, "two words");
        assert_eq!(spec.cleaning.map(|c| (c.attempts, c.folders)), Some((5, vec!["/a".to_owned()])));

        let text = |set: &str| parse_settings(&[set.to_owned()]).map(|(spec, _)| spec.description).unwrap();
        for (set, description) in [
            ("description=20261220", "20261220"),
            ("description=true", "true"),
            ("description=[ci]", "[ci]"),
            ("description=\"two words\"", "two words"),
            ("description=1\nx=2", "1\nx=2"),
            ("description = spaced", "spaced"),
        ] {
            assert_eq!(text(set), description);
        }

        for (bad, limit) in
            [("max_uses=99999999999999999999", "18446744073709551615"), ("max_age=9999999999999999999s", "3650 days")]
        {
            let problems = parse_settings(&[bad.to_owned()]).expect_err("too much");
            assert!(problems[0].problem.contains(limit), "{problems:?}");
        }
        for bad in ["lease", "lease.colour=1", "colour.x=1", "max_uses=many", "description.x=1"] {
            assert!(parse_settings(&[bad.to_owned()]).is_err(), "{bad}");
        }
    }
}
