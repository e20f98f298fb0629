//! Parses the process's arguments, with better results than clap alone in three cases: values that look like options, command names
//! of other programs, and options that a command does not use.

use super::*;
use clap::error::{ContextKind, ContextValue};
use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches};
use shkv_proto::map::DEFAULT_KEYSPACE;
use std::io::{IsTerminal, Write};
use std::os::unix::ffi::OsStrExt;

/// Options of client commands. Commands that serve reject all of them except `timeout`.
const CLIENT_OPTIONS: [&str; 7] =
    ["addr", "keyspace", "consistency", "token", "timeout", "through_balancer", "access_token_file"];

/// Commands that read or write rows.
const ROW_COMMANDS: [&str; 12] =
    ["lock", "put", "get", "del", "incr", "append", "expire", "txn", "range", "count", "watch", "load"];

/// Returns whether a command uses a global option.
fn uses(command: &str, option: &str) -> bool {
    let is = |names: &[&str]| names.contains(&command);
    match option {
        "consistency" => is(&["get", "range", "count"]),
        "token" => is(&ROW_COMMANDS) && !is(&["load", "watch"]),
        "keyspace" if command == "migrate" => true,
        "keyspace" | "through_balancer" => is(&ROW_COMMANDS),
        "addr" | "timeout" | "access_token_file" => {
            !is(&["up", "node", "balancer", "serve", "secret", "hashing", "completion", "man"])
        }
        "secret_file" => !is(&["secret", "hashing", "completion", "man"]),
        "output" => !is(&["completion", "man"]),
        _ => true,
    }
}

/// Command names that other programs use, and the commands of `shkv` that they correspond to.
const COMMAND_SYNONYMS: [(&[&str], &str); 13] = [
    (&["write", "insert", "store"], "put"),
    (&["read", "fetch"], "get"),
    (&["increment", "incrby", "add-to"], "incr"),
    (&["remove", "unset", "erase"], "del"),
    (&["list", "keys", "dump", "export"], "range"),
    (&["subscribe", "follow", "tail", "changes", "listen"], "watch"),
    (&["multi", "exec", "transaction", "batch"], "txn"),
    (&["info", "health"], "status"),
    (&["shell", "repl", "console", "cli"], "prompt"),
    (&["slowlog", "monitor"], "top"),
    (&["members", "servers"], "nodes"),
    (&["keyspaces", "create", "database", "bucket"], "keyspace"),
    (&["start", "run", "server"], "up"),
];

impl Cli {
    /// Parses the process's arguments. Usage errors are printed in the format that `--output` selects.
    pub fn from_command_line() -> Result<Self, ExitCode> {
        let mut args: Vec<OsString> = std::env::args_os().collect();
        let is_interactive = || std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
        let lacks_command = [ErrorKind::MissingSubcommand, ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand];
        if parse_line(&args).is_err_and(|error| lacks_command.contains(&error.kind())) && is_interactive() {
            args.push("prompt".into());
        }
        if args.len() == 2 && args[1] == "help" {
            let _ = std::io::stdout().write_all(summary().as_bytes()); // errors are ignored, as for clap's own help
            return Err(ExitCode::SUCCESS);
        }
        parse_line(&args).map_err(|error| match error.kind() {
            ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => {
                let _ = error.print(); // a closed standard output is not an error here
                ExitCode::SUCCESS
            }
            _ if wants_json(&args) => outcome::report_usage(&error.render().to_string()),
            _ => {
                // Without colours, clap writes the text in many small pieces, which other processes' output could interrupt.
                let mut stderr = std::io::stderr();
                let _ =
                    if stderr.is_terminal() { error.print() } else { stderr.write_all(error.to_string().as_bytes()) };
                ExitCode::from(outcome::EXIT_REFUSED)
            }
        })
    }
}

/// Returns the definition of the whole command line. The help of each command lists only the options that it uses.
pub fn command() -> clap::Command {
    let command = Cli::command();
    let template = summary::help_template(&command);
    let command = command.help_template(template);
    let names: Vec<String> = command.get_subcommands().map(|command| command.get_name().to_owned()).collect();
    names.into_iter().fold(command, |command, name| {
        let unused = command.get_arguments().filter(|arg| arg.is_global_set() && !uses(&name, arg.get_id().as_str()));
        let hidden: Vec<_> = unused.map(|arg| arg.clone().hide(true)).collect();
        command.mut_subcommand(&name, |command| command.args(hidden))
    })
}

/// Parses arguments. The first one is the program's name.
pub fn parse_line(args: &[OsString]) -> Result<Cli, clap::Error> {
    let error = match parse(args) {
        Ok(cli) => return Ok(cli),
        Err(error) => error,
    };
    match value_like_option(args) {
        Some(cli) => Ok(cli),
        // A line without a command prints the help, unless it has options. Options from the environment do not count.
        None if error.kind() == ErrorKind::MissingSubcommand => {
            let mut command = command().mut_arg("addr", |addr| addr.env(None::<&str>));
            Err(command.try_get_matches_from_mut(args).err().unwrap_or(error))
        }
        None if error.kind() == ErrorKind::DisplayHelp => Err(key_like_help(args).unwrap_or(error)),
        None => Err(with_suggestion(error)),
    }
}

fn parse(args: &[OsString]) -> Result<Cli, clap::Error> {
    let mut command = command();
    let matches = command.try_get_matches_from_mut(args)?;
    let mut cli = Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut command))?;
    cli.global.output = cli.global.output_option.into();
    if cli.global.output_option == OutputOption::Csv
        && !matches!(cli.command, Command::Range(Range { check: false, .. }))
    {
        return Err(command.error(ErrorKind::ArgumentConflict, "--output csv is only for `shkv range` without --check"));
    }
    if let (Command::Restore(restore), Some((_, matches))) = (&mut cli.command, matches.subcommand())
        && matches.value_source("keyspace") == Some(ValueSource::CommandLine)
        && restore.only.is_empty()
    {
        restore.only = vec![std::mem::replace(&mut cli.global.keyspace, DEFAULT_KEYSPACE.into())]; // --keyspace means --only here
    }
    if let Some((name, matches)) = matches.subcommand().filter(|_| cli.command.serves()) {
        let is_given = |id: &&str| matches.value_source(id) == Some(ValueSource::CommandLine);
        if let Some(reason) =
            CLIENT_OPTIONS.iter().find(|id| is_given(id)).and_then(|id| client_option_hint(id, &cli.command))
        {
            return Err(command.error(ErrorKind::ArgumentConflict, format!("{reason}; see `shkv {name} --help`")));
        }
    }
    Ok(cli)
}

/// Returns the hint for a client option that was passed to a command that serves. `timeout` has none, because it has no effect
/// there and causes no harm.
fn client_option_hint(id: &str, command: &Command) -> Option<&'static str> {
    match id {
        "addr" => Some(match command {
            Command::Up(_) => "--addr is where clients find a cluster; --listen sets the address of this one",
            Command::Balancer(_) => {
                "--addr is where clients find a cluster; --listen sets the address of this balancer, --nodes those of its nodes"
            }
            _ => {
                "--addr is where clients find a cluster; --listen sets the address of this member, --join the cluster that it joins"
            }
        }),
        "keyspace" => {
            Some("--keyspace is for clients; create keyspaces when the cluster runs: `shkv keyspace create NAME`")
        }
        "consistency" => {
            Some("--consistency is for clients and set for each read: `shkv get KEY --consistency eventual`")
        }
        "token" => Some("--token is for clients"),
        "through_balancer" => Some("--through-balancer is for clients"),
        "access_token_file" => Some("--access-token-file is for clients; members have the secret: --secret-file"),
        _ => None,
    }
}

/// Parses the line as `put KEY VALUE` with a value that starts with a dash. Returns `None` unless that argument directly follows the key,
/// because in any other position it may be an option.
fn value_like_option(args: &[OsString]) -> Option<Cli> {
    if args.iter().any(|arg| arg == "--") {
        return None;
    }
    (2..args.len()).filter(|at| args[*at].as_bytes().starts_with(b"-")).find_map(|at| {
        let with_value = |others: &[OsString]| {
            let cli = parse(&[others, &["--".into(), args[at].clone()]].concat()).ok()?;
            let is_expected_put =
                matches!(&cli.command, Command::Put(put) if put.value == args[at] && put.key == args[at - 1]);
            is_expected_put.then_some(cli)
        };
        with_value(&args[..at])?;
        with_value(&[&args[..at], &args[at + 1..]].concat())
    })
}

/// Returns an error for `put -h VALUE`, where `-h` is probably the key. Printing the help would exit with 0, which a script would mistake
/// for a successful write.
fn key_like_help(args: &[OsString]) -> Option<clap::Error> {
    let at = args.iter().position(|arg| arg == "-h" || arg == "--help")?;
    let cli = parse(&[&args[..at], &["--".into()], &args[at..]].concat()).ok()?;
    let key = args[at].display();
    let text = format!("{key} asks for help here; to use it as a key, write `--` before it: `shkv put -- {key} VALUE`");
    matches!(cli.command, Command::Put(_)).then(|| command().error(ErrorKind::ArgumentConflict, text))
}

/// Adds a suggestion to the error about an unknown command, if its name is a synonym of a command of `shkv`.
fn with_suggestion(mut error: clap::Error) -> clap::Error {
    let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidSubcommand) else { return error };
    let suggested = COMMAND_SYNONYMS.iter().find(|(names, _)| names.contains(&typed.as_str()));
    if let Some((_, suggested)) = suggested {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(vec![(*suggested).to_owned()]));
    }
    error
}

fn wants_json(args: &[OsString]) -> bool {
    args.iter().any(|arg| arg == "--output=json" || arg == "--output=jsonl")
        || args.windows(2).any(|pair| pair[0] == "--output" && (pair[1] == "json" || pair[1] == "jsonl"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(args: &[&str]) -> Result<Cli, clap::Error> {
        let args: Vec<OsString> = ["shkv"].iter().chain(args).map(OsString::from).collect();
        parse_line(&args)
    }

    fn put(args: &[&str]) -> (String, String, Condition) {
        let cli = line(args).unwrap_or_else(|error| panic!("{args:?}: {error}"));
        let Command::Put(put) = cli.command else { panic!("{args:?} is not put") };
        (put.key.into_string().unwrap(), put.value.into_string().unwrap(), put.condition)
    }

    #[test]
    fn put_value_may_look_like_an_option() {
        for value in ["-5", "-0.5", "-h", "--help", "--if-absent", "- milk", "-", "--output=json", "-V", "---"] {
            assert_eq!(put(&["put", "k", value]).1, value);
            let (key, written, condition) = put(&["--keyspace", "put", "put", "k", value, "--if-present"]);
            assert_eq!((key.as_str(), written.as_str(), condition.if_present), ("k", value, true));
        }
        assert_eq!(put(&["put", "-5", "-6"]).0, "-5");
        assert_eq!(put(&["put", "k", "v", "--if-value", "-h"]).2.if_value, Some("-h".into()));
        assert_eq!(put(&["put", "--", "-h", "--"]).1, "--");
    }

    #[test]
    fn put_parses_options_around_value() {
        for args in [
            &["put", "k", "--if-absent", "v"][..],
            &["put", "--if-absent", "k", "v"],
            &["put", "k", "v", "--if-absent"],
        ] {
            let (key, value, condition) = put(args);
            assert_eq!((key.as_str(), value.as_str(), condition.if_absent), ("k", "v", true));
        }
        let wrong = [
            &["put", "--if-absent", "k"][..],
            &["put", "k", "--if-version", "3"],
            &["put", "k", "--output", "json", "--if-absent"],
            &["put", "k", "v", "--nonsense"],
            &["put", "-h", "v"],
            &["put", "k"],
        ];
        for args in wrong {
            assert_eq!(line(args).unwrap_err().exit_code(), 2, "{args:?}");
        }
        for args in [&["put", "-h"][..], &["put", "--help"], &["put", "k", "v", "-h"], &["get", "-h"], &["--help"]] {
            assert_eq!(line(args).unwrap_err().kind(), ErrorKind::DisplayHelp, "{args:?}");
        }
    }

    #[test]
    fn unknown_command_suggests_equivalent() {
        for (typed, expected) in [("write", "'put'"), ("remove", "'del'"), ("keys", "'range'"), ("gett", "'get'")] {
            let text = line(&[typed, "a", "b"]).unwrap_err().to_string();
            assert!(text.contains(expected), "{text}");
        }
        assert_eq!(put(&["set", "k", "v"]).1, "v");
        assert!(matches!(line(&["delete", "k"]).unwrap().command, Command::Del(_)));
        assert!(["scan", "ls"].iter().all(|name| matches!(line(&[name]).unwrap().command, Command::Range(_))));
        for (names, expected) in COMMAND_SYNONYMS {
            assert!(command().find_subcommand(expected).is_some());
            assert!(names.iter().all(|name| command().find_subcommand(name).is_none()), "{names:?}");
        }
    }

    #[test]
    fn keyspace_option_limits_restore() {
        let only = |args: &[&str]| match line(&[&["restore", "d"], args].concat()).unwrap().command {
            Command::Restore(restore) => restore.only,
            other => panic!("{other:?}"),
        };
        assert_eq!(only(&["--keyspace", "default"]), ["default"]);
        assert_eq!(only(&["--keyspace=users", "--into", "old"]), ["users"]);
        assert!(only(&[]).is_empty());
    }

    #[test]
    fn servers_refuse_client_options() {
        for (args, expected) in [
            (&["up", "--addr", "127.0.0.1:1"][..], "--listen"),
            (&["--addr", "127.0.0.1:1", "up"], "--listen"),
            (&["node", "--data", "d", "--addr", "a:1"], "--join"),
            (&["up", "--keyspace", "users"], "keyspace create"),
        ] {
            let error = line(args).unwrap_err();
            assert!(error.exit_code() == 2 && error.to_string().contains(expected), "{args:?}: {error}");
        }
        assert!(line(&["up", "--timeout", "1s", "--output", "json"]).is_ok());
        let help = line(&["up", "--help"]).unwrap_err().to_string();
        assert!(!help.contains("--addr") && !help.contains("--timeout") && help.contains("--output"), "{help}");
        assert!(line(&["get", "--help"]).unwrap_err().to_string().contains("--addr"));
    }

    /// Collects the help of a command and its subcommands, for a terminal of 80 columns.
    fn collect_help(command: clap::Command, texts: &mut Vec<(String, String)>) {
        let mut command = command.term_width(80);
        let name = command.get_name().to_owned();
        texts.push((name.clone(), command.render_help().to_string()));
        texts.push((name, command.render_long_help().to_string()));
        for subcommand in command.get_subcommands().filter(|subcommand| subcommand.get_name() != "help") {
            collect_help(subcommand.clone(), texts);
        }
    }

    #[test]
    fn help_fits_80_columns_and_lists_used_options() {
        let mut full_command = command();
        full_command.build();
        let mut all = Vec::new();
        collect_help(full_command, &mut all);
        assert!(all.len() > 2 * 23, "the help of nested subcommands is missing");
        for (name, help) in &all {
            let long = help.lines().find(|line| line.chars().count() > 80);
            assert_eq!(long, None, "{name}");
        }
        let shows = |name: &str, option: &str| {
            let mut of_command = all.iter().filter(|(command, _)| command == name);
            of_command.all(|(_, help)| help.contains(&format!("--{option} ")))
        };
        for (name, option, is_shown) in [
            ("get", "consistency", true),
            ("get", "addr", true),
            ("put", "consistency", false),
            ("status", "keyspace", false),
            ("create", "addr", true),
            ("create", "token", false),
            ("up", "addr", false),
            ("up", "output", true),
            ("completion", "output", false),
        ] {
            assert_eq!(shows(name, option), is_shown, "{name} --{option}");
        }
        assert!(ROW_COMMANDS.iter().all(|name| command().find_subcommand(name).is_some()));
    }

    #[test]
    fn json_output_is_detected_in_invalid_arguments() {
        let is_json = |line: &str| wants_json(&line.split(' ').map(OsString::from).collect::<Vec<_>>());
        assert!(is_json("shkv get --output json") && is_json("shkv --output=json fly"));
        assert!(!is_json("shkv get --output text"));
    }
}
