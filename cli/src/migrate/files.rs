//! Lets an installed Valkey or Redis serve copies of RDB files and AOFs, on a socket in a private directory.

#![expect(clippy::disallowed_methods, reason = "reads the files, and draws the name of a directory")]

use super::command::{Command, Failure, Result, quoted};
use super::link::Location;
use super::read::{self, expiries};
use super::server::{Scan, Server};
use crate::load::sources::resp::RedisEndpoint;
use flate2::read::MultiGzDecoder;
use rand::RngExt;
use shkv_proto::message::NEVER;
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{self, Child, Stdio};

const PROGRAMS: [&str; 2] = ["valkey-server", "redis-server"];
/// Runs a server until standard input is closed, and then deletes the directory `$0`: also if this process is killed.
const SUPERVISOR: &str = r#"exec 3<&0
"$@" 2>&1 & server=$!
{ read -r _ <&3; kill -9 "$server"; } >/dev/null &
wait "$server"; kill "$!"; rm -rf "$0""#;
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// The name of an AOF's directory, inside the server's directory.
const AOF_FOLDER: &str = "appendonlydir";
const MANIFEST_END: &str = ".manifest";
/// What a server logs for a command of an AOF that fails. It starts nevertheless.
const FAILED_COMMAND: &str = "== CRITICAL ==";

/// The data of one server.
#[derive(PartialEq)]
enum Input {
    /// An RDB file, or an AOF of one file; maybe with gzip.
    File(PathBuf),
    /// The manifest of an AOF that consists of several files, from Redis 7 on.
    Manifest(PathBuf),
}

impl Input {
    fn path(&self) -> &Path {
        let (Self::File(path) | Self::Manifest(path)) = self;
        path
    }

    fn is_aof(&self) -> bool {
        matches!(self, Self::Manifest(_)) || name_of(self.path()).contains(".aof")
    }

    /// Returns the inputs in a file or a directory.
    fn find(path: &Path, warn: &dyn Fn(&str)) -> io::Result<Vec<Self>> {
        let path = &path.canonicalize()?;
        if path.is_dir() { Self::find_in(path, warn) } else { Ok(vec![Self::of_file(path)?]) }
    }

    /// Returns the input that a file belongs to. For a part of an AOF, that is its manifest.
    fn of_file(path: &Path) -> io::Result<Self> {
        let name = name_of(path);
        if name.ends_with(MANIFEST_END) {
            return Ok(Self::Manifest(path.to_owned()));
        }
        if !is_part_of_aof(&name) {
            return Ok(Self::File(path.to_owned()));
        }
        let manifest = path.with_file_name(name.rsplitn(4, '.').last().unwrap_or_default().to_owned() + MANIFEST_END);
        if !manifest.is_file() {
            return Err(io::Error::other(format!("{name} is only a part of an AOF, whose manifest is missing")));
        }
        Ok(Self::Manifest(manifest))
    }

    /// Returns the inputs in a directory and its subdirectories. Fails if they may be alternatives: only the settings
    /// of their server decide which is current.
    fn find_in(folder: &Path, warn: &dyn Fn(&str)) -> io::Result<Vec<Self>> {
        let mut inputs = Vec::new();
        for entry in entries_of(folder)? {
            for path in if entry.is_dir() { entries_of(&entry)? } else { vec![entry] } {
                if may_have_data(&path) {
                    inputs.push(Self::of_file(&path)?);
                } else {
                    warn(&format!("{} is not read", path.display()));
                }
            }
        }
        let first = inputs.first().ok_or_else(|| io::Error::other("it has no RDB file and no AOF"))?;
        let is_alike =
            |other: &Self| other.is_aof() == first.is_aof() && other.path().parent() == first.path().parent();
        if let Some(other) = inputs.iter().find(|other| !is_alike(other)) {
            return Err(io::Error::other(format!(
                "it has both {} and {}, and either may be outdated; name what the server loads: its AOF with \
                 `appendonly yes`, otherwise its RDB file",
                first.path().display(),
                other.path().display()
            )));
        }
        Ok(inputs)
    }

    /// Copies it into the directory of a server, and returns the options with which that loads it.
    fn copy_to(&self, folder: &Path) -> io::Result<Vec<String>> {
        let options = match self {
            Self::File(path) => {
                // A server takes an empty file for an AOF without commands.
                if io::copy(&mut open(path)?, &mut File::create(folder.join("data"))?)? == 0 {
                    return Err(io::Error::other("it is empty"));
                }
                vec!["--appendfilename", "data"]
            }
            Self::Manifest(path) => {
                let name = path.file_stem().and_then(|name| name.to_str()).unwrap_or_default();
                let listed = fs::read_to_string(path)?;
                fs::create_dir(folder.join(AOF_FOLDER))?;
                for part in entries_of(&path.with_file_name("."))?.iter().filter(|it| name_of(it).starts_with(name)) {
                    let part_name = name_of(part);
                    if is_part_of_aof(&part_name) && !listed.contains(&part_name) {
                        return Err(io::Error::other(format!("it does not list {part_name}, and may be outdated")));
                    }
                    io::copy(&mut File::open(part)?, &mut File::create(folder.join(AOF_FOLDER).join(part_name))?)?;
                }
                // A server before Redis 7 refuses the last option, instead of starting empty.
                vec!["--appendfilename", name, "--appenddirname", AOF_FOLDER]
            }
        };
        Ok(options.into_iter().map(String::from).collect())
    }
}

fn entries_of(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = fs::read_dir(folder)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}

fn is_part_of_aof(name: &str) -> bool {
    [".base.rdb", ".base.aof", ".incr.aof"].iter().any(|end| name.trim_end_matches(".gz").ends_with(end))
}

/// Returns `false` only for what is certain to have no keys: a socket, or a text such as a log or a configuration.
fn may_have_data(path: &Path) -> bool {
    let is_text = |head: Vec<u8>| head.is_ascii() && !head.starts_with(b"*") && !head.starts_with(b"#TS");
    let has_name_of_data = [".rdb", ".aof", MANIFEST_END].iter().any(|part| name_of(path).contains(part));
    has_name_of_data || path.is_dir() || (path.is_file() && !head_of(path).is_ok_and(is_text))
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Opens a file, and decompresses it if it has gzip.
fn open(path: &Path) -> io::Result<Box<dyn Read>> {
    let mut file = BufReader::new(File::open(path)?);
    Ok(if file.fill_buf()?.starts_with(&GZIP_MAGIC) { Box::new(MultiGzDecoder::new(file)) } else { Box::new(file) })
}

fn head_of(path: &Path) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    open(path)?.take(16).read_to_end(&mut head)?;
    Ok(head)
}

/// A running server, which ends when this is dropped.
pub struct FileServer {
    pub location: Location,
    /// Identifies the files in the record of a migration.
    pub id: String,
    supervisor: Child,
}

impl FileServer {
    /// Starts a server, and waits until it has the keys of all files and directories.
    pub fn start(paths: &[String], warn: &dyn Fn(&str)) -> Result<Self> {
        let unreadable = |path: &Path, error| Failure::Fatal(format!("cannot read {}: {error}", path.display()));
        let mut inputs = Vec::new();
        for path in paths.iter().map(Path::new) {
            for input in Input::find(path, warn).map_err(|error| unreadable(path, error))? {
                inputs.extend((!inputs.contains(&input)).then_some(input));
            }
        }
        let load = |input: &Input| Self::load(input).map_err(|error| unreadable(input.path(), error));
        let mut first = load(&inputs[0])?;
        for input in &inputs[1..] {
            let next = load(input)?;
            join(&mut Server::connect(&next.location)?, &mut Server::connect(&first.location)?)?;
            first.id += &format!(", {}", next.id);
        }
        first.location.name = paths.join(", ");
        Ok(first)
    }

    fn load(input: &Input) -> io::Result<Self> {
        let paths = std::env::var_os("PATH").unwrap_or_default();
        let find = |name| std::env::split_paths(&paths).map(|folder| folder.join(name)).find(|path| path.is_file());
        let missing = Err(io::Error::other("install valkey-server or redis-server, which reads such files for shkv"));
        // Neither reads the newest format of the other.
        PROGRAMS
            .into_iter()
            .filter_map(find)
            .fold(missing, |started, program| started.or_else(|_| Self::run(&program, input)))
    }

    fn run(program: &Path, input: &Input) -> io::Result<Self> {
        let folder = std::path::absolute(std::env::temp_dir())?.join(format!("shkv-{:x}", rand::rng().random::<u64>()));
        let socket = folder.join("socket");
        let mut command = process::Command::new("/bin/sh");
        command.args(["-c", SUPERVISOR]).args([&folder, program]).arg("--dir").arg(&folder);
        command.args(["--port", "0", "--save", "", "--auto-aof-rewrite-percentage", "0"]);
        // An AOF can start with an RDB file, so this loads both kinds, and fails unless it reaches the end of the file.
        command.args(["--appendonly", "yes", "--appendfsync", "no", "--aof-load-truncated", "no"]);
        command.args(["--databases", "1024", "--unixsocket"]).arg(&socket);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).process_group(0);
        DirBuilder::new().mode(0o700).create(&folder)?;
        let started = input.copy_to(&folder).and_then(|options| command.args(options).spawn());
        let id = input.path().display().to_string();
        let mut server = Self {
            supervisor: started.inspect_err(|_| drop(fs::remove_dir_all(&folder)))?,
            location: Location::without_login(id.clone(), RedisEndpoint::Unix(socket)),
            id,
        };
        let mut errors = Vec::new();
        for line in BufReader::new(server.supervisor.stdout.as_mut().expect("it is piped")).split(b'\n') {
            let line = String::from_utf8_lossy(&line?).into_owned();
            if let Some((_, error)) = line.split_once(FAILED_COMMAND) {
                errors = vec![error.trim().to_owned()];
                break;
            } else if line.to_lowercase().contains("ready to accept connections") {
                return Ok(server);
            }
            errors.extend(line.split_once(" # ").map(|it| it.1.to_owned()).filter(|it| !it.starts_with("WARNING")));
        }
        Err(io::Error::other(format!("{} cannot load it: {}", program.display(), errors.join("; "))))
    }
}

impl Drop for FileServer {
    fn drop(&mut self) {
        let _ = self.supervisor.wait(); // closes its standard input first
    }
}

/// Adds the keys and functions of one more master to the server of the earlier files.
fn join(added: &mut Server, joined: &mut Server) -> Result<()> {
    let mut scan = Scan::of_all(added)?;
    while let Some((database, names)) = scan.next(added)? {
        joined.select(database)?;
        for batch in read::batches(&read::describe(added, &names)?) {
            let names = Vec::from_iter(batch.iter().map(|key| key.name.clone()));
            let dumps = added.read(names.iter().map(|name| Command::on("DUMP", name)))?;
            let mut restores = Vec::new();
            for ((name, dump), expires) in names.iter().zip(dumps).zip(expiries(added, &names)?) {
                let Some((dump, expires)) = dump.text().zip(expires) else { continue };
                let restore = Command::on("RESTORE", name).number(if expires == NEVER { 0 } else { expires });
                restores.push(restore.args([&dump]).with("ABSTTL").expecting(&["BUSYKEY"]));
            }
            let replies = joined.write(&restores)?;
            if let Some(at) = replies.iter().position(|reply| reply.is_error("BUSYKEY")) {
                return Err(Failure::Fatal(format!(
                    "{} and an earlier file both have the key {}; give one file for each master",
                    added.name,
                    quoted(&restores[at].words[1])
                )));
            }
            // A scan can return a key again.
            added.write(&Vec::from_iter(names.iter().map(|name| Command::on("UNLINK", name))))?;
        }
    }
    for code in added.libraries()?.values() {
        joined.call_all(&Command::new("FUNCTION LOAD REPLACE").args([code]))?;
    }
    Ok(())
}
