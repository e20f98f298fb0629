//! Outcomes of commands: error messages and exit codes.

use crate::args::Output;
use crate::terminal::log;
use serde_json::{Value, json};
use shkv_client::{Error, RefusalCode};
use std::process::ExitCode;

/// The row does not exist.
pub const EXIT_NOT_FOUND: u8 = 1;
/// Wrong usage, or refused: a retry would fail, too.
pub const EXIT_REFUSED: u8 = 2;
/// Not executed; a retry may succeed.
pub const EXIT_UNAVAILABLE: u8 = 3;
/// The write may or may not have been executed.
pub const EXIT_UNKNOWN: u8 = 4;
/// Not executed, because a condition does not hold.
pub const EXIT_CONDITION: u8 = 5;
/// What shells report for a process that SIGINT has ended.
const EXIT_INTERRUPTED: u8 = 130;

/// Text of the help about exit codes.
pub const EXIT_CODES: &str = "Exit codes:
  0  done, or found
  1  not found
  2  wrong usage, or refused: trying again does not help
  3  unavailable: certainly not done; it can be tried again
  4  unknown: it may have been done
  5  a condition does not hold: nothing was done";

/// Outcome of a successful command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The command was executed, or the row found.
    Done,
    /// The row does not exist.
    NotFound,
    /// Another program was run, and has ended with this code.
    Exit(u8),
    /// Another program was run, and SIGINT has ended it.
    Interrupted,
}

/// Why a command failed.
#[derive(Debug)]
pub enum CliError {
    /// An error of the client library.
    Client(Error),
    /// An error of the client library, with a text that fits the command better.
    Explained(Error, String),
    /// The range that the operation with this index checks has changed.
    RangeChanged(u32),
    /// No server accepts connections at any of the addresses.
    NoServer(String),
    /// The arguments or the input are invalid.
    Usage(String),
    /// A local failure, such as a file, a port or a directory that cannot be used.
    Failed(String),
    /// The storage of a backup does not respond.
    Unavailable(String),
    /// A running server has failed.
    Stopped(String),
    /// The change was started, and continues in the background.
    InProgress(String),
    /// Standard output cannot be written.
    Output(String),
    /// The command succeeded, but its result could not be printed. The message says both.
    NotPrinted(String),
    /// The reader of standard output has closed it. The command ends without a message.
    ClosedPipe,
    /// A command in a file has failed.
    AtLine(u64, Box<Self>),
}

impl From<Error> for CliError {
    fn from(error: Error) -> Self {
        Self::Client(error)
    }
}

impl CliError {
    /// Converts an error from connecting. Adds advice if the connection was refused.
    pub fn of_connecting(error: Error) -> Self {
        // A starting member can quote the same error, but not directly after an address.
        let is_refused = |text: &str| {
            text.split_once(": ").is_some_and(|(_, cause)| cause.starts_with("Connection refused (os error"))
        };
        match error {
            Error::Unavailable { text } if is_refused(&text) => Self::NoServer(format!(
                "no server listens there ({text}); start a cluster with `shkv up`, or set its address with --addr or SHKV_ADDR"
            )),
            error => Self::Client(error),
        }
    }

    /// Converts an error of writing to standard output.
    pub fn of_output(error: &std::io::Error) -> Self {
        if error.kind() == std::io::ErrorKind::BrokenPipe {
            Self::ClosedPipe
        } else {
            Self::Output(format!("cannot write to standard output: {error}"))
        }
    }

    /// Converts the error of a command that has already had an effect, so that it does not claim the opposite.
    pub fn after_effect(self) -> Self {
        match self {
            Self::Client(Error::Unavailable { text }) | Self::NoServer(text) | Self::Unavailable(text) => {
                Self::Client(Error::Unknown { text: format!("it stopped before its end: {text}") })
            }
            error => error,
        }
    }

    /// Adds the number of the line in a file of commands.
    pub fn at_line(self, number: u64) -> Self {
        Self::AtLine(number, Box::new(self))
    }

    fn exit_code(&self) -> u8 {
        match self {
            Self::AtLine(_, error) => error.exit_code(),
            Self::Explained(error, _) => Self::Client(error.clone()).exit_code(),
            Self::Client(Error::Refused { .. }) | Self::Usage(_) | Self::Failed(_) | Self::Output(_) => EXIT_REFUSED,
            Self::Client(Error::Condition { .. }) | Self::RangeChanged(_) => EXIT_CONDITION,
            Self::Client(Error::Unavailable { .. }) | Self::NoServer(_) | Self::Unavailable(_) | Self::Stopped(_) => {
                EXIT_UNAVAILABLE
            }
            Self::Client(Error::Unknown { .. }) | Self::InProgress(_) => EXIT_UNKNOWN,
            Self::NotPrinted(_) | Self::ClosedPipe => 0,
        }
    }

    fn kind(&self) -> &'static str {
        match self {
            Self::AtLine(_, error) => error.kind(),
            Self::Explained(error, _) => Self::Client(error.clone()).kind(),
            Self::Client(Error::Refused { .. }) => "refused",
            Self::Client(Error::Condition { .. }) | Self::RangeChanged(_) => "condition",
            Self::Client(Error::Unavailable { .. }) | Self::NoServer(_) | Self::Unavailable(_) => "unavailable",
            Self::Client(Error::Unknown { .. }) | Self::InProgress(_) => "unknown",
            Self::Usage(_) => "usage",
            Self::Failed(_) | Self::Output(_) => "failed",
            Self::NotPrinted(_) => "untold",
            Self::Stopped(_) => "stopped",
            Self::ClosedPipe => "closed_pipe",
        }
    }

    /// Returns the message for the operator.
    pub fn text(&self) -> String {
        match self {
            Self::AtLine(number, error) => format!("line {number}: {}", error.text()),
            Self::Client(error) => error.to_string(),
            Self::RangeChanged(operation) => {
                format!("operation {operation}: {}", shkv_server::range_token::RANGE_CHANGED)
            }
            Self::NoServer(text) | Self::Explained(_, text) => text.clone(),
            Self::Usage(text)
            | Self::Failed(text)
            | Self::Unavailable(text)
            | Self::Stopped(text)
            | Self::InProgress(text)
            | Self::Output(text)
            | Self::NotPrinted(text) => text.clone(),
            Self::ClosedPipe => String::new(),
        }
    }

    fn to_json(&self) -> Value {
        let code = match self {
            Self::AtLine(number, error) => {
                let mut json_at_line = error.to_json();
                json_at_line["error"]["line"] = json!(number);
                return json_at_line;
            }
            Self::Client(error) | Self::Explained(error, _) => error.code().map(code_name),
            Self::NoServer(_)
            | Self::RangeChanged(_)
            | Self::Usage(_)
            | Self::Failed(_)
            | Self::Unavailable(_)
            | Self::Stopped(_)
            | Self::InProgress(_)
            | Self::Output(_)
            | Self::NotPrinted(_)
            | Self::ClosedPipe => None,
        };
        let mut json = json!({"error": {"kind": self.kind(), "code": code, "text": self.text()}});
        if let Self::Client(Error::Condition { operation, version })
        | Self::Explained(Error::Condition { operation, version }, _) = self
        {
            json["error"]["operation"] = json!(operation);
            json["error"]["version"] = json!(version);
        }
        if let Self::RangeChanged(operation) = self {
            json["error"]["operation"] = json!(operation);
            json["error"]["version"] = Value::Null;
        }
        json
    }
}

/// Returns the name of a refusal code in JSON.
pub fn code_name(code: RefusalCode) -> &'static str {
    match code {
        RefusalCode::Malformed => "malformed",
        RefusalCode::KeyEmpty => "key_empty",
        RefusalCode::KeyTooLarge => "key_too_large",
        RefusalCode::ValueTooLarge => "value_too_large",
        RefusalCode::BatchLimits => "batch_limits",
        RefusalCode::UnknownKeyspace => "unknown_keyspace",
        RefusalCode::WrongCluster => "wrong_cluster",
        RefusalCode::Version => "version",
        RefusalCode::NotAllowed => "not_allowed",
        RefusalCode::DiskFull => "disk_full",
        RefusalCode::NotBootstrapped => "not_bootstrapped",
        RefusalCode::Conflict => "conflict",
        RefusalCode::NotFound => "not_found",
        RefusalCode::Exists => "exists",
        RefusalCode::WouldLose => "would_lose",
        RefusalCode::Retired => "retired",
        RefusalCode::Unsupported => "unsupported",
        RefusalCode::Forgotten => "forgotten",
    }
}

/// Prints a warning to standard error.
pub fn warn(format: Output, text: &str) {
    match format {
        Output::Text => log::write_line(&format!("shkv: {text}")),
        Output::Json | Output::Jsonl => log::write_line(&json!({"warning": {"text": text}}).to_string()),
    }
}

/// Prints the error, if the command failed, and returns the exit code.
pub fn report(result: Result<Outcome, CliError>, format: Output) -> ExitCode {
    let error = match result {
        Ok(Outcome::Done) => return ExitCode::SUCCESS,
        Ok(Outcome::NotFound) => return ExitCode::from(EXIT_NOT_FOUND),
        Ok(Outcome::Exit(code)) => return ExitCode::from(code),
        Ok(Outcome::Interrupted) => return ExitCode::from(EXIT_INTERRUPTED),
        Err(error) => error,
    };
    print_error(&error, format);
    ExitCode::from(error.exit_code())
}

/// Prints an error to standard error.
pub fn print_error(error: &CliError, format: Output) {
    match (error, format) {
        (CliError::ClosedPipe, _) => {}
        (CliError::NotPrinted(text), format) => warn(format, text),
        (_, Output::Text) => log::write_line(&format!("shkv: {}", error.text())),
        (_, Output::Json | Output::Jsonl) => log::write_line(&error.to_json().to_string()),
    }
}

/// Prints a usage error as JSON, and returns the exit code.
pub fn report_usage(text: &str) -> ExitCode {
    report(Err(CliError::Usage(text.trim().to_owned())), Output::Json)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_outcome_has_its_own_exit_code() {
        let code = |error| CliError::Client(error).exit_code();
        assert_eq!(code(Error::Refused { code: RefusalCode::DiskFull, text: "x".into() }), 2);
        assert_eq!(code(Error::Unavailable { text: "x".into() }), 3);
        assert_eq!(code(Error::Unknown { text: "x".into() }), 4);
        assert_eq!(code(Error::Condition { operation: 0, version: None }), 5);
        assert_eq!(CliError::Usage("x".into()).exit_code(), 2);
        assert_eq!(CliError::Unavailable("x".into()).exit_code(), 3);
        assert_eq!(CliError::ClosedPipe.exit_code(), 0);
    }

    #[test]
    fn json_error_has_kind_code_and_text() {
        let refused = CliError::Client(Error::Refused { code: RefusalCode::KeyTooLarge, text: "too long".into() });
        let expected = r#"{"error":{"code":"key_too_large","kind":"refused","text":"too long"}}"#;
        assert_eq!(refused.to_json().to_string(), expected);
    }

    #[test]
    fn condition_error_has_operation_and_version() {
        let json = CliError::Client(Error::Condition { operation: 2, version: Some(7) }).to_json();
        assert_eq!((&json["error"]["operation"], &json["error"]["version"]), (&json!(2), &json!(7)));
    }

    #[test]
    fn refused_connection_has_advice() {
        let text = "127.0.0.1:7400: Connection refused (os error 111)".to_owned();
        let json = CliError::of_connecting(Error::Unavailable { text }).text();
        assert!(json.contains("shkv up") && json.contains("127.0.0.1:7400") && json.contains("SHKV_ADDR"), "{json}");
        let text = "the balancer is looking for its cluster: it waits for b:1 (Connection refused (os error 111))";
        assert!(matches!(CliError::of_connecting(Error::Unavailable { text: text.into() }), CliError::Client(_)));
    }
}
