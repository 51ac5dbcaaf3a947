//! Tables that the query string filters, sorts and divides into pages.

use super::html::{Html, Query, html};
use super::snapshot::natural_order;

/// Maximum number of rows on one page.
pub(super) const PAGE_ROWS: usize = 100;

pub(super) struct Cell {
    html: Html,
    /// The text that the filter searches. It is also the sort key, unless there is a number.
    text: String,
    number: Option<f64>,
}

impl Cell {
    pub(super) fn new(text: &str, html: Html) -> Self {
        Self { html, text: text.to_owned(), number: None }
    }

    pub(super) fn text(text: &str) -> Self {
        Self::new(text, html!("{}", text))
    }

    pub(super) fn link(text: &str, url: &str) -> Self {
        Self::new(text, html!("<a href='{}'>{}</a>", url, text))
    }

    /// A state, in the color that the style sheet gives it.
    pub(super) fn state(state: &str) -> Self {
        Self::new(state, badge(state))
    }

    pub(super) fn number(number: f64, format: fn(f64) -> String) -> Self {
        Self::new("", html!("{}", format(number))).sorted_by(number)
    }

    pub(super) fn sorted_by(self, number: f64) -> Self {
        Self { number: Some(if number.is_nan() { f64::NEG_INFINITY } else { number }), ..self }
    }
}

pub(super) fn badge(state: &str) -> Html {
    html!("<span class='badge' data-state='{}'>{}</span>", state, state)
}

pub(super) struct Table {
    /// A title that starts with `>` is aligned to the right. With `~`, the cells may wrap.
    titles: &'static [&'static str],
    rows: Vec<Vec<Cell>>,
    /// The text to show if there are no rows.
    empty: &'static str,
}

impl Table {
    pub(super) fn new<const N: usize>(
        titles: &'static [&'static str; N],
        rows: impl Iterator<Item = [Cell; N]>,
        empty: &'static str,
    ) -> Self {
        Self { titles, rows: rows.map(Vec::from).collect(), empty }
    }

    /// Renders the first rows, and a link to `all` if there are more.
    pub(super) fn preview(&self, rows: usize, all: &str) -> Html {
        let table =
            self.render(&self.rows[..rows.min(self.rows.len())], |_, title| html!("{}", title));
        if self.rows.len() <= rows {
            return table;
        }
        html!("{}<p class='more'><a href='{}'>Show all {}</a></p>", table, all, self.rows.len())
    }

    /// Renders the rows that the parameters `filter`, `sort`, `order` and `page` select.
    pub(super) fn browse(mut self, query: &Query) -> Html {
        let filter = query.get("filter").trim().to_lowercase();
        if !filter.is_empty() {
            self.rows
                .retain(|row| row.iter().any(|cell| cell.text.to_lowercase().contains(&filter)));
            self.empty = "Nothing matches the filter.";
        }
        let sort = query.get("sort").parse().ok().filter(|at: &usize| *at < self.titles.len());
        let descending = query.get("order") == "desc";
        if let Some(at) = sort {
            self.rows.sort_by_cached_key(|row| natural_order(&row[at].text));
            self.rows.sort_by(|a, b| {
                a[at].number.unwrap_or_default().total_cmp(&b[at].number.unwrap_or_default())
            });
            if descending {
                self.rows.reverse();
            }
        }
        let pages = self.rows.len().div_ceil(PAGE_ROWS).max(1);
        let page = query.get("page").parse().unwrap_or(1).clamp(1, pages);
        let first_page = query.with("page", "");
        let heading = |at: usize, title: &str| {
            let (arrow, order) = match (sort == Some(at), descending) {
                (true, true) => (" ↓", ""),
                (true, false) => (" ↑", "desc"),
                (false, _) => ("", if self.titles[at].starts_with('>') { "desc" } else { "" }),
            };
            let url = first_page.with("sort", at).with("order", order).url("");
            html!("<a href='{}'>{}{}</a>", url, title, arrow)
        };
        let table = self.render(self.rows.chunks(PAGE_ROWS).nth(page - 1).unwrap_or(&[]), heading);
        let kept = first_page.pairs().filter(|(key, _)| *key != "filter");
        let kept = kept
            .map(|(key, value)| html!("<input type='hidden' name='{}' value='{}'>", key, value));
        let turns = [(page - 1, "Previous"), (page + 1, "Next")];
        let turns = turns.into_iter().filter(|(to, _)| (1..=pages).contains(to));
        let turns = turns
            .map(|(to, text)| html!("<a href='{}'>{}</a>", query.with("page", to).url(""), text));
        html!(
            "<form><input type='search' name='filter' placeholder='Filter' aria-label='Filter' \
             value='{}'>{}<span>{}, page {} of {}</span>{}</form>{}",
            query.get("filter"),
            kept.collect::<Html>(),
            super::format::plural(self.rows.len(), "row"),
            page,
            pages,
            turns.collect::<Html>(),
            table
        )
    }

    fn render(&self, rows: &[Vec<Cell>], heading: impl Fn(usize, &str) -> Html) -> Html {
        if rows.is_empty() {
            return html!("<p class='empty'>{}</p>", self.empty);
        }
        let class = |title: &str| match title.as_bytes().first() {
            Some(b'>') => html!(" class='number'"),
            Some(b'~') => html!(" class='wrap'"),
            _ => Html::default(),
        };
        let head = self.titles.iter().enumerate().map(|(at, title)| {
            html!("<th{}>{}</th>", class(title), heading(at, title.trim_start_matches(['>', '~'])))
        });
        let body = rows.iter().map(|row| {
            let cells = row.iter().zip(self.titles);
            let cells = cells.map(|(cell, title)| html!("<td{}>{}</td>", class(title), cell.html));
            html!("<tr>{}</tr>", cells.collect::<Html>())
        });
        html!(
            "<div class='table'><table><thead><tr>{}</tr></thead><tbody>{}</tbody></table></div>",
            head.collect::<Html>(),
            body.collect::<Html>()
        )
    }
}
