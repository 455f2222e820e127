//! Exports histories as EDN, one map per line, for use with Jepsen's own tools.

use std::fmt::Write as _;
use std::io::Write;

use anyhow::Result;
use serde_json::Value;

use super::Line;

/// Writes each history line as an EDN map.
pub(crate) fn write(lines: &[Line], out: &mut impl Write) -> Result<()> {
    for line in lines {
        let value = serde_json::to_value(line)?;
        let mut text = String::new();
        write_value(&mut text, &value, false);
        writeln!(out, "{text}")?;
    }
    Ok(())
}

/// The keys whose values Jepsen's tools expect to be keywords rather than strings.
const KEYWORD_KEYS: [&str; 2] = ["type", "f"];

fn write_value(text: &mut String, value: &Value, as_keyword: bool) {
    match value {
        Value::Null => text.push_str("nil"),
        Value::Bool(flag) => text.push_str(if *flag { "true" } else { "false" }),
        Value::Number(number) => write!(text, "{number}").expect("writing to a String cannot fail"),
        Value::String(name) if as_keyword || name == "nemesis" => {
            write!(text, ":{name}").expect("writing to a String cannot fail")
        }
        Value::String(string) => write_string(text, string),
        Value::Array(items) => {
            text.push('[');
            for (index, item) in items.iter().enumerate() {
                text.push_str(if index > 0 { " " } else { "" });
                write_value(text, item, false);
            }
            text.push(']');
        }
        Value::Object(fields) => {
            text.push('{');
            for (index, (key, field)) in fields.iter().enumerate() {
                text.push_str(if index > 0 { ", " } else { "" });
                write!(text, ":{} ", key.replace('_', "-")).expect("writing to a String cannot fail");
                write_value(text, field, KEYWORD_KEYS.contains(&key.as_str()));
            }
            text.push('}');
        }
    }
}

/// Writes a string literal, using only the escapes that EDN supports.
fn write_string(text: &mut String, string: &str) {
    text.push('"');
    for character in string.chars() {
        match character {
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
    fn writes_lines_in_jepsen_format() {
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
