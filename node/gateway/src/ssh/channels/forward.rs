//! A channel that carries one forwarded connection, whichever side has opened it.

use std::time::Duration;

use russh::server::Msg;
use russh::{Channel, ChannelMsg, ChannelReadHalf};
use sandkeeper_client::{PortReader, PortWriter};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// How long the box may take to read what the client sent before it closed the channel.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Copies bytes in both directions until both have ended or one fails. `closed` reports that the client has closed the
/// channel.
pub(in crate::ssh) async fn forward(
    channel: Channel<Msg>,
    (writer, mut reader): (PortWriter, PortReader),
    closed: CancellationToken,
) {
    let (mut from_client, to_client) = channel.split();
    let download = async {
        while let Some(data) = reader.next().await.ok()? {
            // As in TCP, data for a closed connection resets it.
            closed.run_until_cancelled(to_client.data_bytes(data)).await?.ok()?;
        }
        to_client.eof().await.ok()?;
        reader.finish().await.ok()
    };
    let upload = async {
        upload(&mut from_client, writer).await;
        // A channel that the gateway has opened may close before anybody knows its token.
        while from_client.wait().await.is_some() {}
        closed.cancel();
        std::future::pending::<()>().await;
    };
    let drain_timeout = async {
        closed.cancelled().await;
        sleep(DRAIN_TIMEOUT).await;
    };
    tokio::select! {
        _ = download => {}
        () = upload => {}
        () = drain_timeout => {}
    }
    let _ = to_client.close().await;
}

/// Dropping the writer passes the end of the stream on to the box.
async fn upload(from_client: &mut ChannelReadHalf, writer: PortWriter) {
    loop {
        let is_open = match from_client.wait().await {
            Some(ChannelMsg::Data { data }) => writer.write(data).await,
            Some(ChannelMsg::Eof | ChannelMsg::Close) | None => false,
            Some(_) => true,
        };
        if !is_open {
            return;
        }
    }
}
