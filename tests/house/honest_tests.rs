//! The rules that make a green run mean something: a test runs by default or in a step of `.ci/run`, and every promise
//! has a test that runs by default.

use super::{Source, assert_distinguishes, check, code, repository_root, rust, sources};

/// The starts of the reasons for which a test may be ignored.
const IGNORE_REASONS: [&str; 5] = ["needs tools", "needs Docker", "needs root", "takes long", "measures a time"];

/// A test function.
struct Test<'a> {
    name: &'a str,
    is_ignored: bool,
    /// Numbered lines, without the indentation of the function.
    body: Vec<(usize, &'a str)>,
}

/// Returns the test functions of a file that rustfmt has formatted.
fn tests_of(source: &Source) -> Vec<Test<'_>> {
    let mut tests = Vec::new();
    let mut attributes = Vec::new();
    let mut lines = code(source);
    while let Some((_, line)) = lines.next() {
        let text = line.trim_start();
        let Some(signature) = text.strip_prefix("fn ").or_else(|| text.strip_prefix("async fn ")) else {
            attributes.extend(text.strip_prefix("#["));
            continue;
        };
        let has = |name: &str| attributes.iter().any(|attribute| attribute.starts_with(name));
        if has("test]") || has("tokio::test") {
            let indent = line.len() - text.len();
            let inner = lines.by_ref().map(|(number, line)| (number, line.get(indent..).unwrap_or_default()));
            let body = inner.take_while(|(_, line)| !line.starts_with('}')).collect();
            let name = signature.split('(').next().unwrap_or_default();
            tests.push(Test { name, is_ignored: has("ignore"), body });
        }
        attributes.clear();
    }
    tests
}

/// Returns whether a step of `.ci/run` exists, and runs the ignored tests that name it.
fn runs_own_tests(step: &str) -> bool {
    let script = std::fs::read_to_string(repository_root().join(".ci/steps").join(step)).unwrap_or_default();
    script.lines().any(|line| line.starts_with("run_own_tests"))
}

/// Finds ignored tests that no step runs, or that have no accepted reason.
fn forgotten_tests(source: &Source) -> Vec<String> {
    let error = |line: &str| {
        let rest = line.trim_start().strip_prefix("#[ignore")?;
        let Some((step, reason)) = rest.strip_prefix(" = \"step ").and_then(|text| text.split_once(": ")) else {
            return Some("expected `ignore = \"step NAME: REASON\"`".to_owned());
        };
        if !source.path.contains("/tests/it/") {
            return Some("steps find only the ignored tests in a folder tests/it".to_owned());
        }
        if !runs_own_tests(step) {
            return Some(format!(".ci/steps/{step} must exist, and call run_own_tests"));
        }
        let is_known = IGNORE_REASONS.iter().any(|start| reason.starts_with(start));
        (!is_known).then(|| format!("the reason must start with one of {IGNORE_REASONS:?}"))
    };
    code(source).filter_map(|(at, line)| Some(format!("{}:{at}: {}", source.path, error(line)?))).collect()
}

#[test]
fn ignored_tests_have_a_step_and_a_known_reason() {
    let ignored = |text: &str| rust("a/tests/it/b.rs", &format!("    #[ignore = \"{text}\"]\n"));
    let good = ignored("step disks: needs root, for a mount");
    for bad in ["needs root", "step disks: fails sometimes", "step none: needs root", "step format: needs root"] {
        assert_distinguishes(forgotten_tests, &ignored(bad), &good);
    }
    assert_distinguishes(forgotten_tests, &rust(&good.path, "#[ignore]\n"), &good);
    assert_distinguishes(forgotten_tests, &rust("a/src/b.rs", &good.text), &good);
    check(forgotten_tests);
}

/// Finds tests that would run the development build although another binary was chosen.
fn fixed_binaries(source: &Source) -> Vec<String> {
    let may_name_it = source.path == "cli/tests/it/binaries.rs";
    let found = code(source).filter(|(_, line)| !may_name_it && line.contains("CARGO_BIN_EXE_shkv\""));
    found.map(|(at, _)| format!("{}:{at}: use `binaries::binary`", source.path)).collect()
}

#[test]
fn one_file_names_the_binary_under_test() {
    let text = "env!(\"CARGO_BIN_EXE_shkv\")";
    assert_distinguishes(fixed_binaries, &rust("cli/tests/it/a.rs", text), &rust("cli/tests/it/binaries.rs", text));
    check(fixed_binaries);
}

/// Finds messages about skipping in test code, and returns from the first two levels of a test function. Deeper ones
/// usually leave a closure.
fn skips(source: &Source) -> Vec<String> {
    let is_test_code = source.path.split('/').any(|folder| folder == "tests");
    let is_message = |line: &str| line.contains(concat!("print", "ln!(")) && line.to_lowercase().contains("skipp");
    let messages = code(source).filter(|(_, line)| is_test_code && is_message(line));
    let is_return = |line: &str| {
        let at_second_level = line.strip_prefix("        ").unwrap_or_default();
        line.starts_with("    let ") && line.ends_with("else { return };")
            || ["return;", "return print", "return eprint"].iter().any(|start| at_second_level.starts_with(start))
    };
    let returns = tests_of(source).into_iter().flat_map(|test| test.body).filter(|(_, line)| is_return(line));
    let error =
        |(at, _)| format!("{}:{at}: a test must not skip; use `#[ignore]`, and panic when it runs", source.path);
    messages.chain(returns).map(error).collect()
}

#[test]
fn no_test_passes_by_skipping() {
    let test = |body: &str| rust("a/tests/b.rs", &format!("#[test]\nfn it_holds() {{\n{body}\n}}\n"));
    let good = test("    let tool = tool().unwrap();");
    for bad in [
        "    let Some(tool) = tool() else { return };",
        "    if tool().is_none() {\n        return;\n    }",
        concat!("    eprint", "ln!(\"skipped: no tool\");"),
    ] {
        assert_distinguishes(skips, &test(bad), &good);
    }
    check(skips);
}

/// Returns the errors of `promises.txt`, which must cover the first `readme_count` promises of the README.
fn promise_errors(text: &str, readme_count: usize, tests: &[Test<'_>]) -> Vec<String> {
    let mut errors = Vec::new();
    let mut uncovered: Vec<String> = (1..=readme_count).map(|number| number.to_string()).collect();
    for paragraph in text.split("\n\n").filter(|part| !part.trim().is_empty() && !part.starts_with('#')) {
        let mut lines = paragraph.trim_matches('\n').lines();
        let promise = lines.next().unwrap_or_default();
        let mut runs_by_default = false;
        for line in lines {
            if let Some(name) = line.strip_prefix("    test: ") {
                match tests.iter().find(|test| Some(test.name) == name.rsplit("::").next()) {
                    Some(test) => runs_by_default |= !test.is_ignored,
                    None => errors.push(format!("test `{name}` does not exist; it should check: {promise}")),
                }
            } else if let Some(number) = line.strip_prefix("    readme: ") {
                uncovered.retain(|other| other != number);
            } else if !line.starts_with("    how: ") {
                errors.push(format!("expected `readme: …`, `how: …` or `test: …`, found: {line}"));
            }
        }
        if !runs_by_default {
            errors.push(format!("no test that runs by default checks this promise: {promise}"));
        }
    }
    errors.extend(uncovered.iter().map(|number| format!("no paragraph has `readme: {number}`")));
    errors
}

#[test]
fn promises_have_tests_that_run_by_default() {
    let example =
        rust("a.rs", "#[test]\n#[ignore]\nfn slow() {\n}\n\n#[tokio::test]\nasync fn quick() {\n}\nfn other() {\n}");
    let errors = |lines: &str| promise_errors(&format!("# A\n\nIt holds.\n{lines}"), 1, &tests_of(&example));
    for bad in ["", "    test: slow", "    test: other", "    test: quick\n    test: none", "    test: quick\n  slow"] {
        assert_ne!(errors(&format!("    readme: 1\n{bad}")), Vec::<String>::new(), "{bad}");
    }
    assert_eq!(errors("    test: quick"), ["no paragraph has `readme: 1`"]);
    assert_eq!(errors("    readme: 1\n    how: so\n    test: slow\n    test: a::quick\n"), Vec::<String>::new());

    let sources = sources();
    let text = |path: &str| &sources.iter().find(|source| source.path == path).expect("the file exists").text;
    let section = text("README.md").split("\n## ").find(|part| part.starts_with("Promises")).expect("it exists");
    let is_item = |line: &&str| line.split_once(". ").is_some_and(|(number, _)| number.parse::<u32>().is_ok());
    let readme_count = section.lines().filter(is_item).count();
    assert!(readme_count > 0, "the promises of README.md are not numbered");
    let tests: Vec<Test<'_>> = sources.iter().flat_map(tests_of).collect();
    let errors = promise_errors(text("tests/promises.txt"), readme_count, &tests);
    assert!(errors.is_empty(), "tests/promises.txt:\n{}\n", errors.join("\n"));
}
