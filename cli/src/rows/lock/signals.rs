//! The signals that `shkv lock` passes on to its job.

use rustix::process::Signal;
use signal_hook::iterator::exfiltrator::WithOrigin;
use signal_hook::iterator::{Handle, SignalsInfo};
use signal_hook::low_level::siginfo::{Cause, Origin};
use std::io;

/// The signals that programs send to end or to notify a process.
const PASSED_ON: [Signal; 6] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2];

/// Ends the iteration over the signals of a listener.
pub(super) struct CloseOnDrop(pub(super) Handle);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Starts receiving the signals that are passed on, and `others`. A signal that is ignored, as under `nohup`, stays so,
/// because the job would otherwise not inherit that.
pub(super) fn listen(others: &[Signal]) -> io::Result<SignalsInfo<WithOrigin>> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    let is_ignored = |signal: &Signal| mask.is_some_and(|mask| mask >> (signal.as_raw() - 1) & 1 == 1);
    SignalsInfo::new(PASSED_ON.iter().filter(|signal| !is_ignored(signal)).chain(others).map(|signal| signal.as_raw()))
}

/// Returns the signal that the job must get. A terminal has sent Ctrl-C and Ctrl-\ to the job itself, and many programs
/// take a second one as the order to skip their cleanup.
pub(super) fn to_pass_on(origin: &Origin) -> Option<Signal> {
    let signal = PASSED_ON.into_iter().find(|signal| signal.as_raw() == origin.signal)?;
    let is_typed = origin.cause == Cause::Kernel && [Signal::INT, Signal::QUIT].contains(&signal);
    (!is_typed).then_some(signal)
}
