//! Lets an installed Valkey or Redis serve a copy of an RDB file, on a socket in a private directory.

#![expect(clippy::disallowed_methods, reason = "reads the file, and draws the name of a directory")]

use super::server::Location;
use crate::load::sources::redis::is_rdb;
use crate::load::sources::resp::RedisEndpoint;
use rand::RngExt;
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

const PROGRAMS: [&str; 2] = ["valkey-server", "redis-server"];
/// Runs a server until standard input is closed, and then deletes the directory `$0`: also if this process is killed.
const SUPERVISOR: &str = r#"exec 3<&0
"$@" 2>&1 & server=$!
{ read -r _ <&3; kill -9 "$server"; } >/dev/null &
wait "$server"; kill "$!"; rm -rf "$0""#;

/// A running server, which ends when this is dropped.
pub struct RdbServer {
    pub location: Location,
    supervisor: Child,
}

impl RdbServer {
    /// Starts a server, and waits until it has loaded the file.
    pub fn start(file: &Path) -> io::Result<Self> {
        let mut head = Vec::new();
        File::open(file)?.take(16).read_to_end(&mut head)?;
        if !is_rdb(&head) {
            return Err(io::Error::other("it is not an RDB file"));
        }
        let paths = std::env::var_os("PATH").unwrap_or_default();
        let find = |name| std::env::split_paths(&paths).map(|folder| folder.join(name)).find(|path| path.is_file());
        let missing = Err(io::Error::other("install valkey-server or redis-server, which reads RDB files for shkv"));
        // Neither reads the newest format of the other.
        PROGRAMS
            .into_iter()
            .filter_map(find)
            .fold(missing, |started, program| started.or_else(|_| Self::run(&program, file)))
    }

    fn run(program: &Path, file: &Path) -> io::Result<Self> {
        let folder = std::path::absolute(std::env::temp_dir())?.join(format!("shkv-{:x}", rand::rng().random::<u64>()));
        let socket = folder.join("socket");
        let mut command = Command::new("/bin/sh");
        command.args(["-c", SUPERVISOR]).args([&folder, program]).arg("--dir").arg(&folder);
        command.args(["--port", "0", "--save", "", "--databases", "1024", "--unixsocket"]).arg(&socket);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).process_group(0);
        DirBuilder::new().mode(0o700).create(&folder)?;
        let started = fs::copy(file, folder.join("dump.rdb")).and_then(|_| command.spawn());
        let mut server = Self {
            supervisor: started.inspect_err(|_| drop(fs::remove_dir_all(&folder)))?,
            location: Location::without_login(file.display().to_string(), RedisEndpoint::Unix(socket)),
        };
        let mut errors = Vec::new();
        for line in BufReader::new(server.supervisor.stdout.as_mut().expect("it is piped")).split(b'\n') {
            let line = String::from_utf8_lossy(&line?).into_owned();
            if line.to_lowercase().contains("ready to accept connections") {
                return Ok(server);
            }
            errors.extend(line.split_once(" # ").map(|it| it.1.to_owned()).filter(|it| !it.starts_with("WARNING")));
        }
        Err(io::Error::other(format!("{} cannot load it: {}", program.display(), errors.join("; "))))
    }
}

impl Drop for RdbServer {
    fn drop(&mut self) {
        let _ = self.supervisor.wait(); // closes its standard input first
    }
}
