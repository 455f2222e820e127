//! Exports histories as EDN, one map per line, for use with Jepsen's own tools.

use std::fmt::Write as _;
use std::io::Write;

use anyhow::Result;
use serde_json::Value;

use crate::history::Line;

/// Writes each history line as an EDN map.
pub(crate) fn write(lines: &[Line], out: &mut impl Write) -> Result<()> {
    for line in lines {
        let value = serde_json::to_value(line)?;
        let mut text = String::new();
        put(&mut text, &value, false);
        writeln!(out, "{text}")?;
    }
    Ok(())
}

/// The keys whose values Jepsen's tools expect to be keywords rather than strings.
const WORDS: [&str; 2] = ["type", "f"];

fn put(text: &mut String, value: &Value, word: bool) {
    match value {
        Value::Null => text.push_str("nil"),
        Value::Bool(truth) => text.push_str(if *truth { "true" } else { "false" }),
        Value::Number(number) => write!(text, "{number}").expect("writing to a String cannot fail"),
        Value::String(name) if word || name == "nemesis" => write!(text, ":{name}").expect("writing to a String cannot fail"),
        Value::String(string) => put_string(text, string),
        Value::Array(items) => {
            text.push('[');
            for (place, item) in items.iter().enumerate() {
                text.push_str(if place > 0 { " " } else { "" });
                put(text, item, false);
            }
            text.push(']');
        }
        Value::Object(fields) => {
            text.push('{');
            for (place, (key, field)) in fields.iter().enumerate() {
                text.push_str(if place > 0 { ", " } else { "" });
                write!(text, ":{} ", key.replace('_', "-")).expect("writing to a String cannot fail");
                put(text, field, WORDS.contains(&key.as_str()));
            }
            text.push('}');
        }
    }
}

/// Writes a string literal, using only the escapes that EDN supports.
fn put_string(text: &mut String, string: &str) {
    text.push('"');
    for letter in string.chars() {
        match letter {
            '"' => text.push_str("\\\""),
            '\\' => text.push_str("\\\\"),
            '\n' => text.push_str("\\n"),
            '\t' => text.push_str("\\t"),
            '\r' => text.push_str("\\r"),
            other => text.push(other),
        }
    }
    text.push('"');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_the_map_that_jepsen_reads() {
        let line: Line = serde_json::from_str(
            r#"{"index":3,"time":17,"type":"fail","process":2,"f":"renew","value":null,
                "rev":5,"error":"STALE \"L\"","refused":true,"superseded-by":9}"#,
        )
        .unwrap();
        let nemesis: Line = serde_json::from_str(
            r#"{"index":4,"time":18,"type":"info","process":"nemesis","f":"kill","value":{"at_once":[1,2.5]}}"#,
        )
        .unwrap();
        let mut out = Vec::new();
        write(&[line, nemesis], &mut out).unwrap();
        let text = String::from_utf8(out).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        for part in [":type :fail", ":process 2", ":f :renew", ":rev 5", r#":error "STALE \"L\"""#, ":superseded-by 9"]
        {
            assert!(lines[0].contains(part), "{part} is not in {}", lines[0]);
        }
        assert!(lines[1].contains(":process :nemesis") && lines[1].contains(":at-once [1 2.5]"), "{}", lines[1]);
    }
}
