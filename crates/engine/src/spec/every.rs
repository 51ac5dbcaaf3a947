use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// An interval in steps (`2000steps`), epochs (`1epoch`, `2epochs`) or time (`250ms`, `60s`, `5m`,
/// `1h`, `2d`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Every {
    /// A number of this worker's steps.
    Steps(u64),
    /// A number of epochs.
    Epochs(u64),
    /// A duration.
    Time(Duration),
}

impl Every {
    /// Returns true if the interval has ended, given the steps and time since it started. Epochs
    /// are not counted here.
    #[must_use]
    pub fn due(self, steps: u64, elapsed: Duration) -> bool {
        match self {
            Every::Steps(every) => steps >= every,
            Every::Epochs(_) => false,
            Every::Time(every) => elapsed >= every,
        }
    }
}

impl FromStr for Every {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || {
            format!(
                "invalid interval {text:?}; use a value like 2000steps, 1epoch, 250ms, 60s, 5m or 1h"
            )
        };
        let text_end = text.find(|c: char| !c.is_ascii_digit()).ok_or_else(invalid)?;
        let (count, unit) = text.split_at(text_end);
        let count: u64 = count.parse().ok().filter(|&count| count > 0).ok_or_else(invalid)?;
        let seconds = |each: u64| Every::Time(Duration::from_secs(count.saturating_mul(each)));
        match unit.trim() {
            "steps" | "step" => Ok(Every::Steps(count)),
            "epochs" | "epoch" => Ok(Every::Epochs(count)),
            "ms" => Ok(Every::Time(Duration::from_millis(count))),
            "s" => Ok(seconds(1)),
            "m" => Ok(seconds(60)),
            "h" => Ok(seconds(60 * 60)),
            "d" => Ok(seconds(24 * 60 * 60)),
            _ => Err(invalid()),
        }
    }
}

impl fmt::Display for Every {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Every::Steps(count) => write!(f, "{count}steps"),
            Every::Epochs(count) => write!(f, "{count}epochs"),
            Every::Time(time) => write!(f, "{}ms", time.as_millis()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_parses_and_round_trips() {
        for every in [Every::Steps(2000), Every::Epochs(2), Every::Time(Duration::from_millis(250))]
        {
            assert_eq!(every.to_string().parse(), Ok(every));
        }
        for (text, seconds) in [("60s", 60), ("5m", 300), ("1h", 3600), ("2d", 172_800)] {
            assert_eq!(text.parse(), Ok(Every::Time(Duration::from_secs(seconds))));
        }
        for invalid in ["", "60", "0steps", "0h", "s", "3 weeks", "-1s"] {
            assert!(invalid.parse::<Every>().is_err(), "{invalid:?}");
        }
    }
}
