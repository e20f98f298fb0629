//! `prompt`, or `shkv` without arguments in a terminal: an interactive prompt for the same commands, with history, hints and
//! completion.

use crate::args::{self, Cli, Command, Global, Output};
use crate::connection::connect_to_cluster;
use crate::terminal::outcome::{self, CliError, Outcome};
use crate::terminal::waiting::IS_IN_PROMPT;
use crate::terminal::words::{self, SplitError};
use clap::ValueEnum;
use clap::builder::PossibleValue;
use rustyline::completion::{Completer, Pair};
use rustyline::error::ReadlineError;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::history::FileHistory;
use rustyline::validate::Validator;
use rustyline::{CompletionType, Config, Context, Editor, Helper};
use shkv_client::{Client, Error};
use std::ffi::OsString;
use std::future::Future;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::pin::Pin;
use std::time::Duration;
use tokio::runtime::Handle;

/// Maximum time that the completion of keys may take.
const KEYS_TIME_MAX: Duration = Duration::from_millis(700);
/// Maximum number of keys that are offered for completion.
const KEYS_MAX: usize = 50;
/// Maximum number of lines in the history.
const HISTORY_MAX: usize = 2_000;
/// Commands that the prompt handles itself.
const PROMPT_COMMANDS: [&str; 4] = ["help", "use", "exit", "quit"];
/// Commands whose first argument is a key.
const KEY_COMMANDS: [&str; 10] = ["get", "put", "set", "del", "delete", "incr", "append", "expire", "range", "scan"];

/// Runs one command.
pub type RunCommand = fn(Cli) -> Pin<Box<dyn Future<Output = Result<Outcome, CliError>>>>;

/// A parsed line.
enum PromptLine {
    Nothing,
    End,
    /// Print the summary of all commands.
    Help,
    /// Change the keyspace for later commands.
    Use(String),
    /// Run a command with these arguments.
    Command(Vec<OsString>),
}

/// Runs the command `prompt`: reads lines, and executes each with `run`.
pub async fn run(global: &Global, run: RunCommand) -> Result<Outcome, CliError> {
    let client = connect_to_cluster(global).await.map_err(|failure| match failure {
        // A user who runs the program without arguments may not know its commands.
        CliError::NoServer(text) => CliError::NoServer(format!("{text}; `shkv --help` lists all commands")),
        failure => failure,
    })?;
    let is_interactive = std::io::stdin().is_terminal();
    if is_interactive && global.output == Output::Text {
        let names = keyspaces(&client).join(", ");
        println!("Connected to cluster {}, with keyspaces: {names}.", client.cluster());
        println!("`help` lists the commands, Tab completes commands and keys, Ctrl-D ends the prompt.");
    }
    let config = Config::builder().completion_type(CompletionType::List).history_ignore_space(true);
    let config = config.max_history_size(HISTORY_MAX).map_err(prompt_error)?.build();
    let mut editor: Editor<LineHelper, FileHistory> = Editor::with_config(config).map_err(prompt_error)?;
    let history = history_file().filter(|_| is_interactive);
    if let Some(file) = &history {
        let _ = editor.load_history(file); // missing on the first run
    }
    let mut keyspace = global.keyspace.clone();
    editor.set_helper(Some(LineHelper {
        client: client.clone(),
        keyspace: keyspace.clone(),
        runtime: Handle::current(),
    }));
    let mut last = Outcome::Done;
    'lines: for number in 1.. {
        let prompt = format!("{keyspace}> ");
        let text = match tokio::task::block_in_place(|| editor.readline(&prompt)) {
            Ok(text) => text,
            Err(ReadlineError::Interrupted) => continue, // Ctrl-C discards the line only
            Err(ReadlineError::Eof) => break,
            Err(error) if is_interactive => return Err(prompt_error(error)),
            Err(error) => return Err(CliError::Usage(format!("{error}; commands must be UTF-8")).at_line(number)),
        };
        for line in commands_in(text.strip_prefix('\u{feff}').unwrap_or(&text)) {
            let _ = editor.add_history_entry(line); // failure loses only the history
            let result = match parse_line(line) {
                Ok(PromptLine::Nothing) => continue,
                Ok(PromptLine::End) => break 'lines,
                Ok(PromptLine::Help) => {
                    print!("{}", args::summary());
                    continue;
                }
                Ok(PromptLine::Use(name)) => match exists(&client, &name).await {
                    Ok(()) => {
                        if let Some(helper) = editor.helper_mut() {
                            helper.keyspace.clone_from(&name);
                        }
                        keyspace = name;
                        Ok(Outcome::Done)
                    }
                    Err(error) => Err(error.into()),
                },
                Ok(PromptLine::Command(args)) => tokio::select! { // an interrupted command may have been executed
                    result = IS_IN_PROMPT.scope((), command(global, &keyspace, args, run)) => result,
                    () = interruption() => {
                        let interrupted = CliError::Failed("interrupted; the command may have been executed".into());
                        if !is_interactive {
                            return Err(interrupted.at_line(number));
                        }
                        let _exit_code = outcome::report(Err(interrupted), global.output);
                        continue 'lines; // and skips the rest of pasted lines
                    }
                },
                Err(text) => Err(CliError::Usage(text)),
            };
            last = match result {
                Ok(Outcome::Interrupted) if !is_interactive => return result,
                Ok(outcome) => outcome,
                Err(error) if is_interactive || matches!(error, CliError::ClosedPipe | CliError::NotPrinted(_)) => {
                    let _exit_code = outcome::report(Err(error), global.output);
                    Outcome::Done
                }
                Err(error) => return Err(error.at_line(number)), // a script stops at its first error
            };
        }
    }
    if let Some(file) = &history {
        let _ = editor.save_history(file); // failure loses only the history
    }
    Ok(last)
}

/// Waits for a Ctrl-C that is not meant for the job of a lock.
async fn interruption() {
    while tokio::signal::ctrl_c().await.is_ok() && crate::rows::lock::has_job() {}
}

/// Splits text into its lines, except within quotes. A terminal returns several pasted lines at once.
fn commands_in(text: &str) -> Vec<&str> {
    let (mut lines, mut start) = (Vec::new(), 0);
    for (end, _) in text.match_indices('\n').chain([(text.len(), "")]) {
        let line = &text[start..end];
        if words::split(line) != Err(SplitError::Incomplete) {
            lines.push(line);
            start = end + 1;
        }
    }
    lines.extend(text.get(start..)); // a quotation mark is missing
    lines
}

fn prompt_error(error: impl std::fmt::Display) -> CliError {
    CliError::Failed(format!("the prompt does not work here: {error}"))
}

/// Returns the file of the history. Lines may contain values; rustyline makes the file readable only by its owner.
fn history_file() -> Option<PathBuf> {
    let home = || Some(PathBuf::from(std::env::var_os("HOME")?).join(".local/state"));
    let folder = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    let folder = folder.or_else(home)?.join("shkv");
    std::fs::create_dir_all(&folder).ok()?;
    Some(folder.join("history"))
}

/// Parses a line. A leading `shkv` is ignored, so that lines of scripts can be pasted.
fn parse_line(line: &str) -> Result<PromptLine, String> {
    let args = words::split(line).map_err(SplitError::text)?;
    let args: Vec<&str> = args.iter().map(String::as_str).skip_while(|arg| *arg == "shkv").collect();
    Ok(match args[..] {
        [] => PromptLine::Nothing,
        ["exit" | "quit" | "\\q"] => PromptLine::End,
        ["use" | "\\c", name] => PromptLine::Use(name.to_owned()),
        ["use" | "\\c", ..] => return Err("expected `use KEYSPACE`".into()),
        ["help" | "?" | "\\?"] => PromptLine::Help,
        ["help", command, ..] => PromptLine::Command(vec![command.into(), "--help".into()]),
        _ => PromptLine::Command(args.iter().map(OsString::from).collect()),
    })
}

/// Returns the options that the prompt was started with, for each of its commands. Options of the command itself take precedence.
fn options_of(global: &Global, keyspace: Option<&str>) -> Vec<OsString> {
    let name = |value: Option<PossibleValue>| value.map_or_else(String::new, |value| value.get_name().to_owned());
    let mut all: Vec<OsString> = vec![
        format!("--addr={}", global.addr.join(",")).into(),
        format!("--timeout={}", humantime::format_duration(global.timeout)).into(),
        format!("--output={}", name(global.output_option.to_possible_value())).into(),
        format!("--consistency={}", name(global.consistency.to_possible_value())).into(),
    ];
    all.extend(keyspace.map(|name| format!("--keyspace={name}").into()));
    all.extend(global.through_balancer.then(|| "--through-balancer".into()));
    let file = |name: &str, file: &Option<PathBuf>| {
        file.iter().flat_map(|file| [name.into(), file.as_os_str().to_owned()]).collect::<Vec<OsString>>()
    };
    all.extend(file("--secret-file", &global.secret_file));
    all.extend(file("--access-token-file", &global.access_token_file));
    all
}

/// Runs a command.
async fn command(global: &Global, keyspace: &str, args: Vec<OsString>, run: RunCommand) -> Result<Outcome, CliError> {
    let mut all = vec![OsString::from("shkv")];
    // Backup commands cover all keyspaces, so they do not get the prompt's keyspace.
    let commands = args::command();
    let name = args.iter().find_map(|arg| commands.find_subcommand(arg)).map(clap::Command::get_name);
    let is_backup = name.is_some_and(|name| ["backup", "restore", "recover"].contains(&name));
    all.extend(options_of(global, if is_backup { None } else { Some(keyspace) }));
    all.extend(args);
    let cli = match args::parse_line(&all) {
        Ok(mut cli) => {
            cli.global.in_prompt = true;
            cli
        }
        Err(error) if error.exit_code() == 0 => {
            error.print().map_err(|error| CliError::of_output(&error))?;
            return Ok(Outcome::Done);
        }
        Err(error) => {
            return Err(CliError::Usage(error.render().to_string().trim_start_matches("error: ").trim().into()));
        }
    };
    if cli.command.serves() || matches!(cli.command, Command::Prompt) {
        return Err(CliError::Usage("start servers from a shell: leave the prompt with Ctrl-D".into()));
    }
    run(cli).await
}

/// Refreshes the map, and checks that a keyspace exists.
async fn exists(client: &Client, name: &str) -> Result<(), Error> {
    client.newest_map().await?;
    client.keyspace(name).await.map(drop)
}

fn keyspaces(client: &Client) -> Vec<String> {
    let map = tokio::task::block_in_place(|| Handle::current().block_on(client.newest_map()));
    map.map_or_else(|_| vec![], |map| map.keyspaces.iter().map(|keyspace| keyspace.name.clone()).collect())
}

/// Completion and hints.
struct LineHelper {
    client: Client,
    keyspace: String,
    runtime: Handle,
}

impl LineHelper {
    /// Returns keys with a prefix, quoted for the command line.
    fn keys(&self, start: &str) -> Vec<String> {
        let request = async {
            let keyspace = self.client.keyspace(&self.keyspace).await.ok()?;
            let range = shkv_client::KeyRange::prefix(start);
            let mut rows = keyspace.scan(range).keys_only().limit(KEYS_MAX as u64).rows();
            let mut keys = Vec::new();
            while let Ok(Some(row)) = rows.next().await {
                let key = std::str::from_utf8(&row.key).ok().filter(|key| !key.contains(char::is_control));
                keys.extend(key.map(|key| match words::split(key) {
                    Ok(words) if words == [key] && !key.contains(['\'', '"', '\\']) => key.to_owned(),
                    _ => format!("'{}'", key.replace('\'', r"'\''")),
                }));
            }
            Some(keys)
        };
        let request = async { tokio::time::timeout(KEYS_TIME_MAX, request).await.ok().flatten() };
        self.runtime.block_on(request).unwrap_or_default()
    }
}

/// Returns the names of all visible commands.
fn commands() -> Vec<String> {
    let command = args::command();
    let names = command.get_subcommands().filter(|command| !command.is_hide_set());
    names.map(|command| command.get_name().to_owned()).chain(PROMPT_COMMANDS.map(str::to_owned)).collect()
}

/// Returns the options of a command that start with `start`.
fn options(name: &str, start: &str) -> Vec<String> {
    let mut command = args::command();
    command.build(); // adds the global options
    let Some(command) = command.find_subcommand(name) else { return vec![] };
    let shown = command.get_arguments().filter(|arg| !arg.is_hide_set()).filter_map(|arg| arg.get_long());
    shown.map(|long| format!("--{long}")).filter(|long| long.starts_with(start)).collect()
}

impl Completer for LineHelper {
    type Candidate = Pair;

    fn complete(&self, line: &str, at: usize, _: &Context<'_>) -> rustyline::Result<(usize, Vec<Pair>)> {
        let typed = &line[..at];
        let word_start = typed.rfind(' ').map_or(0, |space| space + 1);
        let (before, start) = typed.split_at(word_start);
        let args: Vec<&str> = before.split_whitespace().collect();
        let mut candidates: Vec<String> = match args[..] {
            [] => commands().into_iter().filter(|name| name.starts_with(start)).collect(),
            [name, ..] if start.starts_with('-') => options(name, start),
            ["use"] | [.., "--keyspace"] => keyspaces(&self.client),
            [.., "--prefix" | "--start" | "--end"] => self.keys(start),
            [name] if KEY_COMMANDS.contains(&name) => self.keys(start),
            ["get", ..] => self.keys(start),
            _ => vec![],
        };
        candidates.retain(|arg| arg.starts_with(start));
        candidates.sort_unstable();
        Ok((
            word_start,
            candidates.into_iter().map(|arg| Pair { display: arg.clone(), replacement: arg + " " }).collect(),
        ))
    }
}

/// Returns the names of required arguments that are still missing.
fn hint(line: &str) -> Option<String> {
    let (name, rest) = line.split_once(' ')?;
    let command = args::command();
    let command = command.find_subcommand(name)?;
    let arg_count = rest.split_whitespace().count();
    let missing = command.get_positionals().skip(arg_count).filter(|arg| arg.is_required_set());
    let missing: Vec<String> = missing.map(|arg| arg.get_id().as_str().to_uppercase()).collect();
    (!missing.is_empty() && (rest.is_empty() || line.ends_with(' '))).then(|| missing.join(" "))
}

impl Hinter for LineHelper {
    type Hint = String;

    fn hint(&self, line: &str, at: usize, _: &Context<'_>) -> Option<String> {
        hint(line).filter(|_| at == line.len())
    }
}

impl Highlighter for LineHelper {}
impl Validator for LineHelper {}
impl Helper for LineHelper {}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(line: &str) -> Result<Vec<String>, String> {
        match parse_line(line)? {
            PromptLine::Command(args) => Ok(args.iter().map(|arg| arg.to_string_lossy().into_owned()).collect()),
            PromptLine::Nothing => Ok(vec![]),
            PromptLine::End => Err("end".into()),
            PromptLine::Help => Err("help".into()),
            PromptLine::Use(name) => Err(format!("use {name}")),
        }
    }

    #[test]
    fn prompt_splits_lines_like_a_shell() {
        assert_eq!(args(r#"put k "a b" 'c"d'"#).unwrap(), ["put", "k", "a b", "c\"d"]);
        assert_eq!(args("shkv get k").unwrap(), ["get", "k"]);
        assert_eq!(args("help put").unwrap(), ["put", "--help"]);
        assert_eq!((args("  "), args("exit")), (Ok(vec![]), Err("end".into())));
        assert_eq!((args("use users"), args("use").is_err()), (Err("use users".into()), true));
        assert!(args("put k 'a").unwrap_err().contains("quotation"));
    }

    #[test]
    fn pasted_lines_are_split_outside_quotes() {
        assert_eq!(commands_in("put a 1\nput b '2\n3'\nget b\n"), ["put a 1", "put b '2\n3'", "get b", ""]);
        assert_eq!(commands_in("put a \\\n1"), ["put a \\\n1"]);
        assert_eq!(commands_in("get a\nput b 'c\nget a"), ["get a", "put b 'c\nget a"]);
        assert_eq!(commands_in(""), [""]);
    }

    #[test]
    fn hint_lists_missing_arguments() {
        assert_eq!(hint("put "), Some("KEY VALUE".into()));
        assert_eq!(hint("put k "), Some("VALUE".into()));
        assert_eq!((hint("put k v "), hint("put k"), hint("nonsense ")), (None, None, None));
        assert!(options("get", "--cons").contains(&"--consistency".to_owned()));
        assert!(commands().contains(&"put".to_owned()) && !commands().contains(&"man".to_owned()));
    }

    #[tokio::test]
    async fn backup_commands_get_no_keyspace() {
        fn keyspace_of(cli: Cli) -> Pin<Box<dyn Future<Output = Result<Outcome, CliError>>>> {
            Box::pin(async move { Err(CliError::Usage(cli.global.keyspace)) })
        }
        let global = args::parse_line(&["shkv", "nodes"].map(OsString::from)).unwrap().global;
        for (line, expected) in
            [("get k", "users"), ("backup d", "default"), ("restore d", "default"), ("recover d --to b", "default")]
        {
            let args = line.split(' ').map(OsString::from).collect();
            let error = command(&global, "users", args, keyspace_of).await.unwrap_err();
            assert_eq!(error.text(), expected, "{line}");
        }
    }

    #[test]
    fn command_options_override_prompt_options() {
        let line = |args: &[&str]| {
            let cli = args::parse_line(
                &["shkv", "--addr=a:1", "--output=json"]
                    .iter()
                    .map(OsString::from)
                    .chain(["get".into(), "k".into()])
                    .collect::<Vec<_>>(),
            )
            .unwrap();
            let mut all = vec![OsString::from("shkv")];
            all.extend(options_of(&cli.global, Some("users")));
            all.extend(args.iter().map(OsString::from));
            args::parse_line(&all).unwrap().global
        };
        let global = line(&["get", "k"]);
        assert_eq!(
            (&global.addr[..], &global.keyspace[..], global.output),
            (&["a:1".to_owned()][..], "users", Output::Json)
        );
        let global = line(&["get", "k", "--keyspace", "other", "--output", "text"]);
        assert_eq!((&global.keyspace[..], global.output), ("other", Output::Text));
    }
}
