//! Line charts as SVG. The output is deterministic.

use std::ops::Range;

use plotters::prelude::*;

/// A named data series.
#[derive(Clone, Debug)]
pub(crate) struct Line {
    /// Label in the legend.
    pub(crate) name: String,
    /// Points in ascending order of x.
    pub(crate) points: Vec<(f64, f64)>,
}

/// A line chart.
#[derive(Clone, Debug)]
pub(crate) struct Plot {
    /// Title above the chart.
    pub(crate) title: String,
    /// Label of the x axis.
    pub(crate) x: String,
    /// Label of the y axis.
    pub(crate) y: String,
    /// The data series.
    pub(crate) lines: Vec<Line>,
}

/// Width and height of a chart, in pixels.
const SIZE: (u32, u32) = (720, 400);
/// A colorblind-safe palette.
const COLORS: [u32; 8] =
    [0x0072b2, 0xd55e00, 0x009e73, 0xcc79a7, 0xe69f00, 0x56b4e9, 0x000000, 0x999999];

impl Plot {
    /// Renders the chart as an SVG document. Points with a non-finite y value are skipped.
    pub(crate) fn svg(&self) -> anyhow::Result<String> {
        let mut svg = String::new();
        self.draw(&SVGBackend::with_string(&mut svg, SIZE).into_drawing_area())?;
        Ok(svg)
    }

    fn draw(
        &self,
        area: &DrawingArea<SVGBackend<'_>, plotters::coord::Shift>,
    ) -> anyhow::Result<()> {
        area.fill(&WHITE)?;
        let mut chart = ChartBuilder::on(area)
            .caption(&self.title, ("sans-serif", 18))
            .margin(12)
            .x_label_area_size(40)
            .y_label_area_size(56)
            .build_cartesian_2d(self.range(|point| point.0), self.range(|point| point.1))?;
        chart.configure_mesh().max_light_lines(0).x_desc(&self.x).y_desc(&self.y).draw()?;
        for (line, color) in self.lines.iter().zip(COLORS.iter().cycle()) {
            let [_, red, green, blue] = color.to_be_bytes();
            let style = RGBColor(red, green, blue).stroke_width(2);
            let points = line.points.iter().copied().filter(|point| point.1.is_finite());
            chart
                .draw_series([PathElement::new(Vec::from_iter(points), style)])?
                .label(&line.name)
                .legend(move |(x, y)| PathElement::new([(x, y), (x + 18, y)], style));
        }
        let position = SeriesLabelPosition::UpperRight;
        chart
            .configure_series_labels()
            .position(position)
            .background_style(WHITE.mix(0.8))
            .draw()?;
        Ok(area.present()?)
    }

    /// Returns the range of an axis, which covers 0 and all finite values of `coordinate`.
    fn range(&self, coordinate: fn(&(f64, f64)) -> f64) -> Range<f64> {
        let values = self.lines.iter().flat_map(|line| &line.points).map(coordinate);
        let values = values.filter(|value| value.is_finite());
        let range = values.clone().fold(0.0, f64::min)..values.fold(0.0, f64::max);
        if range.is_empty() { 0.0..1.0 } else { range }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn svg_has_all_lines_and_labels_and_is_deterministic() {
        let line = |name: &str, slope: f64| Line {
            name: name.into(),
            points: (0..10).map(|x| (f64::from(x), f64::from(x) * slope)).collect(),
        };
        let lines = vec![line("a < b", 1.0), line("async", f64::NAN), line("sync", 2.0)];
        let plot = Plot { title: "t".into(), x: "s".into(), y: "loss".into(), lines };
        let svg = plot.svg().expect("the chart renders");
        assert!(svg.contains("a &lt; b") && svg.contains("sync") && !svg.contains("NaN"));
        assert_eq!(svg.matches("stroke-width=\"2\"").count(), 6);
        assert_eq!(svg, plot.svg().expect("the chart renders"));
    }
}
