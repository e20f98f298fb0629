//! Migrations from the files of Redis.

use super::valkey::Valkey;
use super::*;
use crate::external_tools::installed;
use flate2::write::GzEncoder;
use std::fs;
use std::io::Write;
use std::path::Path;

/// Runs `migrate from` in a folder, with an empty cluster, and returns its messages.
#[track_caller]
fn load(cluster: &Cluster, folder: &Path, paths: &str, code: i32) -> String {
    write(&mut Redis::connect(cluster), "FLUSHALL; FUNCTION FLUSH");
    let path = format!("{}:{}", installed("valkey/bin").display(), std::env::var("PATH").unwrap());
    let mut command = cluster.command(&["migrate", "from"]);
    let output = command.args(paths.split(' ')).current_dir(folder).env("PATH", path).output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{paths}: {output:?}");
    String::from_utf8(output.stderr).unwrap()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

#[test]
#[ignore = "step programs: needs tools (Valkey)"]
fn each_form_of_an_aof_has_its_last_commands() {
    let (_data, cluster) = start();
    let mut old = Valkey::start("appendonly yes\nappendfsync always");
    write(&mut old.redis, "SET balance 10; SAVE; SET balance 500");
    let folder = old.folder.path();
    let [base, commands] = ["base.rdb", "incr.aof"].map(|end| format!("appendonlydir/appendonly.aof.1.{end}"));
    let whole = ["dump.rdb", &commands].map(|name| fs::read(folder.join(name)).unwrap()).concat();
    fs::write(folder.join("whole.aof"), &whole).unwrap();
    fs::write(folder.join("whole.gz"), gzip(&whole)).unwrap();
    fs::write(folder.join("torn.aof"), [&whole[..], b"*3\r\n$3\r\nSE"].concat()).unwrap();
    fs::copy(folder.join(&commands), folder.join("plain.aof")).unwrap();
    for path in ["whole.aof", "whole.gz", "torn.aof", "plain.aof", ".", "appendonlydir", &base, &commands] {
        assert_eq!(load(&cluster, folder, path, 0).contains("cut short"), path == "torn.aof");
        assert_eq!(execute(&mut Redis::connect(&cluster), "GET balance"), "\"500\"", "{path}");
    }
    fs::remove_file(folder.join("appendonlydir/appendonly.aof.manifest")).unwrap();
    assert_mentions(&load(&cluster, folder, &base, 0), &["only the start of an AOF"]);
    assert_mentions(&load(&cluster, folder, &commands, 2), &["only the last commands"]);
}

#[test]
#[ignore = "step programs: needs tools (Valkey)"]
fn files_of_several_masters_are_joined() {
    let (_data, cluster) = start();
    let mut old = Valkey::start("");
    let backup = tempfile::tempdir().unwrap();
    let dump = old.folder.path().join("dump.rdb");
    write(&mut old.redis, "SET first 1; SAVE; DEL first");
    fs::copy(&dump, backup.path().join("1.rdb")).unwrap();
    fill(&mut old.redis);
    write(&mut old.redis, "SAVE; SET first 1");
    fs::write(backup.path().join("2.rdb.gz"), gzip(&fs::read(&dump).unwrap())).unwrap();
    for paths in ["1.rdb 2.rdb.gz", "."] {
        load(&cluster, backup.path(), paths, 0);
        shkv(&cluster, &format!("migrate verify {}", old.url), 0);
    }
    fs::copy(backup.path().join("1.rdb"), backup.path().join("replica.rdb")).unwrap();
    assert_mentions(&load(&cluster, backup.path(), ".", 2), &["both have the key \"first\""]);
}
