//! Formats numbers and times for display. A value that is not finite is shown as a dash.

use std::time::{Duration, SystemTime};

/// Formats a loss or a score with five significant digits, such as `0.69315`.
pub(super) fn score(value: f64) -> String {
    significant(value, 5)
}

/// Formats a quantity, such as `1.23M`.
pub(super) fn quantity(value: f64) -> String {
    scaled(value, 1000.0, &["", "k", "M", "G", "T"])
}

/// Formats a size, such as `1.5 MiB`.
pub(super) fn bytes(value: f64) -> String {
    scaled(value, 1024.0, &[" B", " KiB", " MiB", " GiB", " TiB"])
}

/// Formats a latency that is given in seconds, such as `1.2 ms`.
pub(super) fn latency(seconds: f64) -> String {
    if seconds == 0.0 { "0".into() } else { scaled(seconds * 1e6, 1000.0, &[" µs", " ms", " s"]) }
}

/// Formats a share from 0 to 1, such as `97.5%`.
pub(super) fn percent(share: f64) -> String {
    if share.is_finite() { format!("{:.1}%", 100.0 * share) } else { score(share) }
}

/// Formats a whole number, such as `1,234,567`.
pub(super) fn count(value: f64) -> String {
    if !value.is_finite() {
        return score(value);
    }
    let mut text = (value.round() as u64).to_string();
    for at in (1..text.len()).rev().skip(2).step_by(3) {
        text.insert(at, ',');
    }
    text
}

/// Formats a count with a noun that has a regular plural.
pub(super) fn plural(number: usize, noun: &str) -> String {
    format!("{} {noun}{}", count(number as f64), if number == 1 { "" } else { "s" })
}

/// Formats a duration in its largest unit, such as `5 min`.
pub(super) fn duration(ms: u64) -> String {
    match ms / 1000 {
        0 => format!("{ms} ms"),
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7200 => format!("{} min", seconds / 60),
        seconds @ ..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

/// Formats the time between two timestamps, such as `5 min ago`.
pub(super) fn age(at_ms: u64, now_ms: u64) -> String {
    match now_ms.saturating_sub(at_ms) {
        ..1000 => "now".into(),
        ms => format!("{} ago", duration(ms)),
    }
}

/// Formats a time that is given in milliseconds since the Unix epoch, in UTC.
pub(super) fn timestamp(at_ms: u64) -> String {
    // The formatter fails after the year 9999.
    let at = SystemTime::UNIX_EPOCH + Duration::from_millis(at_ms.min(250_000_000_000_000));
    humantime::format_rfc3339_seconds(at).to_string().replace('T', " ").replace('Z', "")
}

fn scaled(mut value: f64, base: f64, units: &[&str]) -> String {
    if !value.is_finite() {
        return score(value);
    }
    let mut unit = 0;
    while value.abs() >= base - 0.5 && unit + 1 < units.len() {
        (value, unit) = (value / base, unit + 1);
    }
    // Smoothed rates approach 0 without reaching it.
    let value = if value.abs() < 1e-3 { 0.0 } else { value };
    significant(value, 3) + units[unit]
}

fn significant(value: f64, digits: i32) -> String {
    match value.abs() {
        size if !size.is_finite() => "–".into(),
        0.0 => "0".into(),
        size @ 1e-4..1e7 => {
            let decimals = (digits - 1 - size.log10().floor() as i32).max(0) as usize;
            match format!("{value:.decimals$}") {
                text if decimals == 0 => text,
                text => text.trim_end_matches('0').trim_end_matches('.').into(),
            }
        }
        _ => format!("{value:.2e}"),
    }
}
