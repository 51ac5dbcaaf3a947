//! Line charts, drawn as SVG by `plotters`. The style sheet adapts their colors to the theme.

use std::error::Error;

use plotters::prelude::*;

use super::format;
use super::history::{Curve, Series};
use super::html::{Html, html};

const SIZE: (u32, u32) = (340, 140);
/// Maximum number of tooltips per chart.
const TOOLTIPS_MAX: usize = 50;
/// Larger values are drawn at this one, because the computation of the axes would overflow.
const VALUE_MAX: f64 = 1e30;

/// The CSS class of a line's legend, and its color.
pub(super) type Ink = (&'static str, RGBColor);
pub(super) const BLUE: Ink = ("blue", RGBColor(0x3b, 0x82, 0xf6));
pub(super) const ORANGE: Ink = ("orange", RGBColor(0xe0, 0x8a, 0x00));
pub(super) const RED: Ink = ("red", RGBColor(0xe5, 0x48, 0x4d));

/// A chart of `N` lines.
pub(super) struct Chart<'a, const N: usize> {
    pub(super) title: &'a str,
    pub(super) lines: [(&'a str, Ink); N],
    pub(super) format: fn(f64) -> String,
}

/// The time range of a chart, in milliseconds.
#[derive(Clone, Copy)]
pub(super) struct Window {
    pub(super) end_ms: u64,
    pub(super) span_ms: u64,
}

#[derive(Clone, Copy, PartialEq)]
enum Axis {
    Steps,
    /// Seconds or minutes before the end of the window, as a negative number.
    Seconds,
    Minutes,
}

impl Axis {
    fn label(self, x: f64) -> String {
        match self {
            Axis::Steps => format::quantity(x),
            _ if x.abs() < 1e-6 => "now".into(),
            Axis::Seconds => format!("{x:.0} s"),
            Axis::Minutes => format!("{} min", format::quantity(x)),
        }
    }
}

impl Chart<'_, 1> {
    /// Draws values that may be minutes apart, each with its time in milliseconds.
    pub(super) fn by_age(&self, values: impl Iterator<Item = (u64, f64)>, window: Window) -> Html {
        let minutes = |ms: u64| ms as f64 / 60_000.0;
        let point = |(at_ms, value)| (-minutes(window.end_ms.saturating_sub(at_ms)), [value]);
        let range = (-minutes(window.span_ms).max(1.0), 0.0);
        self.figure(&Vec::from_iter(values.map(point)), Axis::Minutes, range)
    }

    pub(super) fn by_step(&self, curve: &Curve) -> Html {
        let points = curve.points.iter().map(|(step, value)| (*step as f64, [*value]));
        let points: Vec<_> = points.collect();
        let first = points.first().map_or(0.0, |point| point.0);
        let last = points.last().map(|point| point.0);
        let last = last.unwrap_or(0.0);
        // A coordinator that started late in a run has only the end of the curve.
        let first = if last - first > 0.1 * last && first > 0.5 * last { first } else { 0.0 };
        self.figure(&points, Axis::Steps, (first, last.max(first + 1.0)))
    }
}

impl<const N: usize> Chart<'_, N> {
    pub(super) fn by_time(&self, series: &Series<N>, window: Window) -> Html {
        let (axis, unit_ms) =
            if window.span_ms > 150_000 { (Axis::Minutes, 60e3) } else { (Axis::Seconds, 1e3) };
        let points = series.0.iter().filter_map(|(at_ms, values)| {
            let age_ms = window.end_ms.checked_sub(*at_ms).filter(|age| *age <= window.span_ms)?;
            Some((-(age_ms as f64) / unit_ms, *values))
        });
        self.figure(&points.collect::<Vec<_>>(), axis, (-(window.span_ms as f64) / unit_ms, 0.0))
    }

    fn figure(&self, points: &[(f64, [f64; N])], axis: Axis, x: (f64, f64)) -> Html {
        let latest = points.last().map_or([f64::NAN; N], |(_, values)| *values);
        let legend = self.lines.iter().zip(latest).map(|((name, (class, _)), value)| {
            html!("<span><i class='{}'></i>{} <b>{}</b></span>", class, name, (self.format)(value))
        });
        let plot = match self.plot(points, axis, x) {
            Ok(Some(plot)) => plot,
            Ok(None) => html!("<p class='blank'>No data</p>"),
            Err(error) => html!("<p class='blank'>Cannot draw the chart: {}</p>", error),
        };
        html!(
            "<figure><figcaption><h3>{}</h3><div class='legend'>{}</div></figcaption>{}</figure>",
            self.title,
            legend.collect::<Html>(),
            plot
        )
    }

    /// Returns `None` if there is nothing to draw.
    fn plot(
        &self,
        points: &[(f64, [f64; N])],
        axis: Axis,
        x: (f64, f64),
    ) -> Result<Option<Html>, Box<dyn Error>> {
        let floor = if axis == Axis::Steps { -VALUE_MAX } else { 0.0 };
        let limit = |value: f64| value.clamp(floor, VALUE_MAX);
        let values =
            points.iter().flat_map(|(_, values)| *values).filter(|value| value.is_finite());
        let Some(high) = values.clone().map(limit).reduce(f64::max) else { return Ok(None) };
        let low = values.map(limit).fold(high, f64::min);
        let y = match axis {
            Axis::Steps => {
                let margin = (0.08 * (high - low)).max(1e-3 * high.abs()).max(1e-9);
                low - margin..high + margin
            }
            // Whole-number counts get whole-number ticks.
            _ if high < 1e-6 || (high < 4.0 && high.fract() == 0.0) => 0.0..3.3,
            _ => 0.0..1.1 * high,
        };
        let tooltips;
        let mut svg = String::new();
        {
            let area = SVGBackend::with_string(&mut svg, SIZE).into_drawing_area();
            let mut chart = ChartBuilder::on(&area)
                .margin_top(6)
                .margin_right(16)
                .x_label_area_size(20)
                .y_label_area_size(54)
                .build_cartesian_2d(x.0..x.1, y)?;
            let mut mesh = chart.configure_mesh();
            mesh.disable_x_mesh().max_light_lines(0).set_all_tick_mark_size(3);
            mesh.x_labels(6).y_labels(5).label_style(("sans-serif", 13));
            let x_label = |x: &f64| axis.label(*x);
            let y_label = |y: &f64| (self.format)(*y);
            mesh.x_label_formatter(&x_label).y_label_formatter(&y_label).draw()?;
            for (line, (_, (_, color))) in self.lines.iter().enumerate() {
                for run in points.split(|(_, values)| !values[line].is_finite()) {
                    let run: Vec<_> = run.iter().map(|(x, all)| (*x, limit(all[line]))).collect();
                    if run.len() == 1 || (axis == Axis::Steps && run.len() < 30) {
                        chart.draw_series(
                            run.iter().map(|at| Circle::new(*at, 2, color.filled())),
                        )?;
                    }
                    chart.draw_series([PathElement::new(run, color.stroke_width(2))])?;
                }
            }
            tooltips = self.tooltips(points, axis, |x| chart.backend_coord(&(x, high)).0);
            area.present()?;
        }
        // The library escapes the labels.
        let drawing = svg.trim_end().strip_suffix("</svg>").ok_or("the SVG has no end tag")?;
        Ok(Some(html!("{}{}</svg>", Html::trusted(drawing.to_owned()), tooltips)))
    }

    /// Returns invisible strips that show the values under the pointer.
    fn tooltips(&self, points: &[(f64, [f64; N])], axis: Axis, pixel: impl Fn(f64) -> i32) -> Html {
        let every = points.len().div_ceil(TOOLTIPS_MAX);
        let strips = points.iter().rev().step_by(every).map(|(x, values)| {
            let place = match axis {
                Axis::Steps => format!("step {}", format::count(*x)),
                _ => axis.label(*x),
            };
            let lines = self.lines.iter().zip(values);
            let lines = lines.map(|((name, _), y)| html!("\n{} {}", name, (self.format)(*y)));
            html!(
                "<rect class='tip' x='{}' y='6' width='8' height='{}'><title>{}{}</title></rect>",
                pixel(*x) - 4,
                SIZE.1 - 26,
                place,
                lines.collect::<Html>()
            )
        });
        strips.collect()
    }
}
