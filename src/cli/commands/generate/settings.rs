//! Generates the reference of replica and agent settings from their schemas.

use remuda_daemon::settings::{Form, Key, Schema, Unset};

use super::page::{Page, format_choices, inline_code, to_markdown_sentence};

const PAGE_INTRO: &str = "\
This page lists every setting of a replica (`remuda server --config FILE`) and of an agent (`remuda agent --config \
FILE`). You can set each one in the TOML file, in an environment variable, or with `--set KEY=VALUE`. A flag overrides \
a variable, and a variable overrides the file. [Configure by hand](../operations/install.md#configure-by-hand) shows complete files \
and recommends values.";

/// Returns the settings reference page as Markdown.
pub(super) fn render_page() -> String {
    let mut page = Page::new("Settings of replicas and agents", PAGE_INTRO);
    page.section(2, "Replica");
    add_schema_tables(&mut page, &remuda_server::config::SCHEMA);

    page.section(2, "Agent");
    add_schema_tables(&mut page, &remuda_agent::config::SCHEMA);

    page.section(2, "Logs");
    page.paragraph(
        "Replicas and agents log to standard error. Logging can only be configured through environment variables.",
    );
    let row = |name: &str, value: &str, default: &str, meaning: &str| {
        [inline_code(name), value.to_owned(), inline_code(default), meaning.to_owned()]
    };
    page.table(
        ["Variable", "Value", "Default", "Meaning"],
        &[
            row(
                "REMUDA_LOG",
                "filter in the syntax of Rust's `tracing` crate",
                crate::daemon::DAEMON_LOG_FILTER,
                "Selects which messages are logged. The most verbose level is `info`.",
            ),
            row("REMUDA_LOG_FORMAT", "`json`", "", "Writes one JSON document per line instead of plain text."),
        ],
    );
    page.finish()
}

/// Adds a table of settings for each section of a schema.
fn add_schema_tables(page: &mut Page, schema: &Schema) {
    for keys in schema.keys.chunk_by(|one, next| section_of(one) == section_of(next)) {
        let name = section_of(&keys[0]);
        let in_list = schema.keys.iter().any(|key| key.path == name && matches!(key.form, Form::Tables));
        match name {
            "" => {}
            list if in_list => page.section(3, &format!("`[[{list}]]`")),
            section => page.section(3, &format!("`[{section}]`")),
        }

        let row = |key: &Key| {
            let in_file_only = in_list || matches!(key.form, Form::Table | Form::Tables);
            let variable = format!("{}{}", schema.prefix, key.path.to_uppercase().replace('.', "__"));
            let default = match key.unset {
                Unset::Refused => "required".to_owned(),
                Unset::Default(value) => inline_code(value),
                Unset::Allowed => String::new(),
            };
            let variable = if in_file_only { String::new() } else { inline_code(&variable) };
            [
                inline_code(key.path),
                describe_value_type(&key.form),
                default,
                to_markdown_sentence(key.meaning),
                variable,
            ]
        };
        page.table(["Key", "Value", "Default", "Meaning", "Variable"], &keys.iter().map(row).collect::<Vec<_>>());
    }
}

/// Returns the TOML table that a key belongs to, or an empty string for a top-level key.
fn section_of(key: &Key) -> &'static str {
    key.path.rsplit_once('.').map_or("", |(section, _)| section)
}

fn describe_value_type(form: &Form) -> String {
    match form {
        Form::Number { min, max } => format!("{min} to {max}"),
        Form::Flag => "`true` or `false`".to_owned(),
        Form::Path => "path".to_owned(),
        Form::Address => "`ip:port`".to_owned(),
        Form::Word(words) => format_choices(words.iter().copied()),
        Form::Text(_) => "string".to_owned(),
        Form::List { between, .. } if between.contains(&',') => {
            "list of strings, separated by commas in a variable".to_owned()
        }
        Form::List { .. } => "list of strings, separated by spaces in a variable".to_owned(),
        Form::Table => "table of strings".to_owned(),
        Form::Ports => "list of ports, separated by commas in a variable".to_owned(),
        Form::Tables => "list of tables".to_owned(),
    }
}
