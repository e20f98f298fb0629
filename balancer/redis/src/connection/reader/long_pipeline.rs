//! Ends a pipeline whose client can send no more, and reads nothing before it has sent all.
//!
//! Closing the connection would make the client repeat the commands that were executed. So the rest is read, and only
//! counted. Each of these commands gets an error. The connection then closes, because a refused `SELECT` or `MULTI`
//! would change the meaning of later commands.

use super::super::input::{Input, pipeline_too_long};
use super::Reader;
use crate::resp::parse::Parser;
use crate::resp::reply::Reply;
use bytes::BytesMut;
use shkv_net::budget::FREE_BYTES;
use std::io;

/// Number of errors that are queued at a time.
const ERRORS_MAX: u64 = 256;

impl Reader {
    /// Refuses all commands that have not started, up to the end of the pipeline.
    pub(super) async fn refuse_rest(
        &mut self,
        input: &mut Input,
        parser: &mut Parser,
        buffer: &mut BytesMut,
    ) -> io::Result<()> {
        let connection = self.connection.clone();
        let failure = pipeline_too_long();
        tracing::warn!(client = ?connection.peer_addr, "refusing the rest of a Redis pipeline: {failure}");
        self.session.abort_transaction();
        // A client that reads has sent all. Only then does its silence end the input.
        let finish_once_read = async {
            connection.outbox.drained_to(0).await;
            connection.close.finish.cancel();
            std::future::pending::<!>().await
        };
        let refused = tokio::select! { // the first arm never ends
            biased;
            never = finish_once_read => match never {},
            refused = self.count_rest(input, parser, buffer) => refused?,
        };
        for number in 1..=refused {
            self.reply(Reply::from_failure(&failure)).await?;
            if number.is_multiple_of(ERRORS_MAX) || number == refused {
                self.finish_earlier().await?;
                connection.outbox.drained_to(FREE_BYTES).await;
            }
        }
        Ok(())
    }

    /// Reads to the end of the input, or to a protocol error. Returns the number of commands.
    async fn count_rest(&mut self, input: &mut Input, parser: &mut Parser, buffer: &mut BytesMut) -> io::Result<u64> {
        let mut commands = 0;
        loop {
            match parser.next(buffer, false) {
                Ok(Some(_)) => {
                    commands += 1;
                    self.intake.complete_request();
                }
                Ok(None) => match self.receive(input, buffer, parser).await? {
                    0 => return Ok(commands),
                    bytes => self.connection.outbox.peer_progress().add_received(bytes),
                },
                Err(_) => return Ok(commands),
            }
        }
    }
}
