//! Rules for the imports between the modules of a crate: the layers of a node, and the size of import cycles in all crates.

use super::{Source, code, rust, sources};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of modules in an import cycle.
const CIRCLE_MODULES_MAX: usize = 9;

// ---------------------------------------------------------------------------------------------- imports

/// The modules that each module of a crate imports. `lib.rs`, `main.rs` and tests are left out.
type Imports = BTreeMap<String, BTreeSet<String>>;

fn module_of(path: &str) -> String {
    path.trim_end_matches(".rs").trim_end_matches("/mod").replace('/', "::")
}

/// Returns the imports between the files below a folder, judged only by the paths that appear in their code.
fn imports_below(folder: &str, sources: &[Source]) -> Imports {
    let files = sources.iter().filter_map(|source| {
        let path = source.path.strip_prefix(folder).filter(|path| path.ends_with(".rs"))?;
        let is_module = !["lib.rs", "main.rs"].contains(&path) && !module_of(path).split("::").any(|it| it == "tests");
        is_module.then(|| (module_of(path), source))
    });
    let files: BTreeMap<String, &Source> = files.collect();
    let of_file = |(module, source): (&String, &&Source)| {
        let lines = code(source).map(|(_, line)| line).take_while(|line| !line.ends_with("mod tests {"));
        let text: Vec<String> = lines.map(without_strings).collect();
        let named = paths(&text.join("\n")).into_iter().filter_map(|path| named_module(&path, module, &files));
        (module.clone(), named.collect())
    };
    files.iter().map(of_file).collect()
}

/// Returns a line without its string literals. A line with an odd number of quotation marks is returned unchanged.
fn without_strings(line: &str) -> String {
    let parts: Vec<&str> = line.split('"').collect();
    if parts.len().is_multiple_of(2) { line.to_owned() } else { parts.into_iter().step_by(2).collect() }
}

/// Returns all paths in a text. A group in braces, which may contain groups, becomes one path for each name.
fn paths(text: &str) -> Vec<String> {
    let is_path = |letter: char| letter.is_alphanumeric() || letter == '_' || letter == ':';
    // `groups` contains the path before each open brace, which is empty for a block of code.
    let (mut found, mut groups, mut previous) = (Vec::new(), Vec::<String>::new(), "");
    for piece in text.split_inclusive(|letter| !is_path(letter)) {
        let word = piece.trim_end_matches(|letter| !is_path(letter));
        let path = format!("{}{word}", groups.last().map_or("", String::as_str));
        match &piece[word.len()..] {
            "{" if word.ends_with("::") => {
                groups.push(path);
                continue;
            }
            "{" => groups.push(String::new()),
            "}" => drop(groups.pop()),
            _ => {}
        }
        if word.is_empty() {
            continue;
        }
        let is_alias = previous == "as" && !word.contains("::");
        if word != "as" && !is_alias {
            found.push(path);
        }
        previous = word;
    }
    found
}

/// Returns the module of `files` that a path in `module` refers to. Returns `None` for other paths, and for `module` itself.
fn named_module(path: &str, module: &str, files: &BTreeMap<String, &Source>) -> Option<String> {
    if !path.contains("::") {
        return None; // a single identifier
    }
    let mut place: Vec<&str> = module.split("::").collect();
    for part in path.split("::") {
        match part {
            "crate" => place.clear(),
            "super" => drop(place.pop()),
            "self" => {}
            name => place.push(name),
        }
    }
    let mut named = (1..=place.len()).rev().map(|length| place[..length].join("::"));
    named.find(|named| files.contains_key(named)).filter(|named| named != module)
}

/// Returns the modules that a module imports, directly or indirectly.
fn reached<'a>(imports: &'a Imports, from: &str) -> BTreeSet<&'a str> {
    let (mut reached, mut open) = (BTreeSet::new(), vec![from]);
    while let Some(module) = open.pop() {
        let named = imports.get(module).into_iter().flatten().map(String::as_str);
        open.extend(named.filter(|named| reached.insert(*named)).collect::<Vec<_>>());
    }
    reached
}

/// Returns the largest set of modules that all import each other, directly or indirectly.
fn largest_circle(imports: &Imports) -> Vec<&str> {
    let reached: BTreeMap<&str, BTreeSet<&str>> =
        imports.keys().map(|from| (from.as_str(), reached(imports, from))).collect();
    let circle = |from: &&str| -> Vec<&str> {
        reached[from].iter().copied().filter(|other| reached[other].contains(from)).collect()
    };
    reached.keys().map(circle).max_by_key(Vec::len).unwrap_or_default()
}

// ---------------------------------------------------------------------------------------------- cycles

/// Returns an error if too many modules of a crate import each other. Uses of a module's own submodules do not count.
fn large_circle(folder: &str, sources: &[Source]) -> Option<String> {
    let mut imports = imports_below(folder, sources);
    for (module, named) in &mut imports {
        let own = format!("{module}::");
        named.retain(|named| !named.starts_with(&own));
    }
    let circle = largest_circle(&imports);
    let (count, names) = (circle.len(), circle.join(", "));
    let text =
        || format!("{folder}: {count} modules import each other; the limit is {CIRCLE_MODULES_MAX}; separate {names}");
    (count > CIRCLE_MODULES_MAX).then(text)
}

#[test]
fn few_modules_import_each_other() {
    // Builds a cycle of `count` modules. Each contains `text`, with NEXT replaced by the name of the next module.
    let ring = |count: usize, text: &str| {
        let text = |at: usize| text.replace("NEXT", &format!("m{}", (at + 1) % count));
        let files: Vec<Source> = (0..count).map(|at| rust(&format!("a/src/m{at}.rs"), &text(at))).collect();
        large_circle("a/src/", &files)
    };
    for import in [
        "use crate::NEXT::f;",
        "use super::{NEXT, f};",
        "use crate::{a::{b, c::{self, d}}, e as f,\n    NEXT::{g, h}};",
        "fn f() { crate::NEXT::f() }",
        "fn f() { <T as super::NEXT::T>::f(\"a\") }",
    ] {
        assert_eq!(ring(CIRCLE_MODULES_MAX, import), None, "{import}");
        let error = ring(CIRCLE_MODULES_MAX + 1, import).unwrap_or_default();
        assert!(error.contains("m0, m1, m2, "), "{import}: {error}");
    }
    for other in [
        "// crate::NEXT::f()",
        "fn f() { g(\"crate::NEXT\") }",
        "use crate::{a as NEXT};",
        "#[cfg(test)]\nmod tests {\n    use crate::NEXT::f;\n}",
    ] {
        assert_eq!(ring(CIRCLE_MODULES_MAX + 1, other), None, "{other}");
    }

    let sources = sources();
    let crates: Vec<&str> = sources.iter().filter_map(|source| source.path.strip_suffix("Cargo.toml")).collect();
    assert!(crates.contains(&"node/"), "the crates are not found");
    let errors: Vec<String> =
        crates.iter().filter_map(|folder| large_circle(&format!("{folder}src/"), &sources)).collect();
    assert!(errors.is_empty(), "\n{}\n", errors.join("\n"));
}

// ---------------------------------------------------------------------------------------------- layers

/// The layers of a node: each entry has a depth and its modules. A module may import only modules of the same entry and of entries with a
/// greater depth. A module that is not listed belongs to its parent's entry.
const NODE_PARTS: [(usize, &[&str]); 13] = [
    (0, &["server", "floor"]),
    (1, &["service"]),
    (1, &["offline"]),
    (1, &["testing"]),
    (2, &["txn", "snapshots", "reshard", "reads", "room"]),
    (
        3,
        &[
            "admission",
            "announcements",
            "owner",
            "shared",
            "targets",
            "write_pause",
            "snapshot_queues",
            "peers",
            "contacts",
            "round_trips",
            "peer_clocks",
            "copies",
            "read_mode",
            "replica_view",
            "reply",
        ],
    ),
    (4, &["replica"]),
    (4, &["machine"]),
    (5, &["rows"]),
    (6, &["log"]),
    (7, &["disk"]),
    (8, &["by_shard", "capacity", "clock", "level", "optimisation", "request_stats", "thread_timer", "yielding"]),
    (8, &["testing::faults", "testing::idle_times", "testing::txn_points"]),
];

/// Returns an error for each import of a module that is not in a deeper layer.
fn layer_violations(imports: &Imports) -> Vec<String> {
    let part_of = |module: &str| {
        let is_in = |name: &str| module == name || module.starts_with(&format!("{name}::"));
        let named =
            |(_, names): &(usize, &[&str])| names.iter().filter(|name| is_in(name)).map(|name| name.len()).max();
        let parts = NODE_PARTS.iter().enumerate().filter_map(|(at, part)| Some((named(part)?, at)));
        parts.max().map(|(_, at)| (at, NODE_PARTS[at].0))
    };
    let mut errors = Vec::new();
    for (module, named) in imports {
        let Some((part, depth)) = part_of(module) else {
            errors.push(format!("node/src: {module} is missing in NODE_PARTS"));
            continue;
        };
        let above = named.iter().filter(|named| part_of(named).is_some_and(|(at, down)| at != part && down <= depth));
        errors.extend(
            above.map(|named| format!("node/src: {module} must not import {named}, which is not in a deeper layer")),
        );
    }
    errors
}

#[test]
fn node_modules_import_only_lower_layers() {
    let node = |files: &[(&str, &str)]| {
        let files: Vec<Source> = files.iter().map(|(path, text)| rust(&format!("node/src/{path}"), text)).collect();
        imports_below("node/src/", &files)
    };
    let log = (
        "log/mod.rs",
        "//! It.\nuse crate::disk::{Disk, DiskFile}; // crate::owner::Shard\nmod tests {\nuse crate::owner::Owner;\n",
    );
    let disk = ("disk/mod.rs", "//! It.\nuse crate::testing::faults;\n");
    let owner = ("owner/mod.rs", "//! It.\nuse shard::Shard;\nfn f() { crate::log::open(); }\n");
    let shard = ("owner/shard.rs", "//! It.\nuse super::{Owner, Round};\n");
    let faults = ("testing/faults.rs", "//! It.\n");
    let good = node(&[log, disk, owner, shard, faults]);
    assert_eq!(layer_violations(&good), Vec::<String>::new());
    assert_eq!(largest_circle(&good), ["owner", "owner::shard"]);
    for bad in
        ["use crate::log::Log;", "use crate::{\n    log,\n};", "fn f() { crate::owner::shard::f() }", "use super::log;"]
    {
        assert_eq!(layer_violations(&node(&[log, ("disk/mod.rs", bad), owner, shard])).len(), 1, "{bad}");
    }
    assert_eq!(layer_violations(&node(&[("helpers.rs", "//! It.\n")])).len(), 1, "a module without a layer");

    let node = imports_below("node/src/", &sources());
    assert!(node["owner"].contains("shared") && node["log::writer"].contains("log"), "imports are not found");
    let errors = layer_violations(&node);
    assert!(errors.is_empty(), "\n{}\n", errors.join("\n"));
    let circle = largest_circle(&node); // unlike in `large_circle`, imports of submodules count
    assert!(circle.len() <= CIRCLE_MODULES_MAX, "{} modules import each other: {}", circle.len(), circle.join(", "));
}
