//! Rules that keep what the features share with its one owner: levels, reserved keys, reasons, and Redis storage.

use super::{Source, assert_distinguishes, check, code, rust};

/// Returns the numbered lines of code that a release contains.
fn product_code(source: &Source) -> impl Iterator<Item = (usize, &str)> {
    let is_test = source.path.split(['/', '.', '_']).any(|part| part == "tests" || part == "bench");
    code(source).take_while(move |(_, line)| !is_test && !line.ends_with("mod tests {"))
}

/// Returns an error for each line of the product outside `owner` that `is_violation` finds.
fn outside_of(owner: &str, source: &Source, is_violation: fn(&str) -> bool, what: &str) -> Vec<String> {
    let lines = product_code(source).filter(|(_, line)| source.path != owner && is_violation(line));
    lines.map(|(number, _)| format!("{}:{number}: only {owner} may {what}", source.path)).collect()
}

fn level_comparisons(source: &Source) -> Vec<String> {
    let compares_level = |line: &str| {
        let is_level = |operand: &str| {
            let operand = operand.to_lowercase();
            operand.split(|letter: char| !letter.is_alphabetic()).any(|word| word == "level" || word == "levels")
        };
        let words: Vec<&str> = line.split_whitespace().collect();
        words.windows(3).any(|it| ["<", "<=", ">", ">="].contains(&it[1]) && (is_level(it[0]) || is_level(it[2])))
    };
    outside_of("proto/src/feature.rs", source, compares_level, "compare feature levels")
}

#[test]
fn levels_are_compared_in_one_file() {
    for bad in ["if state.level.level < 2 {", "x >= TREE_LEVEL", "shared.levels.cluster() > 1"] {
        assert_distinguishes(level_comparisons, &rust("node/src/a.rs", bad), &rust("proto/src/feature.rs", bad));
    }
    check(level_comparisons);
}

fn reserved_names(source: &Source) -> Vec<String> {
    let is_reserved = |line: &str| line.contains(r"\xff\xffshk") || line.contains("= \"redis-");
    outside_of("proto/src/reserved.rs", source, is_reserved, "define reserved keys and keyspaces")
}

#[test]
fn reserved_names_are_defined_in_one_file() {
    for bad in [r#"const A: &[u8] = b"\xff\xffshkvx";"#, r#"const A: &str = "redis-new";"#] {
        assert_distinguishes(reserved_names, &rust("node/src/a.rs", bad), &rust("proto/src/reserved.rs", bad));
    }
    check(reserved_names);
}

fn readings_of_messages(source: &Source) -> Vec<String> {
    let reads_text = |line: &str| {
        let tests = ["text ==", "text.contains(", "text.starts_with(", "text.ends_with("];
        line.contains("Failure::") && tests.iter().any(|test| line.contains(test))
            || line.contains("failure.to_string().contains(")
    };
    outside_of("proto/src/reason/released.rs", source, reads_text, "decide by the text of a failure")
}

#[test]
fn texts_of_failures_are_read_in_one_file() {
    let bad = r#"Failure::Aborted { text, .. } if text.contains("lock") => retry(),"#;
    assert_distinguishes(readings_of_messages, &rust("node/src/a.rs", bad), &rust("proto/src/reason/released.rs", bad));
    check(readings_of_messages);
}

fn imports_of_redis_storage(source: &Source) -> Vec<String> {
    let is_storage = source.path.starts_with("balancer/redis/src/storage/");
    let above = ["commands::", "executor::", "connection::", "channels::", "script::"].map(|it| format!("crate::{it}"));
    let lines = product_code(source).filter(|(_, line)| is_storage && above.iter().any(|it| line.contains(it)));
    lines.map(|(number, _)| format!("{}:{number}: storage must not import what uses it", source.path)).collect()
}

#[test]
fn redis_storage_knows_no_commands() {
    let storage = |text| rust("balancer/redis/src/storage/rows.rs", text);
    let (bad, good) = (storage("use crate::commands::command::Command;"), storage("use crate::resp::reply::Reply;"));
    assert_distinguishes(imports_of_redis_storage, &bad, &good);
    check(imports_of_redis_storage);
}
