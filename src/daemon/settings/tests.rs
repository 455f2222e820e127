//! Tests of settings layers, origins and errors, using a schema with a key of every type.

use super::*;

const fn even(text: &str) -> Result<(), String> {
    if text.len().is_multiple_of(2) { Ok(()) } else { Err(String::new()) }
}

const fn key(path: &'static str, form: Form, unset: Unset, meaning: &'static str) -> Key {
    Key { path, form, unset, meaning }
}

const SCHEMA: Schema = Schema {
    prefix: "TRIAL__",
    keys: &[
        key("id", Form::Number { min: 1, max: 99 }, Unset::Refused, "who it is"),
        key("net.address", Form::Address, Unset::Default("127.0.0.1:1"), "where it listens"),
        key("net.open", Form::Flag, Unset::Default("false"), "whether it is open to all"),
        key("mode", Form::Word(&["fast", "safe"]), Unset::Default("safe"), "how it works"),
        key("folder", Form::Path, Unset::Allowed, "where it is"),
        key("word", Form::Text(even), Unset::Allowed, "an even word"),
        key(
            "list",
            Form::List { between: &[' ', ','], check: |list| if list.len() < 3 { Ok(()) } else { Err("long".into()) } },
            Unset::Allowed,
            "a short list",
        ),
        key("labels", Form::Table, Unset::Allowed, "any words"),
        key("rows", Form::Tables, Unset::Allowed, "rows"),
        key("rows.name", Form::Text(even), Unset::Refused, "a row's name"),
        key("rows.size", Form::Number { min: 0, max: 9 }, Unset::Allowed, "a row's size"),
    ],
};

fn read(text: &str, environment: &[(&str, &str)], flags: &[(&str, &str)]) -> Result<Settings, ConfigError> {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("trial.toml");
    std::fs::write(&file, text).unwrap();
    let environment = environment.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
    let flags = flags.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();
    SCHEMA.read(&Sources { file: Some(file), environment, flags })
}

fn problem_messages(result: Result<Settings, ConfigError>) -> Vec<String> {
    let Err(ConfigError::Problems(problems)) = result else { panic!("expected problems, got {result:?}") };
    let short = |text: String| text.find("trial.toml").map(|at| text[at..].to_owned()).unwrap_or(text);
    problems.iter().map(|problem| short(problem.to_string())).collect()
}

#[test]
fn later_layers_override_earlier_ones() {
    let text = "id = 0x0_7\nlist = ['a']\nlabels = { a = 'b' }\n[net]\nopen = true\n[[rows]]\nname = 'ab'\nsize = 3\n";
    let environment = [
        ("TRIAL__ID", "8"),
        ("TRIAL__NET__ADDRESS", "[::1]:2"),
        ("OTHER__ID", "x"),
        ("TRIAL__MODE", ""),
        ("TRIAL__NO", ""),
    ];
    let settings = read(text, &environment, &[("id", "8"), ("id", "9"), ("list", "b,\n\tc,")]).unwrap();
    let expected = "id = 9\nlist = ['b', 'c']\nmode = 'safe'\nlabels = { a = 'b' }\n[net]\naddress = '[::1]:2'\n\
                    open = true\n[[rows]]\nname = 'ab'\nsize = 3\n";
    assert_eq!(settings.build::<Table>().unwrap(), expected.parse::<Table>().unwrap());
}

#[test]
fn reports_every_file_error_with_its_line() {
    let text = "id = 'x'\nmod = 'fast'\nlist = ['a',\n 1]\nlabels = { a = 'b',\n c = 2 }\n'net.open' = true\n[net]\n\
                open = 'no'\nhost = 1\n[folder]\n[[rows]]\nsize = 10\nnam = ''\n";
    let problem_messages = problem_messages(read(text, &[], &[]));
    let mut expected = [
        "trial.toml:1: id: must be a whole number from 1 to 99, not \"x\"",
        "trial.toml:2: mod: is not a setting; did you mean `mode`?",
        "trial.toml:4: list: must be a list of strings, but contains 1",
        "trial.toml:6: labels: must be a table of strings, but contains 2",
        "trial.toml:7: net.open: is not a setting; did you mean `net.open`?",
        "trial.toml:9: net.open: must be true or false, not \"no\"",
        "trial.toml:10: net.host: is not a setting",
        "trial.toml:11: folder: must be a path, not a table",
        "trial.toml:13: rows[0].size: must be a whole number from 0 to 9, not \"10\"",
        "trial.toml:14: rows[0].nam: is not a setting; did you mean `rows.name`?",
        "trial.toml:12: rows[0].name: must be set. a row's name",
    ];
    let mut found: Vec<&str> = problem_messages.iter().map(String::as_str).collect();
    expected.sort_unstable();
    found.sort_unstable();
    assert_eq!(found, expected);
}

#[test]
fn errors_name_their_variable_or_flag() {
    let environment =
        [("TRIAL__MODE", "slow"), ("TRIAL__NONE", "1"), ("TRIAL__ROWS__NAME", "ab"), ("TRIAL__LABELS", "a")];
    let problem_messages = problem_messages(read("id = 1", &environment, &[("list", "a b c"), ("net", "1")]));
    let expected = [
        "TRIAL__MODE: mode: must be one of fast, safe, not \"slow\"",
        "TRIAL__NONE: none: is not a setting",
        "TRIAL__ROWS__NAME: rows.name: can only be set in the settings file",
        "TRIAL__LABELS: labels: can only be set in the settings file",
        "flag: list: long",
        "flag: net: is not a setting",
    ];
    assert_eq!(problem_messages, expected);
}

#[test]
fn rejects_non_utf8_variable() {
    use std::os::unix::ffi::OsStringExt;
    let environment = vec![("TRIAL__FOLDER".into(), OsString::from_vec(vec![b'/', 0xff]))];
    let sources = Sources { environment, flags: vec![("id".into(), "1".into())], file: None };
    assert_eq!(problem_messages(SCHEMA.read(&sources)), ["TRIAL__FOLDER: folder: must be UTF-8"]);
}

#[test]
fn reports_invalid_value_even_if_overridden() {
    assert_eq!(problem_messages(read("id = 0", &[], &[("id", "1")])).len(), 1);
}

#[test]
fn reports_missing_required_setting() {
    assert_eq!(problem_messages(read("", &[], &[])), ["trial.toml: id: must be set. who it is"]);
    assert_eq!(problem_messages(SCHEMA.read(&Sources::default())), ["settings: id: must be set. who it is"]);
}

#[test]
fn reports_syntax_errors_and_missing_files() {
    let problem_messages = problem_messages(read("id = 1\n= 2\n", &[], &[]));
    assert!(problem_messages[0].starts_with("trial.toml:2: TOML: "), "{problem_messages:?}");
    let sources = Sources { file: Some("/nowhere/trial.toml".into()), ..Sources::default() };
    let error = SCHEMA.read(&sources).unwrap_err();
    assert!(matches!(&error, ConfigError::Unreadable { .. }) && error.to_string().contains("/nowhere/trial.toml"));
}

#[test]
fn validation_errors_point_to_the_origin_of_their_key() {
    let settings = read("id = 1\n[[rows]]\nname = 'ab'\n[[rows]]\nname = 'cd'\n", &[], &[("mode", "fast")]).unwrap();
    let found = ["id", "mode", "rows[1].name", "rows[1].size", "net.open"].map(|key| (key, "!".to_owned()));
    let Err(ConfigError::Problems(problems)) = settings.judge(found) else { panic!("expected validation problems") };
    let places: Vec<String> = problems.iter().map(|problem| problem.origin.to_string()).collect();
    let ends = ["trial.toml:1", "flag", "trial.toml:5", "trial.toml:4", "trial.toml"];
    assert!(places.iter().zip(ends).all(|(place, end)| place.ends_with(end)), "{places:?}");
    assert!(settings.judge(std::iter::empty::<(&str, String)>()).is_ok());
}

#[test]
fn expands_tilde_in_paths() {
    let home = std::env::home_dir().unwrap();
    for settings in
        [read("id = 1\nfolder = '~/x'", &[], &[]), read("id = 1", &[("TRIAL__FOLDER", "~/x")], &[("id", "1")])]
    {
        let table = settings.unwrap().build::<Table>().unwrap();
        assert_eq!(table["folder"].as_str(), home.join("x").to_str());
    }
    let problem_messages = problem_messages(read("id = 1\nfolder = '~other/x'", &[], &[]));
    assert!(problem_messages[0].starts_with("trial.toml:2: folder: begins with ~"), "{problem_messages:?}");
}

#[test]
fn quotes_around_variables_and_flags_are_dropped() {
    let environment = [
        ("TRIAL__ID", "\"8\""),
        ("TRIAL__FOLDER", "\"/srv/it's here\""),
        ("TRIAL__LIST", "'a b'"),
        ("TRIAL__MODE", "\"\""),
        ("TRIAL__WORD", "'a''b'"),
    ];
    let settings = read("", &environment, &[("net.open", "'true'")]).unwrap();
    let expected = r#"id = 8
        folder = "/srv/it's here"
        list = ["a", "b"]
        mode = "safe"
        word = "'a''b'"
        net = { address = "127.0.0.1:1", open = true }"#;
    assert_eq!(settings.build::<Table>().unwrap(), expected.parse::<Table>().unwrap());
    for stray in ["\"/srv", "\"/srv\" # data", "\"'/srv'\""] {
        let problem_messages = problem_messages(read("id = 1", &[("TRIAL__FOLDER", stray)], &[]));
        assert!(problem_messages[0].starts_with("TRIAL__FOLDER: folder: has a stray quote"), "{problem_messages:?}");
    }
}
