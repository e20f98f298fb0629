//! The messages of etcd's API, with the field numbers and JSON names of its `rpc.proto`. Fields that make no difference
//! here are omitted, messages of the same form share a type, and the fields of a `oneof` are ordinary fields. Pure.

use crate::json::{Json, read_field, write_field};
use bytes::Bytes;
use serde_json::Value;
use shkv_proto::etcd::{KeyHead, KeyState};

const SORT_ORDERS: &[&str] = &["NONE", "ASCEND", "DESCEND"];
const SORT_TARGETS: &[&str] = &["KEY", "VERSION", "CREATE", "MOD", "VALUE"];
const COMPARE_RESULTS: &[&str] = &["EQUAL", "GREATER", "LESS", "NOT_EQUAL"];
const COMPARE_TARGETS: &[&str] = &["VERSION", "CREATE", "MOD", "VALUE", "LEASE"];
const EVENT_KINDS: &[&str] = &["PUT", "DELETE"];
/// A filter has the number of the kind of event that it removes.
const FILTERS: &[&str] = &["NOPUT", "NODELETE"];
const ALARM_ACTIONS: &[&str] = &["GET", "ACTIVATE", "DEACTIVATE"];
const ALARM_TYPES: &[&str] = &["NONE", "NOSPACE", "CORRUPT"];

/// A message in both encodings.
pub(crate) trait Message: prost::Message + Json + 'static {}

impl<T: prost::Message + Json + 'static> Message for T {}

/// Expands to its second argument if present, and otherwise to the first.
macro_rules! or {
    ($default:expr) => {
        $default
    };
    ($default:expr, $given:expr) => {
        $given
    };
}

/// Declares messages. A field is `NUMBER NAME [as JSON_NAME]: TYPE = [PROST_TYPE] [in ENUM_NAMES]`.
macro_rules! messages {
    ($(
        $(#[$doc:meta])*
        $name:ident { $($tag:tt $field:ident $(as $json:literal)?: $type:ty = [$($kind:tt)*] $(in $names:ident)?,)* }
    )*) => {$(
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
        pub(crate) struct $name {
            $(#[prost($($kind)*, tag = $tag)] pub(crate) $field: $type,)*
        }

        impl Json for $name {
            fn write(&self, _: &[&str], out: &mut String) {
                out.push('{');
                $(write_field(or!(stringify!($field) $(, $json)?), &self.$field, or!(&[] $(, $names)?), out);)*
                out.push('}');
            }

            fn read(_value: &Value, _: &[&str]) -> Result<Self, String> {
                Ok(Self { $($field: read_field(_value, or!(stringify!($field) $(, $json)?), or!(&[] $(, $names)?))?,)* })
            }
        }
    )*};
}

messages! {
    /// A request whose fields make no difference.
    Empty {}
    /// The response of calls that return nothing else, such as `Compact` and `Unlock`.
    HeaderOnly {
        1 header: Option<ResponseHeader> = [message, optional],
    }
    /// The start of each response.
    ResponseHeader {
        1 cluster_id: u64 = [uint64],
        2 member_id: u64 = [uint64],
        3 revision: i64 = [int64],
        4 raft_term: u64 = [uint64],
    }
    /// A key with its state and value.
    KeyValue {
        1 key: Bytes = [bytes = "bytes"],
        2 create_revision: i64 = [int64],
        3 mod_revision: i64 = [int64],
        4 version: i64 = [int64],
        5 value: Bytes = [bytes = "bytes"],
        6 lease: i64 = [int64],
    }
    /// Reads keys.
    RangeRequest {
        1 key: Bytes = [bytes = "bytes"],
        2 range_end: Bytes = [bytes = "bytes"],
        3 limit: i64 = [int64],
        4 revision: i64 = [int64],
        5 sort_order: i32 = [int32] in SORT_ORDERS,
        6 sort_target: i32 = [int32] in SORT_TARGETS,
        7 serializable: bool = [bool],
        8 keys_only: bool = [bool],
        9 count_only: bool = [bool],
        10 min_mod_revision: i64 = [int64],
        11 max_mod_revision: i64 = [int64],
        12 min_create_revision: i64 = [int64],
        13 max_create_revision: i64 = [int64],
    }
    /// `count` covers the whole range, regardless of the limit and the filters.
    RangeResponse {
        1 header: Option<ResponseHeader> = [message, optional],
        2 kvs: Vec<KeyValue> = [message, repeated],
        3 more: bool = [bool],
        4 count: i64 = [int64],
    }
    /// Writes a key.
    PutRequest {
        1 key: Bytes = [bytes = "bytes"],
        2 value: Bytes = [bytes = "bytes"],
        3 lease: i64 = [int64],
        4 prev_kv: bool = [bool],
        5 ignore_value: bool = [bool],
        6 ignore_lease: bool = [bool],
    }
    /// The result of a put.
    PutResponse {
        1 header: Option<ResponseHeader> = [message, optional],
        2 prev_kv: Option<KeyValue> = [message, optional],
    }
    /// Deletes keys.
    DeleteRangeRequest {
        1 key: Bytes = [bytes = "bytes"],
        2 range_end: Bytes = [bytes = "bytes"],
        3 prev_kv: bool = [bool],
    }
    /// The result of a delete.
    DeleteRangeResponse {
        1 header: Option<ResponseHeader> = [message, optional],
        2 deleted: i64 = [int64],
        3 prev_kvs: Vec<KeyValue> = [message, repeated],
    }
    /// An operation of a transaction. One field is set.
    RequestOp {
        1 request_range: Option<RangeRequest> = [message, optional],
        2 request_put: Option<PutRequest> = [message, optional],
        3 request_delete_range: Option<DeleteRangeRequest> = [message, optional],
        4 request_txn: Option<TxnRequest> = [message, optional],
    }
    /// The result of an operation. One field is set.
    ResponseOp {
        1 response_range: Option<RangeResponse> = [message, optional],
        2 response_put: Option<PutResponse> = [message, optional],
        3 response_delete_range: Option<DeleteRangeResponse> = [message, optional],
        4 response_txn: Option<TxnResponse> = [message, optional],
    }
    /// A comparison. `target` selects one of the fields 4 to 8 as its operand.
    Compare {
        1 result: i32 = [int32] in COMPARE_RESULTS,
        2 target: i32 = [int32] in COMPARE_TARGETS,
        3 key: Bytes = [bytes = "bytes"],
        4 version: i64 = [int64],
        5 create_revision: i64 = [int64],
        6 mod_revision: i64 = [int64],
        7 value: Bytes = [bytes = "bytes"],
        8 lease: i64 = [int64],
        64 range_end: Bytes = [bytes = "bytes"],
    }
    /// Runs `success` if all comparisons hold, and otherwise `failure`.
    TxnRequest {
        1 compare: Vec<Compare> = [message, repeated],
        2 success: Vec<RequestOp> = [message, repeated],
        3 failure: Vec<RequestOp> = [message, repeated],
    }
    /// The results of the operations that ran.
    TxnResponse {
        1 header: Option<ResponseHeader> = [message, optional],
        2 succeeded: bool = [bool],
        3 responses: Vec<ResponseOp> = [message, repeated],
    }
    /// Makes the revisions below one unreadable.
    CompactionRequest {
        1 revision: i64 = [int64],
    }
    /// A request of a watch stream. One field is set.
    WatchRequest {
        1 create_request: Option<WatchCreateRequest> = [message, optional],
        2 cancel_request: Option<WatchCancelRequest> = [message, optional],
        3 progress_request: Option<Empty> = [message, optional],
    }
    /// Adds a watcher to the stream.
    WatchCreateRequest {
        1 key: Bytes = [bytes = "bytes"],
        2 range_end: Bytes = [bytes = "bytes"],
        3 start_revision: i64 = [int64],
        4 progress_notify: bool = [bool],
        5 filters: Vec<i32> = [int32, repeated] in FILTERS,
        6 prev_kv: bool = [bool],
        7 watch_id: i64 = [int64],
        8 fragment: bool = [bool],
    }
    /// Removes a watcher.
    WatchCancelRequest {
        1 watch_id: i64 = [int64],
    }
    /// A change of a key.
    Event {
        1 kind as "type": i32 = [int32] in EVENT_KINDS,
        2 kv: Option<KeyValue> = [message, optional],
        3 prev_kv: Option<KeyValue> = [message, optional],
    }
    /// Events, progress, or the start or the end of a watcher.
    WatchResponse {
        1 header: Option<ResponseHeader> = [message, optional],
        2 watch_id: i64 = [int64],
        3 created: bool = [bool],
        4 canceled: bool = [bool],
        5 compact_revision: i64 = [int64],
        6 cancel_reason: String = [string],
        7 fragment: bool = [bool],
        11 events: Vec<Event> = [message, repeated],
    }
    /// Creates a lease; with an id of 0 the server chooses one.
    LeaseGrantRequest {
        1 ttl as "TTL": i64 = [int64],
        2 id as "ID": i64 = [int64],
    }
    /// The request of `LeaseRevoke` and `LeaseKeepAlive`, and an item of a list of leases.
    LeaseId {
        1 id as "ID": i64 = [int64],
    }
    /// The response of `LeaseGrant` and `LeaseKeepAlive`.
    LeaseResponse {
        1 header: Option<ResponseHeader> = [message, optional],
        2 id as "ID": i64 = [int64],
        3 ttl as "TTL": i64 = [int64],
    }
    /// Reads a lease.
    LeaseTimeToLiveRequest {
        1 id as "ID": i64 = [int64],
        2 keys: bool = [bool],
    }
    /// `ttl` is the time left, or -1 if the lease does not exist.
    LeaseTimeToLiveResponse {
        1 header: Option<ResponseHeader> = [message, optional],
        2 id as "ID": i64 = [int64],
        3 ttl as "TTL": i64 = [int64],
        4 granted_ttl as "grantedTTL": i64 = [int64],
        5 keys: Vec<Bytes> = [bytes = "bytes", repeated],
    }
    /// All leases.
    LeaseLeasesResponse {
        1 header: Option<ResponseHeader> = [message, optional],
        2 leases: Vec<LeaseId> = [message, repeated],
    }
    /// A member of a cluster.
    Member {
        1 id as "ID": u64 = [uint64],
        2 name: String = [string],
        3 peer_urls as "peerURLs": Vec<String> = [string, repeated],
        4 client_urls as "clientURLs": Vec<String> = [string, repeated],
    }
    /// All members.
    MemberListResponse {
        1 header: Option<ResponseHeader> = [message, optional],
        2 members: Vec<Member> = [message, repeated],
    }
    /// Lists or changes alarms.
    AlarmRequest {
        1 action: i32 = [int32] in ALARM_ACTIONS,
        3 alarm: i32 = [int32] in ALARM_TYPES,
    }
    /// An active alarm.
    AlarmMember {
        1 member_id as "memberID": u64 = [uint64],
        2 alarm: i32 = [int32] in ALARM_TYPES,
    }
    /// The alarms that were listed or changed.
    AlarmResponse {
        1 header: Option<ResponseHeader> = [message, optional],
        2 alarms: Vec<AlarmMember> = [message, repeated],
    }
    /// The state of a member.
    StatusResponse {
        1 header: Option<ResponseHeader> = [message, optional],
        2 version: String = [string],
        3 db_size as "dbSize": i64 = [int64],
        4 leader: u64 = [uint64],
        5 raft_index as "raftIndex": u64 = [uint64],
        6 raft_term as "raftTerm": u64 = [uint64],
        7 raft_applied_index as "raftAppliedIndex": u64 = [uint64],
        8 errors: Vec<String> = [string, repeated],
        9 db_size_in_use as "dbSizeInUse": i64 = [int64],
    }
    /// Exchanges a password for a token.
    AuthenticateRequest {
        1 name: String = [string],
        2 password: String = [string],
    }
    /// The token of later requests.
    AuthenticateResponse {
        1 header: Option<ResponseHeader> = [message, optional],
        2 token: String = [string],
    }
    /// Whether clients can log in.
    AuthStatusResponse {
        1 header: Option<ResponseHeader> = [message, optional],
        2 enabled: bool = [bool],
        3 auth_revision as "authRevision": u64 = [uint64],
    }
    /// Waits for a lock, which then lasts as long as the lease.
    LockRequest {
        1 name: Bytes = [bytes = "bytes"],
        2 lease: i64 = [int64],
    }
    /// The key that exists while the lock is held.
    LockResponse {
        1 header: Option<ResponseHeader> = [message, optional],
        2 key: Bytes = [bytes = "bytes"],
    }
    /// Releases a lock.
    UnlockRequest {
        1 key: Bytes = [bytes = "bytes"],
    }
    /// Waits to lead an election.
    CampaignRequest {
        1 name: Bytes = [bytes = "bytes"],
        2 lease: i64 = [int64],
        3 value: Bytes = [bytes = "bytes"],
    }
    /// A leadership. `rev` is the create revision of its key.
    LeaderKey {
        1 name: Bytes = [bytes = "bytes"],
        2 key: Bytes = [bytes = "bytes"],
        3 rev: i64 = [int64],
        4 lease: i64 = [int64],
    }
    /// The result of a campaign.
    CampaignResponse {
        1 header: Option<ResponseHeader> = [message, optional],
        2 leader: Option<LeaderKey> = [message, optional],
    }
    /// Changes the value of a leader.
    ProclaimRequest {
        1 leader: Option<LeaderKey> = [message, optional],
        2 value: Bytes = [bytes = "bytes"],
    }
    /// Ends a leadership.
    ResignRequest {
        1 leader: Option<LeaderKey> = [message, optional],
    }
    /// The request of `Leader` and `Observe`.
    LeaderRequest {
        1 name: Bytes = [bytes = "bytes"],
    }
    /// The key of a leader, with its value.
    LeaderResponse {
        1 header: Option<ResponseHeader> = [message, optional],
        2 kv: Option<KeyValue> = [message, optional],
    }
    /// The request of gRPC's health service.
    HealthCheckRequest {
        1 service: String = [string],
    }
    /// The health of a service.
    HealthCheckResponse {
        1 status: i32 = [int32],
    }
}

impl KeyValue {
    /// Converts the rows of a page. `values` has their concatenated values.
    pub(crate) fn all(rows: Vec<KeyHead>, mut values: Bytes) -> impl Iterator<Item = Self> {
        rows.into_iter().map(move |KeyHead { key, state, value_bytes }| {
            let KeyState { changed, create_revision, version, lease } = state;
            let value = values.split_to(values.len().min(value_bytes as usize));
            Self { key, create_revision, mod_revision: changed.revision, version, value, lease }
        })
    }

    /// Returns the memory that it takes.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>() + self.key.len() + self.value.len()
    }
}
