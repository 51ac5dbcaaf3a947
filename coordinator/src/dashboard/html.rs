//! HTML that escapes everything inserted into it, and query strings.

use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};

/// Markup that is safe to send.
#[derive(Clone, Debug, Default)]
pub(super) struct Html(String);

/// Like `format!`, but escapes each argument that is not [`Html`]. Attribute values must be quoted.
/// `concat!` rules out `{name}` captures, which would not be escaped.
macro_rules! html {
    ($template:literal $(, $argument:expr)* $(,)?) => {
        $crate::dashboard::html::Html::trusted(format!(
            concat!($template),
            $($crate::dashboard::html::Markup::markup(&$argument)),*
        ))
    };
}
pub(super) use html;

impl Html {
    /// Wraps markup that is already escaped.
    pub(super) fn trusted(markup: String) -> Self {
        Self(markup)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl From<Html> for String {
    fn from(html: Html) -> String {
        html.0
    }
}

impl FromIterator<Html> for Html {
    fn from_iter<I: IntoIterator<Item = Html>>(parts: I) -> Self {
        Self(parts.into_iter().map(|part| part.0).collect())
    }
}

/// A value that can be inserted into [`html!`].
pub(super) trait Markup {
    fn markup(&self) -> String;
}

impl Markup for Html {
    fn markup(&self) -> String {
        self.0.clone()
    }
}

impl<T: Display> Markup for T {
    fn markup(&self) -> String {
        let mut escaped = String::new();
        for character in self.to_string().chars() {
            match character {
                '&' | '<' | '>' | '"' | '\'' => _ = write!(escaped, "&#{};", u32::from(character)),
                _ => escaped.push(character),
            }
        }
        escaped
    }
}

/// The parameters of a URL. An empty parameter is the same as a missing one.
#[derive(Clone, Debug, Default)]
pub(super) struct Query(BTreeMap<String, String>);

impl Query {
    pub(super) fn parse(query: &str) -> Self {
        Self(form_urlencoded::parse(query.as_bytes()).into_owned().collect())
    }

    pub(super) fn get(&self, key: &str) -> &str {
        self.0.get(key).map_or("", String::as_str)
    }

    /// Returns a copy in which one parameter is changed.
    pub(super) fn with(&self, key: &str, value: impl Display) -> Self {
        let mut changed = self.clone();
        changed.0.insert(key.to_owned(), value.to_string());
        changed
    }

    pub(super) fn pairs(&self) -> impl Iterator<Item = (&String, &String)> {
        self.0.iter().filter(|(_, value)| !value.is_empty())
    }

    /// Returns the relative URL of `page` with these parameters. "" is the current page.
    pub(super) fn url(&self, page: &str) -> String {
        let mut query = form_urlencoded::Serializer::new(String::new());
        format!("{page}?{}", query.extend_pairs(self.pairs()).finish())
    }
}

/// Returns the relative URL of `page` with one parameter.
pub(super) fn url(page: &str, key: &str, value: &str) -> String {
    Query::default().with(key, value).url(page)
}
