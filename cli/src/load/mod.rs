//! `load`: opens the input, resumes an earlier load, and reports the result.

#![expect(clippy::disallowed_methods, reason = "opens the file, reads a pipe in a thread, and reads the clock")]

pub mod batch_writer;
mod input_format;
mod libraries;
pub mod line_reader;
pub mod load_progress;
mod paged_export;
mod repeated_keys;
mod row_writes;
pub mod sources;
pub mod text_input;

use crate::args::{Format, Global, Load, Output};
use crate::connection::{connect, with_cause};
use crate::load::batch_writer::BatchWriter;
use crate::load::input_format::InputFormat;
use crate::load::line_reader::{Line, LinePosition, RowReader};
use crate::load::load_progress::{Identity, Progress, with_suffix};
use crate::load::row_writes::Destination;
use crate::load::sources::{ConvertedLines, Warnings, redis, resp};
use crate::server::process::Signals;
use crate::terminal::outcome::{self, CliError, Outcome};
use crate::terminal::output::{after_write, print_result};
use crate::terminal::{sizes, waiting};
use serde_json::json;
use shkv_client::{Client, Keyspace};
use shkv_server::REDIS_DATABASES;
use std::fs::File;
use std::io::{self, BufRead, Cursor, Read};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use text_input::TextEncoding;
use tokio::sync::Notify;

/// Runs the command `load FILE`.
pub async fn run(global: &Global, args: Load) -> Result<Outcome, CliError> {
    let address = args.file.to_str().filter(|text| resp::is_address(text));
    if address.is_some() && args.table.key.is_some() {
        return Err(CliError::Usage("--key is for CSV and JSON records; an import from Redis keeps its keys".into()));
    }
    let mut file = address.is_none().then(|| open_input(&args)).transpose()?;
    if let Some(file) = file.as_mut().filter(|_| args.file.as_os_str() == "-") {
        file.source = waiting::standard_input("the rows").await?;
    }
    let (client, keyspace) = connect(global).await?;
    // A swap must not divide the rows, and one that has just ended must be known.
    client.newest_map().await?;
    let keyspace = keyspace.by_id().await?;
    let file = match file {
        Some(file) => file,
        None => open_input(&args)?, // an import starts to read at once, so not before the cluster has answered
    };
    let warnings_of_target = match address {
        Some(address) => check_import_target(address, &keyspace, &global.keyspace).await,
        None => vec![],
    };
    let began = Instant::now();
    let mut input = Input::new(file, &args, &client, global)?;
    warnings_of_target.iter().for_each(|warning| outcome::warn(global.output, warning));
    let destination = Destination { keyspace, timeout: global.timeout, if_absent: args.if_absent };
    let mut writer = BatchWriter::new(client.clone(), destination, global, &input);
    let result = write_until_stopped(&mut writer, &mut input, global.timeout).await;
    let resume_position = writer.resume_position();
    let repeated_keys = std::mem::take(&mut writer.repeated_keys);
    let written = writer.written;
    let (rows, position) = writer.finish();
    match &result {
        Ok(()) => input.remove_progress(),
        Err(_) => input.save_progress(resume_position),
    }
    let (warnings, omitted) = input.warnings.take();
    let of_lines = input.lines.warning().map(str::to_owned).into_iter().chain(input.lines.ignored_fields.warning());
    for warning in of_lines.chain(repeated_keys.warnings(args.if_absent)).chain(warnings) {
        outcome::warn(global.output, &warning);
    }
    // Even if the first batch fails, other shards may have their parts of it.
    match result.map_err(CliError::after_effect) {
        Ok(()) => {}
        Err(CliError::Usage(reason)) if rows > 0 && input.can_resume() => {
            return Err(CliError::Usage(format!("{reason}; correct it, and continue with --resume")));
        }
        Err(CliError::Failed(reason)) if rows > 0 && input.can_resume() => {
            return Err(CliError::Failed(format!("{reason}; continue with --resume")));
        }
        Err(CliError::Client(error)) => return with_cause(&client, global, None, Err(error)).await,
        Err(failure) => return Err(failure),
    }
    let keys = rows.saturating_sub(repeated_keys.count);
    let rows = if args.if_absent { written } else { keys };
    let kept = keys.saturating_sub(rows);
    let seconds = began.elapsed().as_secs_f64();
    let bytes = position.offset - input.start.offset;
    let rate = rows as f64 / seconds.max(1e-6);
    let mut text = format!("loaded {rows} rows, {} in {seconds:.2} s ({rate:.0} rows/s)", sizes::show(bytes));
    if args.if_absent {
        text += &format!("; kept {kept} existing rows");
    }
    let libraries = match address.filter(|_| !args.json) {
        Some(address) => {
            libraries::copy(&client, address, &args, global.output).await.map_err(CliError::after_effect)?
        }
        None => 0,
    };
    if libraries > 0 {
        text += &format!("; copied {libraries} libraries of functions");
    }
    let json = json!({
        "rows": rows, "bytes": bytes, "seconds": seconds, "rows_per_sec": rate, "resumed_at": input.start.offset,
        "left_out": omitted, "repeated": repeated_keys.count, "kept": kept, "libraries": libraries,
    });
    let json = after_write(&text, print_result(global.output, &text, &json));
    match omitted {
        0 => json,
        count => Err(CliError::Failed(format!("{count} rows were left out, as listed above; all others are loaded"))),
    }
}

/// Loads the input. After a signal, only the rows that were read are written, until `timeout` or a second signal.
async fn write_until_stopped(writer: &mut BatchWriter, input: &mut Input, timeout: Duration) -> Result<(), CliError> {
    if waiting::IS_IN_PROMPT.try_with(|()| ()).is_ok() {
        return writer.write_all(input, std::future::pending()).await; // handlers would stay for the whole session
    }
    let mut signals = Signals::new()?;
    let stop = Notify::new();
    let abandon = async {
        signals.next().await;
        stop.notify_one();
        let _ = tokio::time::timeout(timeout, signals.next()).await; // either ends the load
    };
    tokio::select! { // batches that are cancelled are not counted as loaded
        biased;
        () = abandon => Err(CliError::Unavailable("after a signal, not all rows that were read were written in time".into())),
        result = writer.write_all(input, stop.notified()) => result,
    }
}

/// Returns the reasons why the keyspace will not be a copy of the Redis database at `address`.
async fn check_import_target(address: &str, keyspace: &Keyspace, name: &str) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Ok(resp::Address { database, .. }) = resp::Address::parse(address)
        && let Some(own) = REDIS_DATABASES.iter().position(|it| *it == name).filter(|own| *own != database as usize)
    {
        warnings.push(format!(
            "database {database} is imported into keyspace {name}, which is database {own}; \
             `shkv migrate from` copies each database into its own"
        ));
    }
    if let Ok(Some(_)) = keyspace.scan(..).keys_only().limit(1).rows().next().await {
        warnings.push(format!(
            "keyspace {name} is not empty, and rows that are not in Redis remain; \
             `shkv migrate from --replace` removes them"
        ));
    }
    warnings
}

/// An open input.
struct OpenInput {
    source: Box<dyn Read + Send>,
    /// Size of a regular file, which can be read again to resume the load; otherwise `None`.
    bytes: Option<u64>,
    warnings: Warnings,
}

/// Opens the file, or starts the import from Redis.
fn open_input(args: &Load) -> Result<OpenInput, CliError> {
    let path = &args.file;
    let error = |error: io::Error| {
        CliError::Failed(format!("cannot read {}: {error}", resp::without_password(&path.to_string_lossy())))
    };
    let warnings = Warnings::default();
    let (source, bytes): (Box<dyn Read + Send>, _) = if path.as_os_str() == "-" {
        (Box::new(io::stdin()), None)
    } else if let Some(address) = path.to_str().filter(|text| resp::is_address(text)) {
        let address = address.to_owned();
        let target = if args.json { redis::Target::Json } else { redis::Target::Redis };
        let warnings = warnings.clone();
        (Box::new(ConvertedLines::new(move |out| redis::write(&address, target, out, &warnings)).map_err(error)?), None)
    } else {
        let file = File::open(path).map_err(|failed| match path.to_string_lossy().split_once("://") {
            Some((scheme, _)) => {
                CliError::Failed(format!("cannot read {scheme}://…: expected a file, redis://HOST or etcd://HOST"))
            }
            None => error(failed),
        })?;
        let metadata = file.metadata().map_err(error)?;
        if metadata.is_dir() {
            return Err(CliError::Usage(format!("{} is a directory; expected a file of rows", path.display())));
        }
        // Shells pass pipes and open files as paths in these directories, where no progress file can be created.
        let is_file_descriptor = ["/dev/fd", "/dev/stdin", "/proc"].iter().any(|folder| path.starts_with(folder));
        (Box::new(file), (metadata.is_file() && !is_file_descriptor).then_some(metadata.len()))
    };
    if bytes.is_none() && (args.resume || args.progress.is_some()) {
        return Err(CliError::Usage("a load from standard input or a pipe cannot be resumed; load from a file".into()));
    }
    Ok(OpenInput { source, bytes, warnings })
}

/// The parsed input of a load, and its progress file.
pub struct Input {
    /// The lines after `start`.
    pub lines: RowReader,
    /// Position at which the load starts.
    pub start: LinePosition,
    /// Size of the input in bytes, if it is a file that needs neither decompression nor conversion.
    pub bytes: Option<u64>,
    /// Warnings about rows that were changed or omitted.
    pub warnings: Warnings,
    /// Whether the text is identical to the bytes of the file.
    is_plain: bool,
    progress: Option<ProgressFile>,
    output: Output,
}

/// The progress file.
struct ProgressFile {
    path: PathBuf,
    identity: Identity,
    /// Whether a write to it has failed. The load then continues without it.
    has_failed: bool,
}

impl Input {
    fn new(opened: OpenInput, args: &Load, client: &Client, global: &Global) -> Result<Self, CliError> {
        let error = |error: io::Error| {
            CliError::Failed(format!("cannot read {}: {error}", resp::without_password(&args.file.to_string_lossy())))
        };
        let OpenInput { source, bytes, warnings } = opened;
        let progress = match bytes {
            Some(_) => Some(ProgressFile {
                path: args.progress.clone().unwrap_or_else(|| with_suffix(&args.file, ".shkv-progress")),
                identity: Identity::of(&args.file, client.cluster().to_string(), global.keyspace.clone())
                    .map_err(error)?,
                has_failed: false,
            }),
            None => None,
        };
        let (mut reader, encoding) = text_input::decoded(source).map_err(error)?;
        let is_pipe = bytes.is_none();
        let (sample, sample_bytes) = input_format::read_sample(&mut reader, is_pipe).map_err(error)?;
        // Rows that an earlier load has accepted are checked by their hash instead.
        let saved = progress.as_ref().filter(|_| args.resume).map(|progress| Progress::read(&progress.path));
        let saved = saved.transpose().map_err(CliError::Usage)?.flatten();
        if saved.as_ref().is_none_or(|saved| saved.offset == 0) {
            input_format::check_is_text(&sample[..sample_bytes], args.format).map_err(CliError::Usage)?;
        }
        let mut reader = Cursor::new(sample).chain(reader);
        let head = input_format::read_head(&mut reader).map_err(error)?;
        let format = InputFormat::of(&head, args);
        let reader: Box<dyn BufRead + Send> = Box::new(Cursor::new(head).chain(reader));
        let is_converted = format != InputFormat::Lines;
        let reader = format.lines(reader, is_pipe, args.table.clone(), warnings.clone()).map_err(error)?;
        let lines = match is_converted {
            true => RowReader::new(reader, Some(Format::Jsonl), None),
            false => RowReader::new(reader, args.format, args.line_ends),
        };
        let bytes = bytes.filter(|_| !is_converted && encoding.is_utf8());
        let is_plain = encoding == TextEncoding::Plain && !is_converted;
        let start = LinePosition::default();
        let mut input = Self { lines, start, bytes, warnings, is_plain, progress, output: global.output };
        if let Some(saved) = saved {
            input.resume(&saved)?;
        }
        if let Some(file) = &args.progress {
            Progress::read(file).map_err(CliError::Usage)?; // do not overwrite a file that is not a progress file
            input.write_progress(input.start).map_err(CliError::Failed)?; // with --progress, fail now if the file cannot be written
        }
        Ok(input)
    }

    /// Returns further lines; none at the end. If the wait for a pipe is cancelled, the input ends.
    async fn next_lines(&mut self) -> Vec<Line> {
        if self.progress.is_some() {
            return self.lines.next_lines(); // a file does not pause
        }
        let mut reader = self.lines.take_input();
        match tokio::task::spawn_blocking(move || (reader.next_lines(), reader)).await {
            Ok((lines, reader)) => {
                self.lines = reader;
                lines
            }
            Err(error) => vec![Err(error.to_string())],
        }
    }

    /// Skips the lines that an earlier load has written, after checking that they have not changed.
    fn resume(&mut self, saved: &Progress) -> Result<(), CliError> {
        let Some(progress) = &self.progress else { return Ok(()) };
        self.lines.skip_to(saved.offset).map_err(CliError::Usage)?;
        let is_decoded = self.is_decoded();
        saved.check(&progress.identity, self.lines.at(), is_decoded).map_err(CliError::Usage)?;
        self.start = self.lines.at();
        Ok(())
    }

    /// Returns whether the text differs from the bytes of the file.
    fn is_decoded(&self) -> bool {
        !self.is_plain || self.lines.end_in_crlf()
    }

    fn write_progress(&self, at: LinePosition) -> Result<(), String> {
        let Some(progress) = &self.progress else { return Ok(()) };
        Progress::new(progress.identity.clone(), at, self.is_decoded()).write(&progress.path)
    }

    fn can_resume(&self) -> bool {
        self.progress.as_ref().is_some_and(|progress| !progress.has_failed)
    }

    /// Records that all rows before `at` are written. If the progress file cannot be written, prints a warning, and the load
    /// continues without it.
    pub fn save_progress(&mut self, at: LinePosition) {
        if !self.can_resume() {
            return;
        }
        if let Err(error) = self.write_progress(at) {
            let text =
                format!("{error}; the load continues, but cannot be resumed; --progress FILE sets another location");
            outcome::warn(self.output, &text);
            self.progress.iter_mut().for_each(|progress| progress.has_failed = true);
        }
    }

    /// Removes the progress file after a complete load.
    fn remove_progress(&self) {
        if let Some(progress) = &self.progress
            && let Err(error) = Progress::remove(&progress.path)
        {
            outcome::warn(self.output, &format!("{error}; the load is complete"));
        }
    }
}
