//! Records the commands of a listener: for `INFO commandstats` and `errorstats`, for metrics, and for `SLOWLOG`.

mod call;
mod counters;
mod recorder;
mod slow_log;

pub(crate) use call::{Call, Origin};
pub(crate) use counters::CommandCounters;
pub(crate) use recorder::Recorder;
pub(crate) use slow_log::SlowLog;
