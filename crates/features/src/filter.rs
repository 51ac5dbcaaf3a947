//! Hive partitions (`day=2026-12-01/`) and the conditions that select them or rows.

pub mod attribute;

use std::cmp::Ordering;
use std::collections::BTreeSet;

use downpour_core::hash::{mix64, salt};
use percent_encoding::percent_decode_str;

/// The names and values of a file's partition columns. A null value is `None`.
pub type Partitions = Vec<(String, Option<String>)>;

/// Returns the partitions that the folder names in `path` state. The innermost of two folders with
/// the same column counts.
pub fn partitions(folder: &str) -> Partitions {
    let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let mut found = Partitions::new();
    for (name, value) in folder.split('/').filter_map(partition) {
        let name = decode(name);
        found.retain(|(known, _)| *known != name);
        let is_null = matches!(value, "" | "__HIVE_DEFAULT_PARTITION__");
        found.push((name, (!is_null).then(|| decode(value))));
    }
    found
}

/// Splits a folder name into a column and a value, both escaped.
pub fn partition(name: &str) -> Option<(&str, &str)> {
    name.split_once('=').filter(|(column, _)| !column.is_empty() && !column.starts_with('.'))
}

/// A condition on partition columns or on a catalog's, in the syntax of SQL's `WHERE`.
#[derive(Clone, Debug, PartialEq)]
pub enum Filter {
    All(Vec<Filter>),
    Any(Vec<Filter>),
    Not(Box<Filter>),
    IsNull(String),
    /// True if the column's order relative to the value is one of those listed.
    Compare(String, &'static [Ordering], Literal),
}

/// The value that a column is compared with.
#[derive(Clone, Debug, PartialEq)]
pub struct Literal {
    pub(crate) text: String,
    /// Quotes matter only for a column whose type is text. A folder's name has no type.
    pub(crate) is_quoted: bool,
}

type Fallible<T> = Result<T, String>;

impl Filter {
    pub fn parse(text: &str) -> Fallible<Self> {
        let mut parser = Parser { rest: text, depth: 0 };
        let filter = parser.any()?;
        match parser.rest.trim() {
            "" => Ok(filter),
            _ => Err(parser.expected("`and`, `or` or the end")),
        }
    }

    /// Returns the operands of `and`, `or` or `not`.
    pub(crate) fn parts(&self) -> &[Self] {
        match self {
            Self::All(parts) | Self::Any(parts) => parts,
            Self::Not(part) => std::slice::from_ref(part),
            Self::IsNull(_) | Self::Compare(..) => &[],
        }
    }

    /// Returns a hash that ignores how the condition was formatted. Checkpoints store it.
    pub(crate) fn id(&self) -> u64 {
        let own = match self {
            Self::All(_) => salt("and"),
            Self::Any(_) => salt("or"),
            Self::Not(_) => salt("not"),
            Self::IsNull(column) => salt(&format!("{column} is null")),
            Self::Compare(column, orders, Literal { text, is_quoted }) => {
                let orders: u8 = orders.iter().map(|&order| 1 << (order as i8 + 1)).sum();
                salt(&format!("{column} {orders} {is_quoted} {text}"))
            }
        };
        match self {
            Self::All(parts) | Self::Any(parts) if parts.len() == 1 => parts[0].id(),
            _ => self.parts().iter().fold(own, |hash, part| mix64(hash ^ part.id())),
        }
    }

    pub fn comparisons(&self) -> usize {
        self.parts().iter().map(Self::comparisons).sum::<usize>().max(1)
    }

    pub fn columns(&self) -> BTreeSet<&str> {
        match self {
            Self::All(parts) | Self::Any(parts) => parts.iter().flat_map(Self::columns).collect(),
            Self::Not(part) => part.columns(),
            Self::IsNull(column) | Self::Compare(column, ..) => [column.as_str()].into(),
        }
    }

    /// Evaluates the condition in SQL's three-valued logic. A comparison with a null, or with a
    /// column that is not among `partitions`, is unknown (`None`).
    pub fn evaluate(&self, partitions: &Partitions) -> Fallible<Option<bool>> {
        let value = |column| {
            partitions.iter().find(|(name, _)| name == column).map(|partition| &partition.1)
        };
        Ok(match self {
            Self::All(parts) | Self::Any(parts) => {
                let decisive = matches!(self, Self::Any(_));
                let mut result = Some(!decisive);
                for part in parts {
                    match part.evaluate(partitions)? {
                        Some(found) if found == decisive => return Ok(Some(decisive)),
                        Some(_) => {}
                        None => result = None,
                    }
                }
                result
            }
            Self::Not(part) => part.evaluate(partitions)?.map(|found| !found),
            Self::IsNull(column) => value(column).map(Option::is_none),
            Self::Compare(column, orders, literal) => {
                let Some(Some(value)) = value(column) else { return Ok(None) };
                let value = Operand::new(value);
                let literal = Operand::new(&literal.text);
                let order = value.compare(&literal, is_equality(orders)).ok_or_else(|| {
                    value.incomparable(&format!("the partition {column}"), &literal)
                })?;
                Some(orders.contains(&order))
            }
        })
    }
}

/// Returns true for the orders of `=` and `!=`.
pub(crate) fn is_equality(orders: &[Ordering]) -> bool {
    orders.contains(&Ordering::Less) == orders.contains(&Ordering::Greater)
}

/// A value or a literal, with the type that its text has.
pub(crate) struct Operand {
    pub(crate) text: Box<str>,
    typed: Typed,
}

#[derive(PartialEq, PartialOrd)]
enum Typed {
    Integer(i128),
    Float(f64),
    Instant(chrono::DateTime<chrono::Utc>),
    Text(String),
}

impl Typed {
    fn new(text: &str) -> Self {
        let float = || {
            text.parse()
                .ok()
                .filter(|_| text.contains('.') || text.contains("e-") || text.contains("e+"))
                .map(Self::Float)
        };
        let instant = || arrow_cast::parse::string_to_datetime(&chrono::Utc, text).ok();
        let is_boolean = ["true", "false"].iter().any(|word| text.eq_ignore_ascii_case(word));
        let typed = text.parse().ok().map(Self::Integer).or_else(float);
        let typed = typed.or_else(|| instant().map(Self::Instant));
        typed.unwrap_or_else(|| {
            Self::Text(if is_boolean { text.to_lowercase() } else { text.into() })
        })
    }
}

impl Operand {
    pub(crate) fn new(text: &str) -> Self {
        Self { text: text.into(), typed: Typed::new(text) }
    }

    /// Reads the text of a float. Returns `None` for NaN.
    pub(crate) fn float(text: &str) -> Option<Self> {
        let number = text.parse().ok().filter(|number: &f64| !number.is_nan())?;
        Some(Self { text: text.into(), typed: Typed::Float(number) })
    }

    pub(crate) fn number(&self) -> Option<f64> {
        match self.typed {
            Typed::Integer(number) => Some(number as f64),
            Typed::Float(number) => Some(number),
            Typed::Text(_) if self.text.eq_ignore_ascii_case("true") => Some(1.0),
            Typed::Text(_) if self.text.eq_ignore_ascii_case("false") => Some(0.0),
            Typed::Instant(_) | Typed::Text(_) => None,
        }
    }

    pub(crate) fn incomparable(&self, name: &str, literal: &Self) -> String {
        format!(
            "cannot compare {name}={} with {}; write both as dates (2026-12-01), as numbers or as \
             text",
            self.text, literal.text
        )
    }

    /// Compares numbers and instants by value, and other text by its bytes. Returns `None` for
    /// values that would be ordered wrongly without notice, such as `20261201` and `2026-12-01`.
    pub(crate) fn compare(&self, other: &Self, is_equality: bool) -> Option<Ordering> {
        use Typed::{Float, Instant, Integer, Text};
        let value = &self.text;
        let literal = &other.text;
        match (&self.typed, &other.typed) {
            (Integer(_), Float(_)) | (Float(_), Integer(_)) => {
                self.number().partial_cmp(&other.number())
            }
            (a, b) if std::mem::discriminant(a) == std::mem::discriminant(b) => a.partial_cmp(b),
            // A boolean is 1 or 0.
            _ if self.number().is_some() && other.number().is_some() => {
                self.number().partial_cmp(&other.number())
            }
            // Among names, some may look like numbers.
            (Text(_), Integer(_) | Float(_)) | (Integer(_) | Float(_), Text(_)) if is_equality => {
                Some(value.cmp(literal))
            }
            // Hourly folders such as `2026-12-01-23` sort correctly against a date.
            (Text(_), Instant(_))
                if value.get(..10).is_some_and(|date| matches!(Typed::new(date), Instant(_))) =>
            {
                Some(value.cmp(literal))
            }
            _ => None,
        }
    }
}

/// A recursive descent parser. Values need quotes only if they contain a space or an operator.
struct Parser<'a> {
    rest: &'a str,
    depth: u32,
}

impl Parser<'_> {
    fn any(&mut self) -> Fallible<Filter> {
        self.separated("or", |parser| parser.separated("and", Self::term).map(Filter::All))
            .map(Filter::Any)
    }

    fn separated(
        &mut self,
        separator: &str,
        item: impl Fn(&mut Self) -> Fallible<Filter>,
    ) -> Fallible<Vec<Filter>> {
        let mut items = vec![item(self)?];
        while self.eat(separator) {
            items.push(item(self)?);
        }
        Ok(items)
    }

    fn term(&mut self) -> Fallible<Filter> {
        const DEPTH_MAX: u32 = 32;
        self.depth += 1;
        let term = if self.depth > DEPTH_MAX {
            Err(format!("the condition is nested more than {DEPTH_MAX} levels deep"))
        } else if self.eat("not") {
            self.term().map(|term| Filter::Not(term.into()))
        } else if self.eat("(") {
            self.any().and_then(|inner| self.require(")").map(|()| inner))
        } else {
            self.comparison()
        };
        self.depth -= 1;
        term
    }

    fn comparison(&mut self) -> Fallible<Filter> {
        use Ordering::{Equal, Greater, Less};
        const OPERATORS: [(&str, &[Ordering]); 8] = [
            ("<=", &[Less, Equal]),
            (">=", &[Greater, Equal]),
            ("<>", &[Less, Greater]),
            ("!=", &[Less, Greater]),
            ("==", &[Equal]),
            ("=", &[Equal]),
            ("<", &[Less]),
            (">", &[Greater]),
        ];
        let column = self.word("a column")?;
        let compare = |parser: &mut Self, orders| {
            let is_quoted = parser.rest.trim_start().starts_with(['\'', '"', '`']);
            let literal = Literal { text: parser.word("a value")?, is_quoted };
            Ok::<_, String>(Filter::Compare(column.clone(), orders, literal))
        };
        if let Some((_, orders)) = OPERATORS.iter().find(|(operator, _)| self.eat(operator)) {
            return compare(self, orders);
        }
        let is = self.eat("is");
        let negated = self.eat("not");
        let filter = if is {
            self.require("null").map(|()| Filter::IsNull(column.clone()))?
        } else if self.eat("between") {
            let low = compare(self, &[Greater, Equal])?;
            self.require("and")?;
            Filter::All(vec![low, compare(self, &[Less, Equal])?])
        } else if self.eat("in") {
            self.require("(")?;
            let values = self.separated(",", |parser| compare(parser, &[Equal]))?;
            self.require(")").map(|()| Filter::Any(values))?
        } else {
            return Err(self.expected("=, !=, <, <=, >, >=, `in`, `between` or `is null`"));
        };
        Ok(if negated { Filter::Not(filter.into()) } else { filter })
    }

    /// Returns the length of the unquoted word that follows.
    fn word_length(&self) -> usize {
        let ends = |c: char| c.is_whitespace() || "<>=!(),'\"`".contains(c);
        self.rest.find(ends).unwrap_or(self.rest.len())
    }

    /// Consumes a keyword or an operator, if it follows.
    fn eat(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_start();
        let length =
            if token.starts_with(char::is_alphabetic) { self.word_length() } else { token.len() };
        let found = self.rest.get(..length).is_some_and(|next| next.eq_ignore_ascii_case(token));
        self.rest = &self.rest[if found { length } else { 0 }..];
        found
    }

    fn require(&mut self, token: &str) -> Fallible<()> {
        if self.eat(token) { Ok(()) } else { Err(self.expected(&format!("`{token}`"))) }
    }

    fn word(&mut self, what: &str) -> Fallible<String> {
        self.rest = self.rest.trim_start();
        let (word, rest) = match self.rest.chars().next() {
            Some(quote @ ('\'' | '"' | '`')) => {
                self.rest[1..].split_once(quote).ok_or_else(|| self.expected("a closing quote"))?
            }
            _ if self.word_length() == 0 => return Err(self.expected(what)),
            _ => self.rest.split_at(self.word_length()),
        };
        self.rest = rest;
        Ok(word.into())
    }

    fn expected(&self, what: &str) -> String {
        let place = match self.rest.trim() {
            "" => "at the end of the condition".into(),
            rest => format!("at {rest:?}"),
        };
        format!("expected {what} {place}; write it like `day >= 2026-12-01 and site in (a, b)`")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FOLDER: &str =
        "x/day=2026-12-01/hour=09/site=a%2Fb c/gone=__HIVE_DEFAULT_PARTITION__/at=2026-12-01-09";

    fn evaluate(text: &str) -> Fallible<Option<bool>> {
        Filter::parse(text)?.evaluate(&partitions(FOLDER))
    }

    #[test]
    fn id_depends_on_the_meaning_and_not_on_the_format() {
        let id = |text| Filter::parse(text).unwrap().id();
        let usual = id("a != 'x y' and b < 2");
        assert_eq!(usual, id("(a!='x y') AND  b<2"));
        for other in ["a != 'xy' and b < 2", "a != 'x y' or b < 2", "a != 'x y' and b <= 2"] {
            assert_ne!(usual, id(other), "{other}");
        }
    }

    #[test]
    fn conditions_follow_sql() {
        for (text, expected) in [
            ("day >= 2026-12-01", Some(true)),
            ("day>2026-12-01", Some(false)),
            ("day < '2026-12-01 00:00:01'", Some(true)),
            ("hour < 10 AND hour = 9 and hour > 8.5", Some(true)),
            ("hour between 10 and 12 or site = 'a/b c'", Some(true)),
            ("hour not between 9 and 12", Some(false)),
            ("hour in (1, 9) and not (site <> \"a/b c\")", Some(true)),
            ("hour = 9 or hour = 1 and hour = 2", Some(true)),
            ("site not in (1, x)", Some(true)),
            ("at >= 2026-12-01 and at < 2026-12-02", Some(true)),
            ("gone is null and day is not null", Some(true)),
            ("gone != 1", None),
            ("not other = 1", None),
            ("other = 1 and hour = 1", Some(false)),
        ] {
            assert_eq!(evaluate(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn invalid_conditions_and_mixed_types_are_errors() {
        for (text, expected) in [
            ("", "expected a column at the end"),
            ("day >", "expected a value at the end"),
            ("day like 1", "or `is null` at \"like 1\""),
            ("(day = x", "expected `)`"),
            ("day = 'x", "expected a closing quote"),
            ("day = 2026-12-01 10:00", "or the end at \"10:00\""),
            ("day >= 20261201", "cannot compare the partition day=2026-12-01 with 20261201"),
            ("day != 20261201", "cannot compare"),
            ("day >= 2026-1-5", "cannot compare"),
            ("day != 2026-12-1", "cannot compare"),
            ("hour > x", "cannot compare"),
            (&"(".repeat(100), "nested more than"),
        ] {
            let error = evaluate(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
