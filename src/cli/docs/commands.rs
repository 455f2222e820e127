//! Tests that the `remuda` command lines shown in the documentation and help are valid.

use clap::{CommandFactory as _, Parser as _};
use remuda_daemon::settings::{ConfigError, Origin, Schema, Sources};

use super::assert_no_problems;
use super::pages::{read_pages, repo_root};
use crate::args::{Cli, Command, PoolCommand};
use crate::pool_spec;

/// The code block languages that contain shell commands.
const SHELL_LANGUAGES: [&str; 5] = ["", "sh", "bash", "shell", "console"];
/// Prompts and wrappers that may precede a command.
const COMMAND_PREFIXES: [&str; 8] = ["$", "sudo", "time", "exec", "env", "nohup", "until", "while"];
/// Shell tokens that separate commands.
const COMMAND_SEPARATORS: [&str; 7] = ["|", "||", "&&", "&", ";", "do", "then"];

#[test]
fn every_command_line_is_accepted() {
    let mut found = Vec::new();
    let mut seen = 0;
    for page in read_pages() {
        for (_, block) in page.blocks.iter().filter(|(language, _)| SHELL_LANGUAGES.contains(&language.as_str())) {
            for (line, words) in split_shell_lines(&block.text) {
                for command in remuda_invocations(&words) {
                    seen += 1;
                    if let Err(why) = check_command_line(&command) {
                        found.push(page.problem_at(block.line + line, format!("{}: {why}", command.join(" "))));
                    }
                }
            }
        }
    }
    assert_no_problems(&found);
    assert!(seen > 10, "only {seen} command lines were found");
}

#[test]
fn every_example_in_the_help_is_accepted() {
    let mut root = Cli::command();
    root.build();

    let mut commands = vec![root];
    let mut found = Vec::new();
    let mut seen = 0;
    while let Some(command) = commands.pop() {
        let notes = command.get_after_help().map(ToString::to_string).unwrap_or_default();
        for example in split_shell_lines(&notes).iter().flat_map(|(_, words)| remuda_invocations(words)) {
            seen += 1;
            found.extend(check_command_line(&example).err().map(|why| format!("{}: {why}", example.join(" "))));
        }
        commands.extend(command.get_subcommands().cloned());
    }
    assert_no_problems(&found);
    assert!(seen > 0, "no examples were found");
}

#[test]
fn every_command_in_the_text_exists() {
    let mut found = Vec::new();
    for page in read_pages() {
        for span in page.spans.iter().filter(|span| span.text.starts_with("remuda ")) {
            if let Err(why) = check_subcommands_and_flags_exist(&span.text) {
                found.push(page.problem_at(span.line, format!("`{}`: {why}", span.text)));
            }
        }
    }
    assert_no_problems(&found);
}

/// The files whose troubleshooting hints mention `remuda` commands.
const FILES_WITH_HINTS: [&str; 2] = ["cluster/alerts.yml", "src/server/health/cluster.rs"];

#[test]
fn every_command_in_a_hint_exists() {
    let mut found = Vec::new();
    for path in FILES_WITH_HINTS {
        let text = std::fs::read_to_string(repo_root().join(path)).expect("the file exists in the repository");
        let commands: Vec<&str> = text.split('`').filter(|part| part.starts_with("remuda ")).collect();
        assert!(!commands.is_empty(), "{path} names no command");
        let wrong =
            commands.iter().filter_map(|command| Some((command, check_subcommands_and_flags_exist(command).err()?)));
        found.extend(wrong.map(|(command, why)| format!("{path}: `{command}`: {why}")));
    }
    assert_no_problems(&found);
}

/// Splits the lines of a code block that mention `remuda` into shell words. Each comes with its zero-based line number.
fn split_shell_lines(block: &str) -> Vec<(usize, Vec<String>)> {
    // In a block with prompts, lines without a prompt are command output.
    let prompts = block.lines().any(|line| line.starts_with("$ "));
    let mut read = Vec::new();
    let mut open = String::new();
    let mut first = 0;

    for (number, line) in block.lines().enumerate() {
        if open.is_empty() {
            if !line.contains("remuda") || (prompts && !line.starts_with("$ ")) {
                continue;
            }
            first = number;
        }

        if let Some(line) = line.strip_suffix('\\') {
            open.push_str(line);
            continue;
        }

        open.push_str(line);
        open.push('\n');
        if let Some(words) = shlex::split(&open) {
            read.push((first, words));
            open.clear();
        }
    }
    read
}

/// Extracts the `remuda` invocations from the words of a shell line.
fn remuda_invocations(words: &[String]) -> Vec<Vec<String>> {
    // Split off a semicolon that is attached to the end of a word.
    let words: Vec<String> = words
        .iter()
        .flat_map(|word| match word.strip_suffix(';') {
            Some(word) => vec![word.to_owned(), ";".to_owned()],
            None => vec![word.clone()],
        })
        .collect();
    let commands = words.split(|word| COMMAND_SEPARATORS.contains(&word.as_str()));
    commands
        .filter_map(|command| {
            let redirected = |word: &String| word.trim_start_matches(['1', '2', '&']).starts_with(['>', '<']);
            let command = &command[..command.iter().position(redirected).unwrap_or(command.len())];
            let before = |word: &&String| COMMAND_PREFIXES.contains(&word.as_str()) || word.contains('=');
            let skipped = command.iter().take_while(before).count();
            let command = &command[skipped..];
            // Skip the `-u USER` of `sudo -u USER`.
            let command = if command.first().is_some_and(|word| word == "-u") { command.get(2..)? } else { command };
            let is_remuda = command.first()?.rsplit('/').next() == Some("remuda");
            is_remuda.then(|| command.to_vec())
        })
        .collect()
}

/// Checks that a command line parses and that any settings in it are valid.
fn check_command_line(words: &[String]) -> Result<(), String> {
    let cli = match Cli::try_parse_from(words) {
        Ok(cli) => cli,
        // clap reports help and version requests as errors, but they are valid.
        Err(error) if !error.use_stderr() => return Ok(()),
        Err(error) => return Err(error.to_string().lines().next().unwrap_or_default().to_owned()),
    };
    match cli.command {
        Command::Pool(PoolCommand::Create { write, .. }) => check_pool_settings(&write.set),
        Command::Pool(PoolCommand::Update(update)) => check_pool_settings(&update.write.set),
        Command::Server(server) => check_set_flags(&remuda_server::config::SCHEMA, &server.set),
        Command::Agent(agent) => check_set_flags(&remuda_agent::config::SCHEMA, &agent.set),
        Command::Explain(explain) => match explain.reason {
            Some(reason) if remuda_wire::reasons::find(&reason).is_none() => {
                Err(format!("{reason} is not a known reason code"))
            }
            _ => Ok(()),
        },
        _ => Ok(()),
    }
}

fn check_pool_settings(sets: &[String]) -> Result<(), String> {
    pool_spec::parse_settings(sets).map(|_| ()).map_err(|problems| problems[0].to_string())
}

fn check_set_flags(schema: &Schema, sets: &[String]) -> Result<(), String> {
    let flags =
        sets.iter().filter_map(|set| set.split_once('=')).map(|(key, value)| (key.to_owned(), value.to_owned()));
    match schema.read(&Sources { flags: flags.collect(), ..Default::default() }) {
        // Only check the flags, because required settings may come from the file.
        Err(ConfigError::Problems(problems)) => {
            let wrong = problems.into_iter().find(|problem| problem.origin == Origin::Flag);
            wrong.map_or(Ok(()), |problem| Err(problem.to_string()))
        }
        _ => Ok(()),
    }
}

/// Checks that the subcommands and flags in a line exist. Arguments may be missing or be placeholders.
fn check_subcommands_and_flags_exist(line: &str) -> Result<(), String> {
    let mut root = Cli::command();
    root.build();
    let mut command = &root;
    let mut words = line.split_whitespace().skip(1).take_while(|word| *word != "--");

    while let Some(word) = words.next() {
        let word = word.trim_matches(['[', ']']);
        if word.starts_with('-') {
            let (flag, value) = word.split_once('=').map_or((word, None), |(flag, value)| (flag, Some(value)));
            let is = |argument: &&clap::Arg| {
                let long = argument.get_long().is_some_and(|long| flag.strip_prefix("--") == Some(long));
                long || argument.get_short().is_some_and(|short| flag == format!("-{short}"))
            };
            let argument = command.get_arguments().find(is);
            let argument = argument.ok_or_else(|| format!("{} has no {flag}", command.get_name()))?;

            if value.is_none() && argument.get_num_args().is_some_and(|number| number.takes_values()) {
                words.next();
            }
        } else if let Some(subcommand) = command.find_subcommand(word) {
            command = subcommand;
        } else if command.has_subcommands() && word.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-') {
            return Err(format!("{} has no {word}", command.get_name()));
        }
    }
    Ok(())
}

#[test]
fn extracts_and_checks_commands_from_shell_lines() {
    let commands = |block: &str| {
        let lines = split_shell_lines(block)
            .into_iter()
            .flat_map(|(line, words)| remuda_invocations(&words).into_iter().map(move |c| (line, c)));
        lines.map(|(line, command)| format!("{line} {}", command.join(" "))).collect::<Vec<_>>()
    };

    assert_eq!(commands("ls\nremuda dev &   # it's a cluster\n"), ["1 remuda dev"]);
    assert_eq!(
        commands("A=b target/debug/remuda worker \\\n  list -o json | jq . > remuda\n"),
        ["0 target/debug/remuda worker list -o json"]
    );
    assert_eq!(
        commands("$ remuda a; sudo -u remuda /usr/bin/remuda b\nremuda prints this\n"),
        ["0 remuda a", "0 /usr/bin/remuda b"]
    );
    assert_eq!(commands("apt install remuda\nremuda run -- sh -c 'a\nb'\n"), ["1 remuda run -- sh -c a\nb"]);

    for (line, good) in [
        ("remuda pool create p --set lease.ttl=4s", true),
        ("remuda pool create p --set lease.colour=4s", false),
        ("remuda server --set raft.heartbeat_ms=50", true),
        ("remuda server --set raft.heartbeat_ms=fast", false),
        ("remuda worker list --help", true),
        ("remuda worker lose", false),
        ("remuda explain NO_SUCH_REASON", false),
    ] {
        let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
        assert_eq!(check_command_line(&words).is_ok(), good, "{line}");
    }

    for (line, good) in [
        ("remuda pool unfence POOL KEY", true),
        ("remuda run --wait-clean", true),
        ("remuda run --wait-dirty", false),
        ("remuda pool burn", false),
        ("remuda -o json worker get", true),
    ] {
        assert_eq!(check_subcommands_and_flags_exist(line).is_ok(), good, "{line}");
    }
}
