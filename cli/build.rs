//! Sets `SHKV_BUILD` to the version, commit and date. Commit and date come from `SHKV_COMMIT` and `SHKV_DATE`, or else from git.
//! Links development builds at a fixed address.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-env-changed=SHKV_COMMIT");
    println!("cargo::rerun-if-env-changed=SHKV_DATE");
    let env_or_git = |name: &str, format: &str| std::env::var(name).ok().or_else(|| git(&["log", "-1", format]));
    let build = match (env_or_git("SHKV_COMMIT", "--format=%h"), env_or_git("SHKV_DATE", "--format=%cs")) {
        (Some(commit), Some(date)) => format!("{} ({commit} {date})", env!("CARGO_PKG_VERSION")),
        _ => env!("CARGO_PKG_VERSION").to_owned(),
    };
    println!("cargo::rustc-env=SHKV_BUILD={build}");
    // The reflog of HEAD changes with each commit.
    if let Some(log) = git(&["rev-parse", "--git-path", "logs/HEAD"]).filter(|log| Path::new(log).exists()) {
        println!("cargo::rerun-if-changed={log}");
    }
    println!("cargo::rerun-if-changed=build.rs");
    // Relocating the unoptimised binary takes several MiB of memory in each process, and tests start hundreds of them.
    let is = |name: &str, value: &str| std::env::var(name).is_ok_and(|found| found == value);
    if is("PROFILE", "debug") && is("CARGO_CFG_TARGET_OS", "linux") && is("CARGO_CFG_TARGET_ENV", "gnu") {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok().filter(|output| output.status.success())?;
    String::from_utf8(output.stdout).ok().map(|text| text.trim().to_owned()).filter(|text| !text.is_empty())
}
