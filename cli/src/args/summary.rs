//! The commands by group: on one screen for `help`, and each with its description for `--help`.

use std::fmt::Write;

/// Maximum length of a line of the help.
const COLUMNS_MAX: usize = 80;
/// Column at which the description of a command starts in `--help`.
const DESCRIPTION_COLUMN: usize = 14;

/// Commands, grouped by purpose.
const GROUPS: [(&str, &str); 8] = [
    ("a row", "put get del incr append expire lock"),
    ("several rows", "txn range count snapshot watch load"),
    ("keyspaces", "keyspace"),
    ("state of the cluster", "status top nodes shards ping"),
    ("changes of the cluster", "add rm drain transfer cluster"),
    ("backup and migration", "backup restore recover migrate"),
    ("access to a closed cluster", "secret access"),
    ("start servers, and the rest", "up serve node balancer prompt hashing completion"),
];

/// Returns the output of `help`.
pub fn summary() -> String {
    let groups: String = GROUPS.iter().map(|(title, commands)| format!("  {title:<28}{commands}\n")).collect();
    format!(
        "{groups}\nFor example: `put city/zagreb HR`, `get city/zagreb`, `range --prefix city/`.\n\
         `help COMMAND` explains a command; `--help` describes all of them.\n"
    )
}

/// Returns clap's template for the help of `shkv` itself. Its default template cannot group commands.
pub fn help_template(shkv: &clap::Command) -> String {
    let style = shkv.get_styles().get_header();
    let mut groups = String::new();
    for (title, names) in GROUPS {
        let (initial, rest) = title.split_at(1);
        writeln!(groups, "{style}{}{rest}:{style:#}", initial.to_uppercase()).expect("a string can grow");
        groups.extend(names.split(' ').filter_map(|name| shkv.find_subcommand(name)).map(described));
        groups.push('\n');
    }
    let usage = "{about-with-newline}\n{usage-heading} {usage}";
    format!("{usage}\n\n{groups}{style}Options:{style:#}\n{{options}}{{after-help}}")
}

/// Returns the name of a command and its description, wrapped at [`COLUMNS_MAX`].
fn described(command: &clap::Command) -> String {
    let mut description = command.get_about().map(ToString::to_string).unwrap_or_default();
    description.extend(command.get_visible_aliases().map(|alias| format!(" [alias: {alias}]")));
    let mut lines = String::new();
    let mut line = format!("  {}", command.get_name());
    for word in description.split(' ') {
        if line.len() + 1 + word.len() > COLUMNS_MAX {
            lines += &std::mem::take(&mut line);
            lines.push('\n');
        }
        line = format!("{line:<0$} {word}", DESCRIPTION_COLUMN - 1);
    }
    lines + &line + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_fits_a_screen() {
        let text = summary();
        assert!(text.lines().count() <= 23 && text.lines().all(|line| line.chars().count() <= COLUMNS_MAX), "{text}");
    }

    #[test]
    fn long_help_lists_commands_by_group() {
        let help = super::super::command().render_long_help().to_string();
        for (title, names) in GROUPS {
            let is_group = |part: &&str| part.to_lowercase().starts_with(&format!("{title}:\n"));
            let group = help.split("\n\n").find(is_group).unwrap();
            let first_words = group.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
            let listed: Vec<&str> = first_words.filter(|word| !word.is_empty()).collect();
            assert_eq!(listed.join(" "), names, "{help}");
        }
    }

    #[test]
    fn reference_page_names_every_command() {
        let page = include_str!("../../../docs/reference/command-line.md");
        for name in GROUPS.iter().flat_map(|(_, names)| names.split(' ')) {
            assert!(page.contains(&format!("`{name}`")) || page.contains(&format!("| `{name} ")), "{name}");
        }
    }

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let mut named: Vec<&str> = GROUPS.iter().flat_map(|(_, commands)| commands.split(' ')).collect();
        let full_command = super::super::command();
        let mut all: Vec<&str> =
            full_command.get_subcommands().filter(|one| !one.is_hide_set()).map(|one| one.get_name()).collect();
        named.sort_unstable();
        all.sort_unstable();
        assert_eq!(named, all);
    }
}
