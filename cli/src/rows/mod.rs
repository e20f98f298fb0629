//! Commands that read and write rows, and the format in which rows are printed.

pub mod atomic_ops;
pub mod csv_format;
pub mod delete_many;
mod listed_range;
pub mod lock;
pub mod range;
pub mod row_format;
pub mod single_row;
pub mod snapshot;
pub mod txn;
mod undo;
pub mod watch;
