//! Shows what the user must know from the workers' logs, which may be deleted at exit.

use std::collections::HashSet;
use std::path::PathBuf;

use super::progress::Tail;

/// The starts of the messages that are shown although they are not warnings.
const NOTABLE: [&str; 6] = [
    "resuming ",
    "job ",
    "warm start",
    "the job has finished its warm start",
    "changed ",
    "keeping an earlier change",
];

/// Collects warnings and notable messages from worker logs. A message that several workers log is
/// shown once.
#[derive(Default)]
pub(super) struct Messages {
    logs: Vec<(String, Tail)>,
    seen: HashSet<String>,
    warnings: Vec<String>,
}

impl Messages {
    pub(super) fn add(&mut self, name: &str, log: PathBuf) {
        self.logs.push((name.to_owned(), Tail::of(log)));
    }

    /// Returns one line for each message that is new since the last call.
    pub(super) fn read_new(&mut self) -> Vec<String> {
        let mut shown = Vec::new();
        for (name, log) in &mut self.logs {
            for line in log.lines().lines() {
                let (level, text) = parse(line);
                if level == "WARN" {
                    if self.seen.insert(without_numbers(text)) {
                        shown.push(format!("{name}  warning: {text}"));
                        self.warnings.push(text.to_owned());
                    }
                } else if NOTABLE.iter().any(|start| text.starts_with(start))
                    && self.seen.insert(text.to_owned())
                {
                    shown.push(format!("{name}  {text}"));
                }
            }
        }
        shown
    }

    pub(super) fn into_warnings(self) -> Vec<String> {
        self.warnings
    }
}

/// Splits `TIME LEVEL TARGET: TEXT` into its level and text. Other lines have no level.
fn parse(line: &str) -> (&str, &str) {
    match (line.split_whitespace().nth(1), line.split_once(": ")) {
        (Some(level @ ("WARN" | "INFO")), Some((_, text))) => (level, text),
        _ => ("", line),
    }
}

/// Removes what differs between the repetitions of a warning: numbers and `name=value` fields.
fn without_numbers(text: &str) -> String {
    let is_number = |word: &str| word.trim_start_matches('(').starts_with(char::is_numeric);
    text.split_whitespace().filter(|word| !is_number(word) && !word.contains('=')).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_and_notable_messages_are_shown_once() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut messages = Messages::default();
        for name in ["a", "b"] {
            messages.add(name, dir.path().join(name));
        }
        assert_eq!(messages.read_new(), [""; 0], "no logs yet");
        let log = |index: usize| {
            let time = "2026-01-01T00:00:00.000000Z";
            format!(
                "{time}  INFO engine::job: warm start: took `item`\n\
                 {time}  INFO engine::job: trained\n\
                 {time}  WARN engine::train: rate 0: by step {index} worker={index}\n\
                 resuming job \"j\": 1 of 2"
            )
        };
        let write = |name: &str, text: String| {
            std::fs::write(dir.path().join(name), text).expect("a file");
        };
        write("a", log(0));
        assert_eq!(
            messages.read_new(),
            ["a  warm start: took `item`", "a  warning: rate 0: by step 0 worker=0"],
            "incomplete lines are not returned"
        );
        write("b", log(1) + "\n");
        assert_eq!(messages.read_new(), ["b  resuming job \"j\": 1 of 2"]);
        assert_eq!(messages.into_warnings(), ["rate 0: by step 0 worker=0"]);
    }
}
