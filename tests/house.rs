//! Rules that no compiler checks, for the sources and Markdown pages of the whole repository.
//!
//! Each rule is a function that returns the errors of a file, and is also tested with an example that violates it.

#[cfg(target_os = "linux")] // other systems refuse `.ci/run`
#[path = "house/ci_runner.rs"]
mod ci_runner;
#[path = "house/folders.rs"]
mod folders;
#[path = "house/honest_tests.rs"]
mod honest_tests;
#[path = "house/imports.rs"]
mod imports;
#[path = "house/owners.rs"]
mod owners;
#[path = "house/pages.rs"]
mod pages;
#[path = "house/stray_files.rs"]
mod stray_files;

use shkv_tests::phrases;
use std::fs;
use std::path::{Path, PathBuf};

/// Maximum number of lines of a source file.
const LINES_MAX: usize = 700;
/// Folders without sources.
const EXCLUDED_FOLDERS: [&str; 6] = ["target", ".git", "shkv-data", "corpus", "artifacts", "coverage"];

/// A file of the repository, with its path relative to the root and `/` as separator.
struct Source {
    path: String,
    text: String,
}

/// Returns the errors of a file.
type Rule = fn(&Source) -> Vec<String>;

// ---------------------------------------------------------------------------------------------- files

fn repository_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("this crate is in a subfolder").to_owned()
}

fn sources() -> Vec<Source> {
    let mut found = Vec::new();
    let root = repository_root();
    walk(&root, &root, &mut found);
    found.sort_by(|a, b| a.path.cmp(&b.path));
    assert!(found.iter().any(|source| source.path == "proto/src/lib.rs"), "the sources are not found");
    found
}

fn walk(root: &Path, folder: &Path, found: &mut Vec<Source>) {
    for entry in fs::read_dir(folder).expect("the folder is readable") {
        let path = entry.expect("the folder is readable").path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if path.is_dir() {
            if !EXCLUDED_FOLDERS.contains(&name.as_str()) {
                walk(root, &path, found);
            }
        } else if let Ok(text) = fs::read_to_string(&path)
            && is_checked(&name)
        {
            let path = path.strip_prefix(root).expect("`path` is below `root`").to_string_lossy().replace('\\', "/");
            found.push(Source { path, text });
        }
    }
}

fn is_checked(name: &str) -> bool {
    let kinds = [".rs", ".toml", ".md", ".yaml", ".yml", ".txt"];
    name == "run" || name == "Dockerfile" || kinds.iter().any(|kind| name.ends_with(kind))
}

fn check(rule: Rule) {
    let errors: Vec<String> = sources().iter().flat_map(rule).collect();
    assert!(errors.is_empty(), "\n{}\n", errors.join("\n"));
}

fn rust(path: &str, text: &str) -> Source {
    Source { path: path.into(), text: text.into() }
}

/// Asserts that a rule rejects one example and accepts another.
fn assert_distinguishes(rule: Rule, bad: &Source, good: &Source) {
    assert!(!rule(bad).is_empty(), "{} should violate the rule:\n{}", bad.path, bad.text);
    assert_eq!(rule(good), Vec::<String>::new(), "{} should comply with the rule", good.path);
}

/// Returns the numbered lines of a Rust file without comments.
fn code(source: &Source) -> impl Iterator<Item = (usize, &str)> {
    let lines = if source.path.ends_with(".rs") { &source.text[..] } else { "" };
    (1..).zip(lines.lines().map(|line| line.split("//").next().unwrap_or_default()))
}

/// Returns whether `line` contains the identifier `name` followed by `suffix`.
fn contains_word(line: &str, name: &str, suffix: &str) -> bool {
    let wanted = format!("{name}{suffix}");
    line.match_indices(&wanted)
        .any(|(at, _)| !line[..at].ends_with(|before: char| before.is_alphanumeric() || before == '_' || before == '-'))
}

// ---------------------------------------------------------------------------------------------- form

fn missing_module_docs(source: &Source) -> Vec<String> {
    if source.path.ends_with(".rs") && !source.text.starts_with("//! ") {
        return vec![format!("{}: missing module documentation (`//!`) at the top", source.path)];
    }
    vec![]
}

#[test]
fn source_files_open_with_module_docs() {
    assert_distinguishes(missing_module_docs, &rust("a.rs", "use std::fs;\n"), &rust("a.rs", "//! It is for this.\n"));
    check(missing_module_docs);
}

fn overlong_file(source: &Source) -> Vec<String> {
    let lines = source.text.lines().count();
    if source.path.ends_with(".rs") && lines > LINES_MAX {
        return vec![format!("{}: {lines} lines; the limit is {LINES_MAX}", source.path)];
    }
    vec![]
}

#[test]
fn source_files_are_short() {
    assert_distinguishes(
        overlong_file,
        &rust("a.rs", &"\n".repeat(LINES_MAX + 1)),
        &rust("a.rs", &"\n".repeat(LINES_MAX)),
    );
    check(overlong_file);
}

fn whitespace_errors(source: &Source) -> Vec<String> {
    let mut errors = Vec::new();
    for (number, line) in (1..).zip(source.text.split('\n')) {
        if line.contains('\t') {
            errors.push(format!("{}:{number}: tab", source.path));
        }
        if line.ends_with([' ', '\r']) {
            errors.push(format!("{}:{number}: trailing white space", source.path));
        }
    }
    if !source.text.is_empty() && !source.text.ends_with('\n') {
        errors.push(format!("{}: missing line break at the end", source.path));
    }
    errors
}

#[test]
fn lines_have_no_tabs_or_trailing_spaces() {
    for bad in ["a\tb\n", "a \n", "a\r\n", "a"] {
        assert_distinguishes(whitespace_errors, &rust("a.md", bad), &rust("a.md", "a b\n\nc\n"));
    }
    check(whitespace_errors);
}

fn debug_macros(source: &Source) -> Vec<String> {
    let unfinished = ["todo", "unimplemented", "dbg"];
    let found = code(source).flat_map(|(number, line)| {
        let said = unfinished.iter().filter(move |name| contains_word(line, name, "!"));
        said.map(move |name| format!("{}:{number}: {name}!", source.path))
    });
    found.collect()
}

#[test]
fn no_todo_or_debug_macros() {
    for name in ["todo", "unimplemented", "dbg"] {
        let bad = rust("a.rs", &format!("fn f() {{ {name}!() }}\n"));
        assert_distinguishes(debug_macros, &bad, &rust("a.rs", &format!("fn f() {{ my_{name}!() }} // {name}!\n")));
    }
    check(debug_macros);
}

fn home_directory_paths(source: &Source) -> Vec<String> {
    let folders = ["root", "home", "work", "Users"].map(|name| format!("/{name}/"));
    let found = (1..).zip(source.text.lines()).filter(|(_, line)| folders.iter().any(|folder| line.contains(folder)));
    found.map(|(number, _)| format!("{}:{number}: path below a home directory", source.path)).collect()
}

#[test]
fn files_contain_no_home_directory_paths() {
    let bad = rust("a.md", &["see /ho", "me/someone/notes\n"].concat());
    assert_distinguishes(home_directory_paths, &bad, &rust("a.md", "see ../notes and /proc/self/status\n"));
    check(home_directory_paths);
}

// ---------------------------------------------------------------------------------------------- boundaries

/// Crates that only some files may use, with the path prefixes of those files.
const BOUNDARY_CRATES: [(&str, &[&str]); 8] = [
    ("webpki", &["proto/net/src/tls/"]),
    ("mlua", &["balancer/redis/src/script/"]),
    ("bincode", &["proto/src/codec.rs"]),
    ("redb", &["node/src/rows/store/"]),
    ("raft", &["node/src/replica.rs", "node/src/replica/"]),
    ("rcgen", &["proto/net/src/tls/", "cli/tests/it/"]),
    ("rustls", &["proto/net/src/tls/"]),
    ("bollard", &["balancer/src/provision/docker.rs", "balancer/src/provisioner/docker.rs", "balancer/src/docker.rs"]),
];

fn boundary_violations(source: &Source) -> Vec<String> {
    let mut errors = Vec::new();
    for (name, homes) in BOUNDARY_CRATES {
        if homes.iter().any(|home| source.path.starts_with(home)) {
            continue;
        }
        for (number, line) in code(source) {
            let alone = format!("use {name};");
            if contains_word(line, name, "::") && !line.contains(&format!("::{name}::")) || line.trim() == alone {
                errors.push(format!("{}:{number}: only {} may use {name}", source.path, homes[0]));
            }
        }
    }
    errors
}

#[test]
fn boundary_crates_are_used_in_one_place() {
    for (name, homes) in BOUNDARY_CRATES {
        let text = format!("//! A.\nuse {name}::Thing; // {name}::Thing\n");
        assert_distinguishes(boundary_violations, &rust("client/src/lib.rs", &text), &rust(homes[0], &text));
        let other = format!("//! {name}::Thing\nuse my_{name}::Thing;\nuse crate::{name}::Thing;\n");
        assert_distinguishes(
            boundary_violations,
            &rust("node/src/lib.rs", &format!("use {name};\n")),
            &rust("a.rs", &other),
        );
    }
    check(boundary_violations);
}

/// The crates of the workspace on which each crate may depend.
const ALLOWED_DEPENDENCIES: [(&str, &[&str]); 12] = [
    ("proto/Cargo.toml", &[]),
    ("proto/net/Cargo.toml", &["shkv-proto"]),
    ("node/Cargo.toml", &["shkv-proto", "shkv-net"]),
    ("balancer/Cargo.toml", &["shkv-proto", "shkv-net"]),
    ("balancer/etcd/Cargo.toml", &["shkv-proto", "shkv-net", "shkv-client"]),
    ("balancer/http/Cargo.toml", &["shkv-proto", "shkv-net", "shkv-client"]),
    ("balancer/redis/Cargo.toml", &["shkv-proto", "shkv-net", "shkv-client"]),
    (
        "balancer/server/Cargo.toml",
        &["shkv-proto", "shkv-net", "shkv-balancer", "shkv-client", "shkv-etcd", "shkv-http", "shkv-redis"],
    ),
    ("client/Cargo.toml", &["shkv-proto", "shkv-net"]),
    ("cli/Cargo.toml", &["shkv-proto", "shkv-net", "shkv-node", "shkv-server", "shkv-client", "shkv-tests"]),
    ("bench/Cargo.toml", &["shkv-proto", "shkv-net", "shkv-node", "shkv-server", "shkv-client"]), // servers for its tests
    ("tests/Cargo.toml", &["shkv-proto", "shkv-net", "shkv-node", "shkv-server", "shkv-client"]),
];

fn forbidden_dependencies(source: &Source) -> Vec<String> {
    let Some((_, allowed)) = ALLOWED_DEPENDENCIES.iter().find(|(path, _)| source.path == *path) else { return vec![] };
    let (mut errors, mut in_dependencies) = (Vec::new(), false);
    for line in source.text.lines() {
        if let Some(section) = line.strip_prefix('[') {
            in_dependencies = section.contains("dependencies");
        }
        let name = line.split(['.', '=', ' ', ']']).next().unwrap_or_default();
        let name =
            name.strip_prefix("[dependencies").map_or(name, |_| line.split(['.', ']']).nth(1).unwrap_or_default());
        if in_dependencies && name.starts_with("shkv") && !allowed.contains(&name) {
            errors.push(format!("{}: must not depend on {name}", source.path));
        }
    }
    errors
}

#[test]
fn crates_depend_only_on_allowed_crates() {
    let manifest = |path: &str, line: &str| rust(path, &format!("[package]\nname = \"shkv\"\n{line}\n"));
    for bad in ["[dependencies]\nshkv-node.workspace = true", "[dev-dependencies]\nshkv-node = { path = \"../node\" }"]
    {
        assert_distinguishes(
            forbidden_dependencies,
            &manifest("client/Cargo.toml", bad),
            &manifest("cli/Cargo.toml", bad),
        );
    }
    let good = "[dependencies]\nshkv-proto.workspace = true";
    assert_distinguishes(
        forbidden_dependencies,
        &manifest("proto/Cargo.toml", good),
        &manifest("node/Cargo.toml", good),
    );
    let found: Vec<String> = sources().into_iter().map(|source| source.path).collect();
    for (path, _) in ALLOWED_DEPENDENCIES {
        assert!(found.iter().any(|found| found == path), "{path} is missing");
    }
    check(forbidden_dependencies);
}

fn unexplained_dependencies(source: &Source) -> Vec<String> {
    if source.path != "Cargo.toml" {
        return vec![];
    }
    let lines = (1..).zip(source.text.lines()).skip_while(|(_, line)| *line != "[workspace.dependencies]").skip(1);
    let lines = lines.take_while(|(_, line)| !line.starts_with('['));
    let bare = lines.filter(|(_, line)| {
        let (dependency, reason) = line.split_once('#').unwrap_or((line, ""));
        let is_ours = dependency.starts_with("shkv-");
        !dependency.trim().is_empty() && !is_ours && reason.trim().len() < 4
    });
    bare.map(|(number, line)| format!("{}:{number}: missing reason after `{line}`", source.path)).collect()
}

#[test]
fn dependencies_have_a_reason() {
    let manifest =
        |line: &str| rust("Cargo.toml", &format!("[workspace.dependencies]\nshkv-x = {{}}\n\n{line}\n[lints]\n"));
    for bad in ["x = \"1\"", "x = \"1\" # x", "x = \"1\" #"] {
        assert_distinguishes(unexplained_dependencies, &manifest(bad), &manifest("x = \"1\" # keeps the y"));
    }
    let source =
        sources().into_iter().find(|source| source.path == "Cargo.toml").expect("the workspace has a manifest");
    assert!(source.text.contains("[workspace.dependencies]"));
    check(unexplained_dependencies);
}

// ---------------------------------------------------------------------------------------------- wording

/// Maximum number of phrases of `phrases.txt` per 1,000 lines of prose, by folder. A limit may only be lowered, and must be lowered when
/// the folder has improved. To print the current figures:
/// cargo test -p shkv-tests --test house wording -- --nocapture
const PHRASES_MAX: [(&str, usize); 0] = [];
/// The limit for all other folders. A folder that complies with it needs no row above.
const PHRASES_MAX_DEFAULT: usize = 15;

/// Returns the errors of folders that exceed their limit, or whose limit is clearly higher than necessary. Prints all figures.
fn wording_errors(sources: &[Source], list: &str, limits: &[(&str, usize)]) -> Vec<String> {
    let mut errors = Vec::new();
    let files = sources.iter().map(|source| (&source.path[..], &source.text[..]));
    for (folder, (lines, found)) in phrases::by_folder(files, &phrases::parse(list)) {
        let rate = (1000 * found.len()).div_ceil(lines.max(1));
        println!("    (\"{folder}\", {rate}),");
        let limit = limits.iter().find(|(limited, _)| *limited == folder).map(|(_, limit)| *limit);
        let text = format!("`{folder}` has {rate} phrases of tests/phrases.txt per 1,000 lines of prose");
        if rate > limit.unwrap_or(PHRASES_MAX_DEFAULT) {
            errors.extend(found);
            errors.push(format!("{text}; use the wording that is listed there"));
        } else if limit.is_some_and(|limit| limit > rate + rate / 5 + 10) {
            errors.push(format!("{text}; lower its limit in PHRASES_MAX"));
        }
    }
    errors
}

#[test]
fn wording_only_improves() {
    let example =
        [rust("a/src/b/c.rs", "//! The red car.\nfn red_car() {}\n"), rust("a/README.md", "A car.\n\nA car.\n")];
    let errors = |limits: &[(&str, usize)]| wording_errors(&example, "red car: vehicle\n", limits).len();
    assert_eq!(errors(&[("a/src", 1000)]), 0);
    assert_eq!(errors(&[("a/src", 999)]), 2, "one error for the phrase, one for its folder");
    assert_eq!(errors(&[("a/src", 1211)]), 1, "the limit is higher than necessary");
    assert_eq!(errors(&[("a/src", 1000), ("a", 11)]), 1, "the limit is higher than necessary");

    let errors = wording_errors(&sources(), include_str!("phrases.txt"), &PHRASES_MAX);
    assert!(errors.is_empty(), "\n{}\n", errors.join("\n"));
}
