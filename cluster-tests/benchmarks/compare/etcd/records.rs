//! Fills etcd with sandbox records.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use etcd_client::{Txn, TxnOp};
use tokio::task::JoinSet;

use super::Etcd;
use super::agents::{Agent, sandbox};

/// Puts per transaction: etcd's maximum.
const PUTS: u64 = 128;
/// Transactions in flight.
const WRITERS: usize = 8;

/// Writes `records` sandbox records.
pub async fn fill(etcd: &Etcd, records: u64) -> anyhow::Result<()> {
    let next = Arc::new(AtomicU64::new(0));
    let mut writers = JoinSet::new();
    for client in etcd.clients(WRITERS as u16 * 32).await? {
        let (mut client, next) = (client.kv_client(), Arc::clone(&next));
        writers.spawn(async move {
            loop {
                let first = next.fetch_add(PUTS, Ordering::Relaxed);
                if first >= records {
                    return Ok::<(), etcd_client::Error>(());
                }
                let put = |number: u64| {
                    let (name, agent) = (format!("web-{number}"), Agent::empty(number % 100).key);
                    TxnOp::put(format!("sandboxes/{name}"), sandbox(&name, &agent), None)
                };
                let puts: Vec<_> = (first..records.min(first + PUTS)).map(put).collect();
                client.txn(Txn::new().and_then(puts)).await?;
            }
        });
    }
    while let Some(written) = writers.join_next().await {
        written??;
    }
    Ok(())
}
