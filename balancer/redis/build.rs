//! Compiles Lua 5.1 with the changes in `lua/changes.h`, and links it.

use std::env;
use std::process::Command;

/// Set in the process that compiles.
const COMPILES: &str = "SHKV_COMPILES_LUA";

fn main() {
    // lua-src takes compiler flags only from the environment, and only a new process can get another one without unsafe code.
    if env::var_os(COMPILES).is_none() {
        let flags = format!("{} -Ilua -DLUA_USER_H=<changes.h>", env::var("CFLAGS").unwrap_or_default());
        let program = env::current_exe().expect("a build script is a file");
        let status = Command::new(program).env(COMPILES, "1").env("CFLAGS", flags).status();
        assert!(status.is_ok_and(|status| status.success()), "cannot compile Lua");
        return;
    }
    let artifacts = lua_src::Build::new().build(lua_src::Lua51);
    println!("cargo::rerun-if-changed=lua/changes.h");
    println!("cargo::rustc-link-search=native={}", artifacts.lib_dir().display());
    for library in artifacts.libs() {
        // mlua, which calls the library, comes after this crate on the linker's command line.
        println!("cargo::rustc-link-lib=static:+whole-archive={library}");
    }
}
