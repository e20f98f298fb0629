//! Rules for the Markdown pages: line length, links, and advice for every failure and alert.

use super::{Source, assert_distinguishes, check, repository_root, rust, sources};

/// Maximum number of characters in a line of prose.
const COLUMNS_MAX: usize = 120;

/// Returns an error for each line of a page that is too long. Tables and code blocks cannot be wrapped, and are exempt.
fn overlong_prose(source: &Source) -> Vec<String> {
    if !source.path.ends_with(".md") {
        return vec![];
    }
    let mut errors = Vec::new();
    let mut in_code = false;
    for (number, line) in (1..).zip(source.text.lines()) {
        if line.trim_start().starts_with("```") {
            in_code = !in_code;
        }
        let columns = line.chars().count();
        if !in_code && !line.starts_with('|') && columns > COLUMNS_MAX {
            errors.push(format!("{}:{number}: {columns} characters; wrap prose at {COLUMNS_MAX}", source.path));
        }
    }
    errors
}

#[test]
fn prose_wraps_at_120_columns() {
    let full = "µ".repeat(COLUMNS_MAX);
    for bad in [format!("{full}.\n"), format!("* {full}\n"), format!("```\ncode\n```\n{full}.\n")] {
        for good in [format!("{full}\n"), format!("| {full} |\n"), format!("```sh\n{full}.\n```\n")] {
            assert_distinguishes(overlong_prose, &rust("a.md", &bad), &rust("a.md", &good));
        }
        assert_distinguishes(overlong_prose, &rust("a.md", &bad), &rust("a.txt", &bad));
    }
    check(overlong_prose);
}

/// Returns the text of a page without code blocks and inline code.
fn prose(text: &str) -> String {
    let outside = text.split("\n```").step_by(2);
    outside.flat_map(|part| part.split('`').step_by(2)).collect::<Vec<_>>().join(" ")
}

/// Returns the anchor of a heading.
fn anchor(heading: &str) -> String {
    let kept = heading.trim().to_lowercase();
    let kept = kept.chars().filter(|c| c.is_alphanumeric() || [' ', '-', '_'].contains(c));
    kept.map(|c| if c == ' ' { '-' } else { c }).collect()
}

/// Returns an error for each link to a missing file or heading.
fn broken_links(page: &Source, sources: &[Source]) -> Vec<String> {
    let text = prose(&page.text);
    let links = text.split("](").skip(1).filter_map(|rest| rest.split_once(')')).map(|(link, _)| link);
    let links = links.filter(|link| !link.contains("://"));
    let folder = page.path.rsplit_once('/').map_or("", |(folder, _)| folder);
    let dead = links.filter(|link| {
        let (path, heading) = link.split_once('#').unwrap_or((link, ""));
        let mut place: Vec<&str> = folder.split('/').filter(|part| !part.is_empty()).collect();
        for part in path.split('/') {
            match part {
                ".." => drop(place.pop()),
                part => place.push(part),
            }
        }
        let place = if path.is_empty() { page.path.clone() } else { place.join("/") };
        let target = sources.iter().find(|source| source.path == place);
        match target {
            Some(target) if !heading.is_empty() => !target
                .text
                .lines()
                .any(|line| line.starts_with('#') && anchor(line.trim_start_matches('#')) == heading),
            Some(_) => false,
            None => !repository_root().join(place).exists(),
        }
    });
    dead.map(|link| format!("{}: broken link {link}", page.path)).collect()
}

#[test]
fn page_links_resolve() {
    let other = || rust("b/README.md", "# B\n## When it's *late*, rest\n");
    let dead = |text: &str| {
        let page = rust("a/README.md", text);
        broken_links(&page, &[rust("a/README.md", "## Here\n"), other()])
    };
    for good in
        ["[x](#here)", "[x](../b/README.md)", "[x](../b/README.md#when-its-late-rest)", "`[x](y)`", "[x](https://x.y)"]
    {
        assert_eq!(dead(good), Vec::<String>::new());
    }
    for bad in ["[x](#there)", "[x](b/README.md)", "[x](../b/README.md#late)", "a\n```\nb\n```\n[x](y.md)"] {
        assert!(!dead(bad).is_empty(), "{bad}");
    }
    let sources = sources();
    let pages = sources.iter().filter(|source| source.path.ends_with(".md"));
    let errors: Vec<String> = pages.flat_map(|page| broken_links(page, &sources)).collect();
    assert!(errors.is_empty(), "\n{}\n", errors.join("\n"));
}

/// Returns the text of a file.
fn text_of<'a>(sources: &'a [Source], path: &str) -> &'a str {
    &sources.iter().find(|source| source.path == path).expect("the file exists").text
}

/// Returns the headings of the third level.
fn subheadings(page: &str) -> Vec<&str> {
    page.lines().filter_map(|line| line.strip_prefix("### ")).collect()
}

/// The start of the heading of each failure in `docs/operate/failures.md`, and the test that follows its advice.
const FAILURES: [(&str, &str); 17] = [
    ("A node stops answering", "replaced_node_never_serves_again"),
    ("A node is lost", "hundred_nodes_recover_from_loss_of_ten"),
    ("A rack or a zone is lost", "shards_survive_loss_of_a_rack"),
    ("A node returns after", "replaced_node_never_serves_again"),
    ("A copy of a machine", "copy_of_a_running_node_is_refused"),
    ("A machine was reset", "node_that_was_reset_is_named_everywhere"),
    ("A machine's disk is lost", "same_command_starts_every_member"),
    ("A node does not start", "corrupt_log_file_is_named"),
    ("A disk is full", "full_disk_refuses_puts_but_not_reads_and_deletes"),
    ("A disk fails to sync", "simulated_clusters_keep_all_guarantees"),
    ("A link between two members", "any_member_may_stop_when_all_is_well"),
    ("All balancers are lost", "clients_work_without_balancers"),
    ("A shard has lost its quorum", "clients_work_without_balancers"),
    ("A majority is lost", "two_of_three_nodes_have_all_acknowledged_writes"),
    ("Everything is lost", "restore_is_consistent_in_any_cluster"),
    ("Machines that were first started alone", "status_names_members_of_other_clusters"),
    ("A member logs that there is a second", "same_command_starts_every_member"),
];

#[test]
fn documented_failures_have_tests() {
    let sources = sources();
    let headings = subheadings(text_of(&sources, "docs/operate/failures.md"));
    assert_eq!(headings.len(), FAILURES.len(), "{headings:#?}");
    for (heading, (start, test)) in headings.iter().zip(FAILURES) {
        assert!(heading.starts_with(start), "{heading}");
        let wanted = format!("fn {test}(");
        assert!(sources.iter().any(|source| source.text.contains(&wanted)), "{test}");
    }
}

#[test]
fn every_alert_has_documented_steps() {
    let sources = sources();
    let rules = text_of(&sources, "packaging/monitoring/alerts.yaml");
    let alerts: Vec<&str> = rules.lines().filter_map(|line| line.trim_start().strip_prefix("- alert: ")).collect();
    assert!(!alerts.is_empty());
    assert_eq!(subheadings(text_of(&sources, "docs/operate/monitoring.md")), alerts);
}
