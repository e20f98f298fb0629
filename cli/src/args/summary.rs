//! Output of `help`: all commands on one screen. `--help` lists every option.

/// Commands, grouped by purpose.
const GROUPS: [(&str, &str); 8] = [
    ("a row", "put get del incr append expire"),
    ("several rows", "txn range count watch load"),
    ("keyspaces", "keyspace"),
    ("state of the cluster", "status top nodes shards ping"),
    ("changes of the cluster", "add rm drain transfer cluster"),
    ("backup", "backup restore recover"),
    ("access to a closed cluster", "secret access"),
    ("start servers, and the rest", "up serve node balancer prompt hashing completion"),
];

pub fn summary() -> String {
    let groups: String = GROUPS.iter().map(|(title, commands)| format!("  {title:<28}{commands}\n")).collect();
    format!(
        "{groups}\nFor example: `put city/zagreb HR`, `get city/zagreb`, `range --prefix city/`.\n\
         `help COMMAND` explains a command; `--help` lists all of their options.\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_fits_a_screen_and_names_every_command() {
        let text = summary();
        assert!(text.lines().count() <= 23 && text.lines().all(|line| line.chars().count() <= 80), "{text}");
        let mut named: Vec<&str> = GROUPS.iter().flat_map(|(_, commands)| commands.split(' ')).collect();
        let full_command = super::super::command();
        let mut all: Vec<&str> =
            full_command.get_subcommands().filter(|one| !one.is_hide_set()).map(|one| one.get_name()).collect();
        named.sort_unstable();
        all.sort_unstable();
        assert_eq!(named, all);
    }
}
