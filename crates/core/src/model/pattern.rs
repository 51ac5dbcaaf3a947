//! Selects variables by name.

/// Returns true if `name` matches `pattern`, in which `*` stands for any text, including `/`, and
/// `?` for one character.
#[must_use]
pub fn matches(pattern: &str, name: &str) -> bool {
    let name = name.as_bytes();
    // `matched[n]` is true if the pattern so far matches the first `n` bytes of the name.
    let mut matched = vec![false; name.len() + 1];
    matched[0] = true;
    for symbol in pattern.bytes() {
        if symbol == b'*' {
            (0..name.len()).for_each(|n| matched[n + 1] |= matched[n]);
            continue;
        }
        for n in (0..name.len()).rev() {
            matched[n + 1] = matched[n] && (symbol == b'?' || symbol == name[n]);
        }
        matched[0] = false;
    }
    matched[name.len()]
}

/// Checks that `pattern` matches at least one of `names`.
///
/// # Errors
/// Returns a message that lists the names.
pub fn require_match<'a>(
    pattern: &str,
    names: impl Iterator<Item = &'a str> + Clone,
) -> Result<(), String> {
    if names.clone().any(|name| matches(pattern, name)) {
        return Ok(());
    }
    let names = Vec::from_iter(names).join(", ");
    Err(format!("no variable matches {pattern:?}; the variables are: {names}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_match_any_text_or_one_character() {
        for pattern in ["net/a.bias", "*", "net/*", "*.bias", "n*t/?.b*s*"] {
            assert!(matches(pattern, "net/a.bias"), "{pattern}");
        }
        for pattern in ["", "net", "*.weight", "net/??.bias", "et/*"] {
            assert!(!matches(pattern, "net/a.bias"), "{pattern}");
        }
    }
}
