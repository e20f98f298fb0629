//! The processes of a job: the command and its descendants, as Linux's `/proc` lists them.
//!
//! A daemon leaves the job. That is a process that has a session of its own and has lost its parent, such as an
//! `ssh-agent`, unless the job was sent a signal while it still belonged to it.

use rustix::process::{Pid, Signal, getpid, kill_process};
use std::collections::BTreeSet;

/// Identifies a process although ids are reused: its id, and its start time.
type ProcessId = (i32, u64);

/// A running process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Process {
    id: ProcessId,
    parent: i32,
    group: i32,
    session: i32,
}

/// The processes of a job that get a signal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Recipients {
    All,
    /// Only the first process.
    Command,
    /// The processes that have left the process group of `shkv lock`.
    OtherGroups,
}

/// The job of this process, which adopts its orphans.
#[derive(Debug)]
pub(super) struct Job {
    /// The command itself, until it was waited for.
    first: Option<Pid>,
    /// The process group in which the command was started.
    group: Option<i32>,
    /// The processes that belonged to the job when it was last sent a signal.
    signalled: BTreeSet<ProcessId>,
}

impl Job {
    /// Creates the job of a command that was started in the process group of this process.
    pub(super) fn new(first: Pid) -> Self {
        let group = read_process(getpid().as_raw_pid()).map(|process| process.group);
        Self { first: Some(first), group, signalled: BTreeSet::new() }
    }

    /// Records that a process was waited for. Returns whether it is the command.
    pub(super) fn note_end(&mut self, process: Pid) -> bool {
        self.first.take_if(|first| *first == process).is_some()
    }

    /// Returns the ids of the processes.
    pub(super) fn processes(&self) -> Vec<i32> {
        // A process may start a child and end while the list is read. It stays in the list until it is waited for.
        self.members(getpid().as_raw_pid(), &all_processes()).iter().map(|process| process.id.0).collect()
    }

    /// Sends a signal, to parents first, so that a script starts no next command. Continues stopped processes.
    pub(super) fn send(&mut self, signal: Signal, recipients: Recipients) {
        let mut processes = Vec::from_iter(self.first.filter(|_| recipients != Recipients::OtherGroups));
        if recipients != Recipients::Command {
            let members = self.members(getpid().as_raw_pid(), &all_processes());
            let selected = members.iter().filter(|process| match recipients {
                Recipients::OtherGroups => Some(process.group) != self.group,
                Recipients::All | Recipients::Command => process.id.0 != Pid::as_raw(self.first),
            });
            processes.extend(selected.filter_map(|process| Pid::from_raw(process.id.0)));
            self.signalled = members.iter().map(|process| process.id).collect();
        }
        for process in processes {
            // It may have ended just now, or belong to another user.
            let _ = kill_process(process, signal);
            let _ = kill_process(process, Signal::CONT);
        }
    }

    /// Returns the processes of the job of the process `supervisor`, each before its children.
    fn members(&self, supervisor: i32, all: &[Process]) -> Vec<Process> {
        let session = all.iter().find(|process| process.id.0 == supervisor).map(|process| process.session);
        let children = |parent: i32| all.iter().copied().filter(move |process| process.parent == parent);
        let stays = |process: &Process| {
            Some(process.session) == session
                || process.id.0 == Pid::as_raw(self.first)
                || self.signalled.contains(&process.id)
        };
        let mut members: Vec<Process> = children(supervisor).filter(stays).collect();
        let mut next = 0;
        // The list is not from one moment, so it could have a cycle.
        while let Some(parent) = members.get(next).filter(|_| next < all.len()) {
            members.extend(children(parent.id.0));
            next += 1;
        }
        members
    }
}

fn read_process(id: i32) -> Option<Process> {
    parse_stat(id, &String::from_utf8_lossy(&std::fs::read(format!("/proc/{id}/stat")).ok()?))
}

fn all_processes() -> Vec<Process> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| read_process(entry.file_name().to_str()?.parse().ok()?)).collect()
}

/// Parses `/proc/ID/stat`. The name in its parentheses may contain anything.
fn parse_stat(id: i32, stat: &str) -> Option<Process> {
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let started = fields.get(19)?.parse().ok()?;
    let [parent, group, session] = [1, 2, 3].map(|at| fields[at].parse().ok());
    Some(Process { id: (id, started), parent: parent?, group: group?, session: session? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_of_a_process_may_contain_parentheses() {
        let stat = "7 (a) S 1 (b) R 5 6 4 0 -1 4194304 80 0 0 0 0 0 0 0 20 0 1 0 9001 5";
        assert_eq!(parse_stat(7, stat), Some(Process { id: (7, 9001), parent: 5, group: 6, session: 4 }));
    }

    #[test]
    fn daemon_leaves_the_job_unless_it_was_signalled() {
        let process = |id, parent, session| Process { id: (id, 0), parent, group: 1, session };
        // 11 is the command, 12 its child in another session, 13 an orphan, 14 a daemon with the child 15.
        let all = [(10, 1, 1), (11, 10, 1), (12, 11, 12), (13, 10, 1), (14, 10, 14), (15, 14, 14), (16, 1, 1)];
        let all = all.map(|(id, parent, session)| process(id, parent, session));
        let mut job = Job::new(Pid::from_raw(11).unwrap());
        let ids = |job: &Job| job.members(10, &all).into_iter().map(|process| process.id.0).collect::<Vec<_>>();
        assert_eq!(ids(&job), [11, 13, 12]);
        job.signalled.insert((14, 0));
        assert_eq!(ids(&job), [11, 13, 14, 12, 15]);
    }
}
