//! The rule that imports between top-level folders point one way.

use super::{Source, assert_distinguishes, check, code, rust};

/// The top-level folders with code, each with its crates. A folder may import only from those before it. The last two
/// come after `tests`, because their tests use it.
const FOLDERS: [(&str, &[&str]); 7] = [
    ("proto", &["shkv-proto", "shkv-net"]),
    ("node", &["shkv-node"]),
    ("client", &["shkv-client"]),
    ("balancer", &["shkv-balancer", "shkv-http", "shkv-redis", "shkv-server"]),
    ("tests", &["shkv-tests"]),
    ("cli", &["shkv"]),
    ("bench", &["shkv-bench"]),
];

fn position_of(path: &str) -> Option<usize> {
    FOLDERS.iter().position(|(folder, _)| path.split('/').next() == Some(folder))
}

/// Returns the path that `relative` names in the file `from`.
fn resolve(from: &str, relative: &str) -> String {
    let mut place: Vec<&str> = from.split('/').collect();
    place.pop();
    for part in relative.split('/') {
        match part {
            ".." => drop(place.pop()),
            name => place.push(name),
        }
    }
    place.join("/")
}

/// Returns the positions of the folders from which a file imports: by a dependency of any kind, or by a module's path.
fn imported_folders(source: &Source) -> Vec<usize> {
    if source.path.ends_with("Cargo.toml") {
        let names = source.text.lines().filter_map(|line| line.split(['.', '=', ' ']).next());
        return names.filter_map(|name| FOLDERS.iter().position(|(_, crates)| crates.contains(&name))).collect();
    }
    let paths = code(source).filter_map(|(_, line)| line.strip_prefix("#[path = \"")?.strip_suffix("\"]"));
    paths.filter_map(|path| position_of(&resolve(&source.path, path))).collect()
}

fn backward_imports(source: &Source) -> Vec<String> {
    let imported = imported_folders(source);
    let Some(own) = position_of(&source.path) else {
        let is_crate = source.path.ends_with("/Cargo.toml");
        return Vec::from_iter(is_crate.then(|| format!("{}: its folder is missing in FOLDERS", source.path)));
    };
    let later = imported.into_iter().filter(|position| *position > own);
    later.map(|position| format!("{}: must not import from {}/", source.path, FOLDERS[position].0)).collect()
}

#[test]
fn folders_import_in_one_direction() {
    let dependency = "[dev-dependencies]\nshkv-server.workspace = true\n";
    assert_distinguishes(
        backward_imports,
        &rust("client/tool/Cargo.toml", dependency),
        &rust("cli/Cargo.toml", dependency),
    );
    let module = "#[path = \"../../../tests/fuzz/a.rs\"]\nmod a;\n";
    assert_distinguishes(backward_imports, &rust("proto/tests/it/b.rs", module), &rust("cli/tests/it/b.rs", module));
    assert_distinguishes(backward_imports, &rust("tool/Cargo.toml", ""), &rust("Cargo.toml", dependency));
    check(backward_imports);
}
