//! Lets an installed Valkey or Redis serve copies of RDB files and AOFs, on a socket in a private directory.

#![expect(clippy::disallowed_methods, reason = "reads the files, and draws the name of a directory")]

use super::command::{Command, Failure, Result, quoted};
use super::link::Location;
use super::read::{self, expiries};
use super::server::{Scan, Server};
use crate::load::sources::redis::is_rdb;
use crate::load::sources::resp::RedisEndpoint;
use flate2::read::MultiGzDecoder;
use rand::RngExt;
use shkv_proto::message::NEVER;
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::{DirBuilderExt, FileExt};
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
/// The last byte of an RDB file before its checksum.
const RDB_END: u8 = 0xff;
/// The name of an AOF's directory, inside the server's directory.
const AOF_FOLDER: &str = "appendonlydir";
const MANIFEST_END: &str = ".manifest";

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

    /// Returns the inputs in a file or a directory.
    fn find(path: &Path, warn: &dyn Fn(&str)) -> io::Result<Vec<Self>> {
        let path = &path.canonicalize()?;
        if path.is_dir() {
            return Self::find_in(path, warn);
        }
        let name = name_of(path);
        if name.ends_with(MANIFEST_END) {
            return Ok(vec![Self::Manifest(path.clone())]);
        }
        let is_part =
            [".base.rdb", ".base.aof", ".incr.aof"].iter().any(|end| name.trim_end_matches(".gz").ends_with(end));
        if is_part {
            let manifest =
                path.with_file_name(name.rsplitn(4, '.').last().unwrap_or_default().to_owned() + MANIFEST_END);
            if manifest.is_file() {
                warn(&format!("{name} is a part of an AOF, so all files of {} are read", name_of(&manifest)));
                return Ok(vec![Self::Manifest(manifest)]);
            } else if name.contains(".incr.") {
                return Err(io::Error::other("it has only the last commands of an AOF; give the whole directory"));
            }
            warn(&format!("{name} is only the start of an AOF; for the later writes, give the whole directory"));
        }
        Ok(vec![Self::File(path.clone())])
    }

    fn find_in(folder: &Path, warn: &dyn Fn(&str)) -> io::Result<Vec<Self>> {
        if folder.join(AOF_FOLDER).is_dir() {
            warn(&format!("the AOF in {} is read, and no file beside it", folder.join(AOF_FOLDER).display()));
            return Self::find_in(&folder.join(AOF_FOLDER), warn);
        }
        let mut paths = fs::read_dir(folder)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
        paths.sort();
        let has_data = |path: &&PathBuf| {
            [".rdb", ".aof", MANIFEST_END].iter().any(|end| name_of(path).trim_end_matches(".gz").ends_with(end))
        };
        let (with_data, others): (Vec<_>, Vec<_>) = paths.iter().partition(has_data);
        if with_data.is_empty() {
            return Err(io::Error::other("it has no file that ends with .rdb or .aof, or with these and .gz"));
        }
        others.iter().for_each(|path| warn(&format!("{} is not read", path.display())));
        let has_manifest = with_data.iter().any(|path| name_of(path).ends_with(MANIFEST_END));
        let warn_unless_whole = if has_manifest { &|_: &str| () } else { warn };
        let found = with_data.into_iter().map(|path| Self::find(path, warn_unless_whole));
        Ok(found.collect::<io::Result<Vec<_>>>()?.into_iter().flatten().collect())
    }

    /// Copies it into the directory of a server, and returns the options with which that loads it.
    fn copy_to(&self, folder: &Path) -> io::Result<Vec<String>> {
        let options = match self {
            Self::File(path) => {
                let copy = folder.join("data");
                let bytes = io::copy(&mut open(path)?, &mut File::create(&copy)?)?;
                let mut end = [0; 9];
                File::open(&copy)?.read_exact_at(&mut end, bytes.saturating_sub(9))?;
                // An AOF can start with an RDB file, but ends with a command. Loaded as an AOF, either is complete.
                let is_rdb = end[0] == RDB_END && !end.ends_with(b"\r\n") && is_rdb(&head_of(path)?);
                if is_rdb {
                    vec!["--dbfilename", "data"]
                } else {
                    vec!["--appendonly", "yes", "--appendfilename", "data"]
                }
            }
            Self::Manifest(path) => {
                let name = path.file_stem().and_then(|name| name.to_str()).unwrap_or_default();
                fs::create_dir(folder.join(AOF_FOLDER))?;
                for entry in fs::read_dir(path.with_file_name("."))? {
                    let part = entry?.path();
                    if name_of(&part).starts_with(name) {
                        io::copy(
                            &mut File::open(&part)?,
                            &mut File::create(folder.join(AOF_FOLDER).join(name_of(&part)))?,
                        )?;
                    }
                }
                // A server before Redis 7 refuses the last option, instead of starting empty.
                vec!["--appendonly", "yes", "--appendfilename", name, "--appenddirname", AOF_FOLDER]
            }
        };
        Ok(options.into_iter().map(String::from).collect())
    }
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
        let load = |input: &Input| Self::load(input, warn).map_err(|error| unreadable(input.path(), error));
        let mut first = load(&inputs[0])?;
        for input in &inputs[1..] {
            let next = load(input)?;
            join(&mut Server::connect(&next.location)?, &mut Server::connect(&first.location)?)?;
            first.id += &format!(", {}", next.id);
        }
        first.location.name = paths.join(", ");
        Ok(first)
    }

    fn load(input: &Input, warn: &dyn Fn(&str)) -> io::Result<Self> {
        let is_aof = |head: &[u8]| matches!(head, [b'*', b'1'..=b'9', ..] | [b'#', b'T', b'S', ..]);
        if let Input::File(path) = input
            && !head_of(path).map(|head| is_rdb(&head) || is_aof(&head))?
        {
            return Err(io::Error::other("it is not an RDB file or an AOF"));
        }
        let paths = std::env::var_os("PATH").unwrap_or_default();
        let find = |name| std::env::split_paths(&paths).map(|folder| folder.join(name)).find(|path| path.is_file());
        let missing = Err(io::Error::other("install valkey-server or redis-server, which reads such files for shkv"));
        // Neither reads the newest format of the other.
        PROGRAMS
            .into_iter()
            .filter_map(find)
            .fold(missing, |started, program| started.or_else(|_| Self::run(&program, input, warn)))
    }

    fn run(program: &Path, input: &Input, warn: &dyn Fn(&str)) -> io::Result<Self> {
        let folder = std::path::absolute(std::env::temp_dir())?.join(format!("shkv-{:x}", rand::rng().random::<u64>()));
        let socket = folder.join("socket");
        let mut command = process::Command::new("/bin/sh");
        command.args(["-c", SUPERVISOR]).args([&folder, program]).arg("--dir").arg(&folder);
        command.args(["--port", "0", "--save", "", "--auto-aof-rewrite-percentage", "0"]);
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
            if line.contains("loaded anyway") {
                warn(&format!("the AOF {} is cut short; its complete commands are read", server.id));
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
