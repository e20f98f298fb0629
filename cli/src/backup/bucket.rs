//! A backup in an S3-compatible bucket. Objects appear atomically when they are complete, and are never overwritten, except the
//! lease and the index.
//!
//! S3 has no locks that are released when a process ends. Instead, the writer of a backup holds a lease: an object with the writer's id.
//! The writer renews it periodically with a conditional put, which fails if another writer has changed the object. If no renewal has
//! succeeded for [`LEASE_VALID`], the writer stops writing. Another writer takes the lease only after it has seen the object unchanged for
//! the longer [`LEASE_TAKE_AFTER`], measured by its own clock.

#![expect(clippy::disallowed_methods, reason = "talks to a store, waits, and reads the clock")]

use super::bandwidth::{Bandwidth, PART_BYTES, PARTS_AT_ONCE, REQUEST_TIME_MAX};
use super::storage::StorageError;
use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use futures_util::TryStreamExt;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use object_store::path::Path;
use object_store::{
    ClientConfigKey, ClientOptions, Error, MultipartUpload, ObjectStore, ObjectStoreExt, PutMode, PutOptions,
    PutPayload, RetryConfig, UpdateVersion,
};
use parking_lot::Mutex;
use rand::RngExt;
use shkv_net::platform;
use shkv_net::task::boxed;
use std::collections::BTreeMap;
use std::error::Error as _;
use std::fmt;
use std::io;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

/// Time for which requests are retried before a backup or restore fails. The number of retries is not limited.
const OUTAGE_TIME_MAX: Duration = Duration::from_secs(180);
/// Time after which a command warns that it is still waiting for its first response. The address may be wrong.
const WARN_AFTER: Duration = Duration::from_secs(5);

/// Time for which the abort of an upload is retried.
const ABORT_TIME_MAX: Duration = Duration::from_secs(5);
/// Objects of up to this size, such as moments, are written without waiting for the transfers of a compaction.
const SMALL_BYTES_MAX: usize = 256 << 10;

/// Name of the lease object.
const LEASE: &str = "writing";
/// The setting for a store whose conditional puts do not work.
const WITHOUT_CONDITIONS: &str =
    "if the store lacks conditional writes, set AWS_CONDITIONAL_PUT=disabled, and run only one backup at a time";
/// Timing of the lease: the renewal interval, how long a renewal is valid, and how long the object must be unchanged before another writer
/// takes the lease.
const LEASE_EVERY: Duration = Duration::from_secs(15);
const LEASE_VALID: Duration = Duration::from_secs(45);
const LEASE_TAKE_AFTER: Duration = Duration::from_secs(75);
/// Timeout of a renewal request, and the time for which it is retried. The lease's validity counts from the start of the first attempt.
const LEASE_REQUEST_TIME_MAX: Duration = Duration::from_secs(5);
const LEASE_RETRY_TIME_MAX: Duration = Duration::from_secs(5);
/// Maximum number of attempts to renew the lease if an earlier attempt succeeded, but its response was lost.
const LEASE_TRIES_MAX: usize = 3;
/// Interval at which a waiting writer checks the lease, and delay before a failed renewal is retried.
const LEASE_CHECK_EVERY: Duration = Duration::from_secs(5);

/// Blocks on a request to the store, as other parts of a backup block on disk I/O.
fn block_on<T>(answer: impl Future<Output = T>) -> T {
    tokio::task::block_in_place(|| Handle::current().block_on(answer))
}

/// Opens HTTP clients whose requests are also retried if a proxy closes the new connection because the store is down. object_store
/// recognises only some of the errors that this causes, and does not retry the others.
#[derive(Debug)]
struct RetryingConnector;

impl HttpConnector for RetryingConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(RetryingClient(ReqwestConnector::default().connect(options)?)))
    }
}

#[derive(Debug)]
struct RetryingClient(HttpClient);

#[async_trait]
impl HttpService for RetryingClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        self.0.execute(request).await.map_err(|error| {
            let is_unsent =
                error.source().and_then(|error| error.downcast_ref()).is_some_and(reqwest::Error::is_request);
            if error.kind() == HttpErrorKind::Unknown && is_unsent {
                return HttpError::new(HttpErrorKind::Interrupted, io::Error::other(root_cause(&error).to_string()));
            }
            error
        })
    }
}

fn root_cause<'a>(error: &'a (dyn std::error::Error + 'static)) -> &'a (dyn std::error::Error + 'static) {
    std::iter::successors(Some(error), |error| (**error).source()).last().unwrap_or(error)
}

/// Returns whether the store did not respond, or only with server errors, until the retries ended. Also true for a few refusals, such as
/// status 400 or a denied listing, because object_store reports them as the same error.
fn is_unavailable(error: &Error) -> bool {
    matches!(error, Error::Generic { .. })
}

/// A path in a bucket.
#[derive(Clone, Debug)]
pub struct Bucket {
    store: Arc<dyn ObjectStore>,
    /// A client of the same store with short timeouts, for the lease.
    lease_store: Arc<dyn ObjectStore>,
    bandwidth: Arc<Bandwidth>,
    name: Arc<str>,
    at: Path,
    /// Time of the last renewal of the lease; `None` without a lease.
    lease_renewed: Arc<Mutex<Option<Instant>>>,
}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s3://{}/{}", self.name, self.at)
    }
}

impl Bucket {
    /// Opens a path of the form `BUCKET/PATH`. The endpoint and the credentials are configured by the environment variables of the
    /// AWS tools.
    pub fn open(address: &str) -> Result<Self, String> {
        let (name, path) = address.split_once('/').unwrap_or((address, ""));
        if name.is_empty() {
            return Err("invalid place \"s3://\": expected s3://BUCKET/PATH".into());
        }
        let at =
            Path::parse(path.trim_matches('/')).map_err(|error| format!("invalid place s3://{address}: {error}"))?;
        shkv_net::tls::install_default_provider();
        // Google and Alibaba do not support deleting several objects in one request.
        let mut builder = AmazonS3Builder::from_env()
            .with_bucket_name(name)
            .with_disable_bulk_delete(true)
            .with_http_connector(RetryingConnector);
        let keys = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
        if keys.iter().find_map(|key| builder.get_config_value(key)).is_some_and(|url| url.starts_with("http://")) {
            builder = builder.with_allow_http(true); // the endpoint was set to plain HTTP explicitly
        }
        let store = |timeout: Duration, retry_timeout| -> Result<Arc<dyn ObjectStore>, String> {
            let retry = RetryConfig { max_retries: usize::MAX, retry_timeout, ..RetryConfig::default() };
            let timeout = format!("{}s", timeout.as_secs());
            let timeout_key = AmazonS3ConfigKey::Client(ClientConfigKey::Timeout);
            let store = builder.clone().with_retry(retry).with_config(timeout_key, timeout).build();
            Ok(Arc::new(store.map_err(|error| format!("s3://{address}: {error}"))?))
        };
        let lease_store = store(LEASE_REQUEST_TIME_MAX, LEASE_RETRY_TIME_MAX)?;
        let store = store(REQUEST_TIME_MAX, OUTAGE_TIME_MAX)?;
        Ok(Self { store, lease_store, bandwidth: Arc::default(), name: name.into(), at, lease_renewed: Arc::default() })
    }

    fn failed(&self, error: &Error) -> StorageError {
        let (text, cause) = (error.to_string(), root_cause(error).to_string());
        let text = if text.contains(&cause) { format!("{self}: {text}") } else { format!("{self}: {text}: {cause}") };
        StorageError { text, is_unavailable: is_unavailable(error), is_damage: false }
    }

    /// Describes the failure of a request at the start of a backup.
    fn failed_check(&self, error: &Error, advice: &str) -> StorageError {
        let failed = self.failed(error);
        StorageError { text: format!("{}; {advice}", failed.text), ..failed }
    }

    pub fn join(&self, name: &str) -> Self {
        Self { at: self.at.clone().join(name), ..self.clone() }
    }

    /// Waits for a command's first response from the store, and logs a warning if it is slow.
    async fn first_response<T>(&self, response: impl Future<Output = T>) -> T {
        let mut response = pin!(response);
        if let Ok(response) = timeout(WARN_AFTER, &mut response).await {
            return response;
        }
        tracing::warn!("{self}: the store does not respond; retrying for up to {} s", OUTAGE_TIME_MAX.as_secs());
        response.await
    }

    /// Returns whether the object exists.
    pub fn exists(&self) -> Result<bool, StorageError> {
        match block_on(self.first_response(self.store.head(&self.at))) {
            Ok(_) => Ok(true),
            Err(Error::NotFound { .. }) => Ok(false),
            Err(error) => Err(self.failed(&error)),
        }
    }

    /// Returns the names of objects and prefixes directly below this path.
    pub fn names(&self) -> Result<Vec<String>, StorageError> {
        let listed = block_on(self.store.list_with_delimiter(Some(&self.at))).map_err(|error| self.failed(&error))?;
        let objects = listed.objects.iter().map(|object| &object.location);
        let names = objects.chain(&listed.common_prefixes).filter_map(|path| path.filename());
        Ok(names.filter(|name| *name != LEASE).map(str::to_owned).collect())
    }

    /// Returns the relative path and the size of each object below this path, if that sorts after `after`.
    pub fn files_after(&self, after: &str) -> Result<BTreeMap<String, u64>, StorageError> {
        let listing = match after {
            "" => self.store.list(Some(&self.at)),
            after => self.store.list_with_offset(Some(&self.at), &self.join(after).at),
        };
        let objects: Vec<_> = block_on(listing.try_collect()).map_err(|error| self.failed(&error))?;
        let prefix = format!("{}/", self.at);
        let relative = |path: &Path| path.as_ref().strip_prefix(&prefix).map(str::to_owned);
        Ok(objects.iter().filter_map(|object| Some((relative(&object.location)?, object.size))).collect())
    }

    /// Reads an object with one request. Returns nothing of one that exceeds `bytes_max`.
    pub fn read(&self, bytes_max: u64) -> Result<Bytes, StorageError> {
        let request = async {
            let found = self.store.get(&self.at).await?;
            if found.meta.size > bytes_max { Ok(Bytes::new()) } else { found.bytes().await }
        };
        block_on(request).map_err(|error| self.failed(&error))
    }

    pub fn read_range(&self, range: Range<u64>) -> Result<Bytes, StorageError> {
        let bytes = (range.end - range.start) as usize;
        let request = self.store.get_range(&self.at, range);
        block_on(self.bandwidth.transfer(bytes, request)).map_err(|error| self.failed(&error))
    }

    /// Returns whether the lease is valid.
    fn is_leased(&self) -> bool {
        self.lease_renewed.lock().is_some_and(|written| written.elapsed() < LEASE_VALID)
    }

    /// Waits until the lease is valid, which after an outage requires a renewal. Fails if another writer has taken the lease, or the outage
    /// lasts too long.
    async fn check_lease(&self) -> Result<(), StorageError> {
        let until = Instant::now() + OUTAGE_TIME_MAX;
        while !self.is_leased() {
            if self.lease_renewed.lock().is_none() {
                return Err(format!("{self}: another backup writes there now").into());
            }
            if Instant::now() >= until {
                let text = format!("{self}: the store has not answered for {} s", OUTAGE_TIME_MAX.as_secs());
                return Err(StorageError { text, is_unavailable: true, is_damage: false });
            }
            sleep(Duration::from_secs(1)).await;
        }
        Ok(())
    }

    pub fn write(&self, contents: Bytes) -> Result<(), StorageError> {
        let bytes = contents.len();
        let request = async {
            self.check_lease().await?; // after the wait for the link
            self.store.put(&self.at, contents.into()).await.map(drop).map_err(|error| self.failed(&error))
        };
        if bytes <= SMALL_BYTES_MAX { block_on(request) } else { block_on(self.bandwidth.transfer(bytes, request)) }
    }

    pub fn remove(&self) -> Result<(), StorageError> {
        block_on(self.check_lease())?;
        match block_on(self.store.delete(&self.at)) {
            Ok(()) | Err(Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.failed(&error)),
        }
    }

    pub fn begin(&self) -> Result<Upload, StorageError> {
        block_on(self.check_lease())?;
        Ok(Upload { bucket: self.clone(), buffer: BytesMut::new(), multipart: None, parts: JoinSet::new() })
    }

    /// Takes the lease, which keeps other backups from writing to this path. Fails unless the store can also renew it,
    /// and can serve a restore.
    pub fn lease(&self) -> Result<BucketLease, StorageError> {
        let lease = block_on(BucketLease::take(self.clone()))?;
        block_on(self.check_listings(&lease.object.at))?;
        block_on(lease.check_range())?;
        Ok(lease)
    }

    /// Checks that both kinds of listings return the lease.
    async fn check_listings(&self, lease: &Path) -> Result<(), StorageError> {
        let advice = "backups and restores need complete listings, and the right s3:ListBucket";
        let failed = |error| self.failed_check(&error, advice);
        let direct = self.store.list_with_delimiter(Some(&self.at)).await.map_err(failed)?.objects;
        let before_lease = self.join(&LEASE[..1]).at;
        let last = self.store.list_with_offset(Some(&self.at), &before_lease).try_collect().await.map_err(failed)?;
        if [direct, last].iter().all(|objects| objects.iter().any(|object| object.location == *lease)) {
            return Ok(());
        }
        Err(format!("{self}: a listing omits an object that was just written; {advice}").into())
    }
}

/// Upload of an object: one request if it is smaller than a part.
#[derive(Debug)]
pub struct Upload {
    bucket: Bucket,
    /// The start of the next part.
    buffer: BytesMut,
    /// `None` before the first part, and when it is finished.
    multipart: Option<Box<dyn MultipartUpload>>,
    /// The parts in flight.
    parts: JoinSet<Result<(), Error>>,
}

impl Upload {
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        self.buffer.extend_from_slice(bytes);
        while self.buffer.len() > PART_BYTES {
            self.send_part(PART_BYTES)?;
        }
        Ok(())
    }

    fn send_part(&mut self, bytes: usize) -> Result<(), StorageError> {
        self.wait_for_parts(PARTS_AT_ONCE as usize - 1)?;
        let bucket = &self.bucket;
        let multipart = match &mut self.multipart {
            Some(multipart) => multipart,
            none => {
                none.insert(block_on(bucket.store.put_multipart(&bucket.at)).map_err(|error| bucket.failed(&error))?)
            }
        };
        let request = multipart.put_part(self.buffer.split_to(bytes).freeze().into()); // not sent until it is polled
        let bandwidth = bucket.bandwidth.clone();
        self.parts.spawn(boxed(async move { bandwidth.transfer(bytes, request).await }));
        Ok(())
    }

    fn wait_for_parts(&mut self, in_flight_max: usize) -> Result<(), StorageError> {
        while self.parts.len() > in_flight_max
            && let Some(joined) = block_on(self.parts.join_next())
        {
            joined.map_err(|error| error.to_string())?.map_err(|error| self.bucket.failed(&error))?;
        }
        Ok(())
    }

    pub fn finish(mut self) -> Result<(), StorageError> {
        if self.multipart.is_none() {
            return self.bucket.write(self.buffer.split().freeze());
        }
        self.send_part(self.buffer.len())?;
        self.wait_for_parts(0)?;
        block_on(self.bucket.check_lease())?;
        let multipart = self.multipart.as_mut().expect("a part was sent");
        block_on(multipart.complete()).map_err(|error| self.bucket.failed(&error))?;
        self.multipart = None;
        Ok(())
    }
}

impl Drop for Upload {
    /// Aborts an unfinished upload, whose parts would otherwise keep their space in the store.
    fn drop(&mut self) {
        self.parts.abort_all();
        if let Some(mut multipart) = self.multipart.take().filter(|_| Handle::try_current().is_ok()) {
            let _ = block_on(timeout(ABORT_TIME_MAX, multipart.abort()));
        }
    }
}

/// Lease for a path. It is renewed in the background, and released when it is dropped.
#[derive(Debug)]
pub struct BucketLease {
    object: Bucket,
    id: u128,
    _renewing: DropGuard,
}

/// Content and version of the lease object, or `None` if it does not exist.
type LeaseVersion = Option<(Bytes, UpdateVersion)>;

async fn read_lease(store: &dyn ObjectStore, at: &Path) -> Result<LeaseVersion, Error> {
    let found = match store.get(at).await {
        Err(Error::NotFound { .. }) => return Ok(None),
        found => found?,
    };
    let version = UpdateVersion { e_tag: found.meta.e_tag.clone(), version: found.meta.version.clone() };
    Ok(Some((found.bytes().await?, version)))
}

/// Returns the start of the lease object of a writer.
fn owner_text(id: u128) -> String {
    format!("{id:032x} ")
}

/// Writes the lease object if it has not changed since `last`, or was changed only by the writer `id`. Returns `None` if another writer has
/// changed it, and [`Error::Precondition`] if the store refuses although the object is unchanged.
async fn write_lease(object: &Bucket, id: u128, mut last: LeaseVersion) -> Result<Option<UpdateVersion>, Error> {
    let owner = owner_text(id);
    let store = &*object.lease_store;
    for _ in 0..LEASE_TRIES_MAX {
        let began = Instant::now();
        let text = format!("{owner}{}\n", platform::unix_time().as_millis()); // the time makes each renewal visible to other writers
        let mode = last.as_ref().map_or(PutMode::Create, |(_, version)| PutMode::Update(version.clone()));
        let payload = PutPayload::from(text.clone());
        let written = match store.put_opts(&object.at, payload.clone(), PutOptions::from(mode)).await {
            // Conditional puts are disabled by AWS_CONDITIONAL_PUT=disabled.
            Err(Error::NotImplemented { .. } | Error::NotSupported { .. }) => store.put(&object.at, payload).await,
            written => written,
        };
        let version = match written {
            Ok(written) => UpdateVersion { e_tag: written.e_tag, version: written.version },
            Err(error @ (Error::AlreadyExists { .. } | Error::Precondition { .. })) => {
                match read_lease(store, &object.at).await? {
                    Some((content, version)) if content == text.as_bytes() => version,
                    // Ceph does that, because it compares an ETag without its quotes.
                    Some((_, version)) if last.as_ref().is_some_and(|(_, last)| last.e_tag == version.e_tag) => {
                        return Err(error);
                    }
                    found @ Some(_)
                        if found.as_ref().is_some_and(|(content, _)| content.starts_with(owner.as_bytes())) =>
                    {
                        last = found;
                        continue;
                    }
                    _ => return Ok(None),
                }
            }
            Err(error) => return Err(error),
        };
        *object.lease_renewed.lock() = Some(began);
        return Ok(Some(version));
    }
    Ok(None)
}

impl BucketLease {
    async fn take(url: Bucket) -> Result<Self, StorageError> {
        let object = url.join(LEASE);
        let failed = |error: Error| object.failed(&error);
        let taken = || Err(format!("another backup writes to {url}").into());
        let mut last = url.first_response(read_lease(&*object.store, &object.at)).await.map_err(failed)?;
        if last.is_some() {
            let text = "another backup is running or was killed; waiting for its lease to expire";
            tracing::warn!("{url}: {text}");
        }
        let until = Instant::now() + LEASE_TAKE_AFTER;
        while let Some((content, _)) = &last
            && Instant::now() < until
        {
            sleep(LEASE_CHECK_EVERY).await;
            let newer = read_lease(&*object.store, &object.at).await.map_err(failed)?;
            if newer.as_ref().is_some_and(|(newer, _)| newer != content) {
                return taken();
            }
            last = newer;
        }
        let id = platform::rng().random();
        let refused = |error| url.failed_check(&error, WITHOUT_CONDITIONS);
        let Some(version) = write_lease(&object, id, last).await.map_err(refused)? else { return taken() };
        let stop = CancellationToken::new();
        let lease = Self { object: object.clone(), id, _renewing: stop.clone().drop_guard() };
        // If the first renewal fails, the lease is released, and nothing else has been written.
        let Some(version) = write_lease(&object, id, Some((Bytes::new(), version))).await.map_err(refused)? else {
            *object.lease_renewed.lock() = None;
            return taken();
        };
        tokio::spawn(boxed(renew(object, id, version, stop)));
        Ok(lease)
    }

    /// Checks that the store returns a part of an object.
    async fn check_range(&self) -> Result<(), StorageError> {
        let object = &self.object;
        let advice = "a restore reads parts of objects, so use a store and a proxy that support the header Range";
        let owner = owner_text(self.id);
        let part = object.store.get_range(&object.at, 1..owner.len() as u64).await;
        if part.map_err(|error| object.failed_check(&error, advice))? != owner[1..] {
            return Err(format!("{object}: the store returns wrong bytes; {advice}").into());
        }
        Ok(())
    }
}

async fn renew(object: Bucket, id: u128, mut version: UpdateVersion, stop: CancellationToken) {
    let mut pause = LEASE_EVERY;
    while stop.run_until_cancelled(sleep(pause)).await.is_some() {
        pause = LEASE_EVERY;
        match write_lease(&object, id, Some((Bytes::new(), version.clone()))).await {
            Ok(Some(newer)) => version = newer,
            Ok(None) => {
                *object.lease_renewed.lock() = None;
                return;
            }
            Err(error) => {
                tracing::warn!("{object}: {error}");
                pause = LEASE_CHECK_EVERY;
            }
        }
    }
}

impl Drop for BucketLease {
    fn drop(&mut self) {
        if self.object.is_leased() && Handle::try_current().is_ok() {
            // If this fails, the next backup waits for the lease to expire.
            let _ = block_on(self.object.lease_store.delete(&self.object.at));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::terminal::outcome::CliError;
    use object_store::memory::InMemory;

    fn bucket(store: impl ObjectStore) -> Bucket {
        let store: Arc<dyn ObjectStore> = Arc::new(store);
        let at = Path::from(LEASE);
        Bucket {
            store: store.clone(),
            lease_store: store,
            bandwidth: Arc::default(),
            name: "b".into(),
            at,
            lease_renewed: Arc::default(),
        }
    }

    /// A store that responds to all requests with this status, or does not respond.
    #[derive(Clone, Debug)]
    struct FailingStore(Option<u16>);

    impl HttpConnector for FailingStore {
        fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
            Ok(HttpClient::new(self.clone()))
        }
    }

    #[async_trait]
    impl HttpService for FailingStore {
        async fn call(&self, _: HttpRequest) -> Result<HttpResponse, HttpError> {
            let no_response = || HttpError::new(HttpErrorKind::Timeout, io::Error::from(io::ErrorKind::TimedOut));
            let mut response = HttpResponse::new(Bytes::new().into());
            *response.status_mut() = self.0.ok_or_else(no_response)?.try_into().unwrap();
            Ok(response)
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn only_outages_are_unavailable() {
        for (status, is_unavailable) in [(None, true), (Some(503), true), (Some(403), false)] {
            let retry = RetryConfig { max_retries: 0, ..RetryConfig::default() };
            let store = AmazonS3Builder::new().with_bucket_name("b").with_skip_signature(true).with_retry(retry);
            let bucket = bucket(store.with_http_connector(FailingStore(status)).build().unwrap());
            let head_error = bucket.exists().unwrap_err();
            for error in [head_error, bucket.read_range(0..1).unwrap_err()] {
                assert_eq!(matches!(CliError::from(error), CliError::Unavailable(_)), is_unavailable, "{status:?}");
            }
        }
    }

    #[tokio::test]
    async fn lost_response_keeps_lease() {
        let object = bucket(InMemory::new());
        let first = write_lease(&object, 7, None).await.unwrap().unwrap();
        let last = Some((Bytes::new(), first));
        // The renewal succeeds, but its response is lost, so the writer still has the earlier version.
        write_lease(&object, 7, last.clone()).await.unwrap().unwrap();
        assert!(write_lease(&object, 8, last.clone()).await.unwrap().is_none());
        let renewed = write_lease(&object, 7, last.clone()).await.unwrap();
        assert!(renewed.is_some() && object.is_leased());
        assert!(write_lease(&object, 8, renewed.map(|version| (Bytes::new(), version))).await.unwrap().is_some());
        assert!(write_lease(&object, 7, last).await.unwrap().is_none());
    }
}
