//! The spans of a sampled training step (docs/operations/tracing.md).

use std::ops::Range;
use std::time::SystemTime;

use downpour_client::Session;
use downpour_node::trace::Span;

/// Decides whether a step is traced and returns its span. `read` is when its batch was read.
pub(crate) fn step(session: &Session, read: Range<SystemTime>) -> Span {
    let span = Span::sampled("step", read.start);
    if span.is_recorded() {
        span.text("downpour.job", &session.state().view.spec.name);
        span.int("downpour.session", session.id().0);
        span.past_child("read", read);
    }
    span
}
