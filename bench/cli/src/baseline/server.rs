//! The baseline server.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, PoisonError, RwLock};

use anyhow::{Context as _, ensure};
use downpour_bench::protocol::{BaselineConfig, Inbox, Response, respond};
use downpour_bench::workload::LEARNING_RATE;

use super::table::{QUAD, Table};
use super::{Connection, PULL_DENSE, PULL_ROWS, PUSH_DENSE, PUSH_ROWS};
use crate::huge_pages;

/// Number of dense gradient floats read from the socket at a time.
const CHUNK_FLOATS: usize = 65_536;

struct Parameters {
    table: Table,
    dense: RwLock<Vec<f32>>,
    /// Address of the backup that pushes are forwarded to.
    backup: Option<String>,
}

/// Serves requests until the parent closes stdin.
pub(crate) fn serve(config: BaselineConfig, inbox: &mut Inbox) -> anyhow::Result<()> {
    let parameters = Arc::new(Parameters {
        table: Table::new(config.rows, config.dim),
        dense: RwLock::new(huge_pages::filled(0.0, config.dense_floats)),
        backup: config.backup,
    });
    let listener =
        TcpListener::bind("127.0.0.1:0").context("cannot listen on the loopback interface")?;
    let address = listener.local_addr()?.to_string();
    std::thread::Builder::new().name("accept".into()).spawn(move || {
        for stream in listener.incoming().flatten() {
            let parameters = parameters.clone();
            std::thread::spawn(move || {
                // A worker may disconnect at any time, even mid-request, so errors are expected.
                let _ = connection(stream, &parameters);
            });
        }
    })?;
    respond(&Response::Ready { address: Some(address) })?;
    // The parent sends no commands, so this blocks until stdin is closed.
    inbox.wait::<()>().map(drop)
}

fn connection(mut stream: TcpStream, parameters: &Parameters) -> anyhow::Result<()> {
    stream.set_nodelay(true)?;
    let Parameters { table, dense, backup } = parameters;
    let mut backup = backup.as_deref().map(Connection::connect).transpose()?;
    let mut ids: Vec<u64> = Vec::new();
    let mut quads: Vec<[f32; QUAD]> = Vec::new();
    let mut chunk = vec![0.0f32; CHUNK_FLOATS];
    loop {
        let mut header = [0u32; 2];
        stream.read_exact(bytemuck::cast_slice_mut(&mut header))?;
        let operation = u32::from_le(header[0]);
        let count = u32::from_le(header[1]) as usize;
        match operation {
            PULL_ROWS | PUSH_ROWS => {
                ids.resize(count, 0);
                quads.resize(count * table.row_quads(), [0.0; QUAD]);
                stream.read_exact(bytemuck::cast_slice_mut(&mut ids))?;
                if operation == PULL_ROWS {
                    table.pull(&ids, &mut quads);
                    stream.write_all(bytemuck::cast_slice(&quads))?;
                } else {
                    stream.read_exact(bytemuck::cast_slice_mut(&mut quads))?;
                    if let Some(backup) = &mut backup {
                        backup.send(PUSH_ROWS, &ids, bytemuck::cast_slice(&quads))?;
                    }
                    table.push(&ids, &quads);
                    if let Some(backup) = &mut backup {
                        backup.wait_for_ack()?;
                    }
                    stream.write_all(&[1])?;
                }
            }
            PULL_DENSE => {
                let dense = dense.read().unwrap_or_else(PoisonError::into_inner);
                stream.write_all(bytemuck::cast_slice(&dense))?;
            }
            _ => {
                ensure!(operation == PUSH_DENSE, "unknown operation {operation}");
                ensure!(
                    backup.is_none(),
                    "a baseline server with a backup does not support dense pushes"
                );
                let mut dense = dense.write().unwrap_or_else(PoisonError::into_inner);
                for values in dense.chunks_mut(CHUNK_FLOATS) {
                    let gradients = &mut chunk[..values.len()];
                    stream.read_exact(bytemuck::cast_slice_mut(gradients))?;
                    for (value, gradient) in values.iter_mut().zip(gradients) {
                        *value -= LEARNING_RATE * *gradient;
                    }
                }
                stream.write_all(&[1])?;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts a server with ten rows that accepts one connection.
    fn start(backup: Option<String>) -> (Arc<Parameters>, String) {
        let table = Table::new(10, QUAD as u32);
        let parameters = Arc::new(Parameters { table, dense: RwLock::default(), backup });
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound");
        let served = Arc::clone(&parameters);
        std::thread::spawn(move || connection(listener.accept()?.0, &served));
        (parameters, address.to_string())
    }

    #[test]
    fn relay_acks_after_it_and_its_backup_apply_a_push() {
        let (backup, address) = start(None);
        let (relay, address) = start(Some(address));
        let mut requests = Connection::connect(&address).expect("connect");
        requests.send(PUSH_ROWS, &[0], &[1.0; QUAD]).expect("sent");
        requests.wait_for_ack().expect("applied");
        for server in [backup, relay] {
            let mut row = [[0.0; QUAD]];
            server.table.pull(&[0], &mut row);
            assert_eq!(row, [[-LEARNING_RATE; QUAD]]);
        }
    }
}
