//! Draws plots as inline SVG for the HTML reports.
//!
//! Text and axes take their colours from the page, so plots are readable in both light and dark mode. The legend is
//! placed below the plot, where it hides no data.

use std::{fmt::Write as _, ops::Range};

use anyhow::{Result, anyhow};
use plotters::{
    coord::{
        ranged1d::{AsRangedCoord, KeyPointHint, NoDefaultFormatting, Ranged, ValueFormatter},
        types::RangedCoordf64,
    },
    prelude::*,
    style::text_anchor::{HPos, Pos, VPos},
};

use super::{
    histogram::LatencyHistogram,
    outcome::{Event, Latency},
    report::escape_html,
};

const SIZE: (u32, u32) = (900, 300);

/// Line colours based on the colour-blind-safe palette of Okabe and Ito. They are readable on both white and black.
const COLORS: [RGBColor; 8] = [
    RGBColor(0, 114, 178),
    RGBColor(213, 94, 0),
    RGBColor(0, 158, 115),
    RGBColor(204, 121, 167),
    RGBColor(230, 159, 0),
    RGBColor(86, 180, 233),
    RGBColor(130, 130, 130),
    RGBColor(150, 100, 60),
];

/// Number of rows of event labels above a plot. `LABEL_ROW_HEIGHT` is the height of each in pixels.
const LABEL_ROWS: i32 = 3;
const LABEL_ROW_HEIGHT: i32 = 14;

/// A line with at most this many points also gets a marker at each point.
const MAX_MARKED_POINTS: usize = 20;

/// The highest percentile that is drawn, as its number of nines: 5 means 99.999.
const MAX_NINES: f64 = 5.0;

/// One data series of a plot.
pub(crate) struct PlotSeries {
    pub(crate) name: String,
    /// The points, sorted by x.
    pub(crate) points: Vec<(f64, f64)>,
}

/// A line chart with one or more series.
pub(crate) struct Plot<'a> {
    pub(crate) title: &'a str,
    pub(crate) x: Axis,
    /// Whether the y axis is logarithmic.
    pub(crate) logarithmic: bool,
    pub(crate) lines: Vec<PlotSeries>,
    /// Events to mark on the plot. Only meaningful if the x axis is time.
    pub(crate) marks: &'a [Event],
}

/// The quantity shown on the x axis.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Axis {
    Seconds,
    /// The percentile, on a scale where 90, 99 and 99.9 are evenly spaced, so that the slowest requests stay visible.
    Percentile,
}

/// Positions and labels of the ticks on a percentile axis.
const PERCENTILE_TICKS: [(f64, &str); 7] = [
    (0.0, "0 %"),
    (std::f64::consts::LOG10_2, "50 %"),
    (1.0, "90 %"),
    (2.0, "99 %"),
    (3.0, "99.9 %"),
    (4.0, "99.99 %"),
    (5.0, "99.999 %"),
];

impl Axis {
    fn name(self) -> &'static str {
        match self {
            Self::Seconds => "seconds",
            Self::Percentile => "percentile",
        }
    }
}

/// An x axis that starts at 0 and formats its own labels.
struct Scale(Axis, RangedCoordf64);

impl Ranged for Scale {
    type FormatOption = NoDefaultFormatting;
    type ValueType = f64;

    fn map(&self, value: &f64, limit: (i32, i32)) -> i32 {
        self.1.map(value, limit)
    }

    fn range(&self) -> Range<f64> {
        self.1.range()
    }

    fn key_points<Hint: KeyPointHint>(&self, hint: Hint) -> Vec<f64> {
        let shares = PERCENTILE_TICKS.iter().map(|(x, _)| *x);
        match self.0 {
            Axis::Seconds => self.1.key_points(hint),
            Axis::Percentile => shares.filter(|x| *x <= self.range().end).collect(),
        }
    }
}

impl ValueFormatter<f64> for Scale {
    fn format_ext(&self, value: &f64) -> String {
        let share = PERCENTILE_TICKS.iter().find(|(x, _)| x == value);
        match (self.0, share) {
            (Axis::Percentile, Some((_, label))) => (*label).to_owned(),
            _ => plain_label(*value),
        }
    }
}

/// Formats a number with at most three decimals and no trailing zeros.
fn plain_label(x: f64) -> String {
    format!("{}", (x * 1000.0).round() / 1000.0)
}

/// Converts a histogram into a line of latency against percentile.
pub(crate) fn percentile_points(name: &str, times: &LatencyHistogram) -> PlotSeries {
    // Stop where less than one request would remain above the percentile.
    let most = (times.count() as f64).log10().clamp(1.0, MAX_NINES);
    let steps = (0..=100).map(|step| f64::from(step) / 100.0 * most);
    let points = steps.map(|x| (x, times.percentile(100.0 - 100.0 / 10_f64.powf(x))));
    PlotSeries {
        name: name.to_owned(),
        points: points.collect(),
    }
}

/// Returns a line that shows the given latency percentile for each time slice.
pub(crate) fn time_series(name: String, latency: &Latency, slice: f64, percent: f64) -> PlotSeries {
    let slices = latency.slices.iter().enumerate();
    let points = slices.filter(|(_, times)| times.count() > 0);
    let points = points.map(|(at, times)| ((at as f64 + 0.5) * slice, times.percentile(percent)));
    PlotSeries {
        name,
        points: points.collect(),
    }
}

impl Plot<'_> {
    /// Renders the plot as an HTML fragment, or as an empty string if no line has a positive value.
    pub(crate) fn render_html(mut self) -> Result<String> {
        self.lines
            .retain(|line| line.points.iter().any(|point| point.1 > 0.0));
        let points = || self.lines.iter().flat_map(|line| &line.points);
        let Some(right) = points().map(|point| point.0).reduce(f64::max) else {
            return Ok(String::new());
        };
        let top = points().map(|point| point.1).fold(0.0, f64::max);
        let mut svg = String::new();
        if self.logarithmic {
            let least = points().map(|point| point.1).filter(|y| *y > 0.0);
            let least = least.fold(top.max(1e-3), f64::min);
            // Round outward to powers of ten, so that there are at least two grid lines.
            let from = 10_f64.powf(least.log10().floor());
            let to = 10_f64.powf(top.max(1e-3).log10().floor() + 1.0);
            self.draw(&mut svg, right, (from..to).log_scale())?;
        } else {
            self.draw(&mut svg, right, 0.0..(top * 1.1).max(1e-3))?
        }
        // Remove the fixed size so that the page determines the width.
        let (width, height) = SIZE;
        let fixed = format!("width=\"{width}\" height=\"{height}\" ");
        let svg = svg.replacen(&fixed, "role=\"img\" ", 1);
        let title = escape_html(self.title);
        let mut html =
            format!("<figure><h3>{title}</h3><div class=\"scroll\">{svg}</div><figcaption>");
        for (line, color) in self.lines.iter().zip(COLORS.iter().cycle()) {
            let RGBColor(r, g, b) = color;
            let name = escape_html(&line.name);
            write!(
                html,
                "<span><i style=\"background:rgb({r},{g},{b})\"></i>{name}</span>"
            )?;
        }
        html.push_str("</figcaption></figure>\n");
        Ok(html)
    }

    fn draw<Y>(&self, svg: &mut String, right: f64, y: Y) -> Result<()>
    where
        Y: AsRangedCoord<Value = f64>,
        Y::CoordDescType: ValueFormatter<f64>,
    {
        // The plotting library's errors borrow from the drawing, so convert them to text.
        let told = |error: &dyn std::fmt::Display| anyhow!("drawing {:?}: {error}", self.title);
        let area = SVGBackend::with_string(svg, SIZE).into_drawing_area();
        let mut chart = ChartBuilder::on(&area)
            .margin(10)
            .margin_top(if self.marks.is_empty() {
                10
            } else {
                14 + LABEL_ROWS * LABEL_ROW_HEIGHT
            })
            // Leave room for the right half of the last label.
            .margin_right(30)
            .x_label_area_size(38)
            .y_label_area_size(58)
            .build_cartesian_2d(Scale(self.x, (0.0..right).into()), y)
            .map_err(|error| told(&error))?;
        chart
            .configure_mesh()
            .light_line_style(TRANSPARENT)
            .bold_line_style(RGBColor(128, 128, 128).mix(0.3))
            .x_desc(self.x.name())
            .y_labels(6)
            .y_label_formatter(&|y| plain_label(*y))
            .label_style(("sans-serif", 13))
            .draw()
            .map_err(|error| told(&error))?;
        let (bottom, top) = {
            let range = chart.y_range();
            (range.start, range.end)
        };
        for (number, mark) in self.marks.iter().enumerate() {
            let at = mark.seconds.min(right);
            let line = PathElement::new([(at, bottom), (at, top)], RGBColor(128, 128, 128));
            // Put the labels above the plot, where no line crosses them. Stagger them in rows, because related events
            // are close in time.
            let row = number as i32 % LABEL_ROWS;
            let side = if at < right * 0.9 {
                HPos::Left
            } else {
                HPos::Right
            };
            let style = TextStyle::from(("sans-serif", 12)).pos(Pos::new(side, VPos::Top));
            let text = Text::new(
                mark.what.clone(),
                (0, (row - LABEL_ROWS) * LABEL_ROW_HEIGHT - 2),
                style,
            );
            let text = EmptyElement::at((at, top)) + text;
            let line = chart.draw_series([line]).map(drop);
            line.map_err(|error| told(&error))?;
            chart.draw_series([text]).map_err(|error| told(&error))?;
        }
        for (line, color) in self.lines.iter().zip(COLORS.iter().cycle()) {
            let points = line.points.iter().copied();
            let mut series = LineSeries::new(points, color.stroke_width(2));
            if line.points.len() <= MAX_MARKED_POINTS {
                series = series.point_size(3);
            }
            chart.draw_series(series).map_err(|error| told(&error))?;
        }
        area.present().map_err(|error| told(&error))
    }
}
