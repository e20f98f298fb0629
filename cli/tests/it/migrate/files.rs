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
    // Only Valkey, because the messages come from the last server that was tried.
    let programs = tempfile::tempdir().unwrap();
    for program in [installed("valkey/bin/valkey-server"), "/bin/rm".into()] {
        std::os::unix::fs::symlink(&program, programs.path().join(program.file_name().unwrap())).unwrap();
    }
    let mut command = cluster.command(&["migrate", "from"]);
    let output = command.args(paths.split(' ')).current_dir(folder).env("PATH", programs.path()).output().unwrap();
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
    fs::copy(folder.join(&commands), folder.join("plain.aof")).unwrap();
    for path in ["whole.aof", "whole.gz", "plain.aof", "appendonlydir", &base, &commands] {
        load(&cluster, folder, path, 0);
        assert_eq!(execute(&mut Redis::connect(&cluster), "GET balance"), "\"500\"", "{path}");
    }
    fs::copy(folder.join(&commands), folder.join(commands.replace(".1.", ".2."))).unwrap();
    assert_mentions(&load(&cluster, folder, "appendonlydir", 2), &["does not list appendonly.aof.2.incr.aof"]);
    fs::remove_file(folder.join("appendonlydir/appendonly.aof.manifest")).unwrap();
    for path in [&base, &commands] {
        assert_mentions(&load(&cluster, folder, path, 2), &["only a part of an AOF"]);
    }
}

#[test]
#[ignore = "step programs: needs tools (Valkey)"]
fn file_that_is_not_loaded_completely_is_refused() {
    let (_data, cluster) = start();
    let mut old = Valkey::start("");
    write(&mut old.redis, "SET balance 10; SAVE");
    let folder = old.folder.path();
    let dump = fs::read(folder.join("dump.rdb")).unwrap();
    let files: [(&[u8], &[u8], &str); 5] = [
        (&dump, b"*3\r\n$5\r\nLPUSH\r\n$7\r\nbalance\r\n$1\r\n1\r\n", "WRONGTYPE"),
        (&dump, b"*3\r\n$3\r\nSE", "Unexpected end of file"),
        (&dump, b"*1\r\n$5\r\nMULTI\r\n", "Unexpected end of file"),
        (&dump, &dump, "Bad file format"),
        (b"", b"", "it is empty"),
    ];
    for (start, end, reason) in files {
        fs::write(folder.join("file"), [start, end].concat()).unwrap();
        assert_mentions(&load(&cluster, folder, "file", 2), &[reason]);
    }
}

#[test]
#[ignore = "step programs: needs tools (Valkey)"]
fn directory_is_read_completely_or_refused() {
    let (_data, cluster) = start();
    for config in ["appendonly yes", "appendonly yes\nappenddirname journal", "appendonly yes\ndbfilename keys"] {
        let mut old = Valkey::start(&format!("{config}\nappendfsync always"));
        write(&mut old.redis, "SET balance 10");
        load(&cluster, old.folder.path(), ".", 0);
        write(&mut old.redis, "SAVE");
        assert_mentions(&load(&cluster, old.folder.path(), ".", 2), &["either may be outdated"]);
    }
    let mut old = Valkey::start("");
    write(&mut old.redis, "SET balance 10; SAVE");
    let folder = old.folder.path();
    assert_mentions(&load(&cluster, folder, ".", 0), &["config is not read"]);
    for (name, reason) in [("other.zst", "cannot load it"), ("appendonly.aof", "either may be outdated")] {
        fs::write(folder.join(name), b"\x28\xb5\x2f\xfd").unwrap();
        assert_mentions(&load(&cluster, folder, ".", 2), &[name, reason]);
    }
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
