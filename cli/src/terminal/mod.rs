//! Input and output that all commands share: messages, exit codes, tables, the log, the prompt and manual pages.

pub mod escapes;
pub mod log;
pub mod man;
pub mod outcome;
pub mod output;
pub mod prompt;
pub mod sizes;
pub mod terminal_table;
pub mod waiting;
pub mod words;
