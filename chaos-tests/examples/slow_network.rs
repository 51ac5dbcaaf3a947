//! Runs a proxy that adds latency in front of a server started with `--advertise 127.0.0.1:7999`:
//!
//! ```text
//! cargo run -p downpour-chaos-tests --example slow_network -- 127.0.0.1:7999 127.0.0.1:7171 10
//! ```
//!
//! This delays all traffic to and from 127.0.0.1:7171 by 10 ms until the proxy is killed.

use std::time::Duration;

use anyhow::{Context as _, bail};
use downpour_chaos_tests::proxy::Proxy;

/// The system allocator would fault in new pages for every buffer that waits for its delay.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [listen, target, delay_ms] = arguments.as_slice() else {
        bail!("usage: slow_network LISTEN TARGET MILLISECONDS");
    };
    let delay = Duration::from_millis(delay_ms.parse().context("MILLISECONDS")?);
    let proxy = Proxy::start(listen, delay)?;
    proxy.forward_to(target);
    loop {
        std::thread::park();
    }
}
