//! Requests for an [etcd keyspace](shkv_proto::etcd).

use super::{Connection, Request, RequestOptions, RequestTarget};
use crate::Consistency;
use bytes::Bytes;
use shkv_proto::etcd::{EtcdCommand, EtcdQuery, EtcdRead, EtcdReadDone, EtcdWrite, EtcdWriteDone, FROM_ANY_REPLICA};
use shkv_proto::message::Failure;
use shkv_proto::{Frame, KeyspaceId, Kind, codec};

impl Connection {
    /// Changes an etcd keyspace.
    pub async fn etcd_write(
        &self,
        keyspace: KeyspaceId,
        command: &EtcdCommand<'_>,
        options: &RequestOptions,
    ) -> Result<EtcdWriteDone, Failure> {
        let head = |_, id| codec::encode(&EtcdWrite { keyspace, id, command: command.clone() });
        let keyspaces = [keyspace];
        let request = Request::new(Kind::EtcdWrite, keyspace, RequestTarget::Keyspaces(&keyspaces), &head);
        self.call_with(&request, options, |frame: Frame| codec::decode(&frame.tail)).await
    }

    /// Returns whether a keyspace is an etcd keyspace. Needs the right `admin`, and the feature level of such keyspaces.
    pub async fn is_etcd(&self, keyspace: KeyspaceId, options: &RequestOptions) -> Result<bool, Failure> {
        Ok(self.etcd_read(keyspace, EtcdQuery::Status, false, options).await?.0.error.is_none())
    }

    /// Reads an etcd keyspace. Returns the response with its values. With `waits`, a query for events waits for one.
    pub async fn etcd_read(
        &self,
        keyspace: KeyspaceId,
        query: EtcdQuery<'_>,
        waits: bool,
        options: &RequestOptions,
    ) -> Result<(EtcdReadDone, Bytes), Failure> {
        let head = |_, _| codec::encode(&EtcdRead { keyspace, query });
        let keyspaces = [keyspace];
        let kind = if waits { Kind::EtcdWatch } else { Kind::EtcdRead };
        let mut request = Request::new(kind, keyspace, RequestTarget::Keyspaces(&keyspaces), &head);
        if options.consistency == Consistency::Eventual && matches!(query, EtcdQuery::Range { .. }) {
            request.tail = FROM_ANY_REPLICA.into();
        }
        self.call(&request, options).await.map(|response| (response.head, response.tail))
    }
}
