//! Sets up logging to stderr.

use anyhow::Context as _;
use tracing::error;
use tracing_subscriber::filter::EnvFilter;
use tracing_subscriber::layer::{Layer as _, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::config::{Common, LogFormat};

/// Sets up logging and panic reporting for the process. Call it once.
pub fn init(config: &Common) -> anyhow::Result<()> {
    let filter = config.log_level.parse::<EnvFilter>().context("cannot parse log_level")?;
    let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    let log = match config.log_format {
        LogFormat::Text => {
            lines.with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr())).boxed()
        }
        LogFormat::Json => lines.json().flatten_event(true).boxed(),
    };
    tracing_subscriber::registry()
        .with(log.with_filter(filter))
        .try_init()
        .context("cannot set up logging")?;
    report_panics();
    Ok(())
}

/// Installs a panic hook that logs the panic and then calls the previous hook.
fn report_panics() {
    let previous = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let place = panic.location().map(ToString::to_string);
        let payload = panic.payload();
        let text = payload.downcast_ref::<&str>().copied();
        let message = text
            .or_else(|| payload.downcast_ref::<String>().map(String::as_str))
            .unwrap_or("(non-string payload)");
        error!(place, message, "panic");
        previous(panic);
    }));
}
