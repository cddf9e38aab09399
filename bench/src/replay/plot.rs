//! Draws the results of a replay as an SVG bar chart.

use std::path::Path;

use anyhow::Result;
use plotters::prelude::*;

const SIZE: (u32, u32) = (960, 420);
const COLORS: [RGBColor; 7] = [
    RGBColor(0, 114, 178),
    RGBColor(213, 94, 0),
    RGBColor(230, 159, 0),
    RGBColor(150, 150, 150),
    RGBColor(0, 158, 115),
    RGBColor(204, 121, 167),
    RGBColor(60, 60, 60),
];

/// Draws one group of bars for each workload in `shapes`, with one bar for each policy. The values are fractions from 0
/// to 1.
pub(crate) fn draw(path: &Path, shapes: &[&str], policies: &[(&str, &[f64])]) -> Result<()> {
    let area = SVGBackend::new(path, SIZE).into_drawing_area();
    area.fill(&WHITE)?;
    let mut chart = ChartBuilder::on(&area)
        .caption(
            "Chunks read from stores, of 100 that were asked for",
            ("sans-serif", 18),
        )
        .margin(12)
        .x_label_area_size(30)
        .y_label_area_size(45)
        // Leave room for the legend to the right of the bars.
        .build_cartesian_2d(0.0..shapes.len() as f64 + 0.8, 0.0..100.0)?;
    chart
        .configure_mesh()
        .disable_x_mesh()
        .x_labels(0)
        .light_line_style(TRANSPARENT)
        .draw()?;
    let width = 0.9 / policies.len() as f64;
    for (at, ((name, parts), color)) in policies.iter().zip(COLORS).enumerate() {
        let bars = parts.iter().enumerate().map(|(shape, part)| {
            let left = shape as f64 + 0.05 + at as f64 * width;
            let corners = [(left, 0.0), (left + width * 0.9, part * 100.0)];
            Rectangle::new(corners, color.filled())
        });
        chart
            .draw_series(bars)?
            .label(*name)
            .legend(move |(x, y)| Rectangle::new([(x, y - 5), (x + 10, y + 5)], color.filled()));
    }
    chart
        .configure_series_labels()
        .position(SeriesLabelPosition::UpperRight)
        .background_style(WHITE.mix(0.9))
        .draw()?;
    let names = shapes.iter().enumerate().map(|(shape, name)| {
        let style = ("sans-serif", 15).into_text_style(&area);
        Text::new((*name).to_owned(), (shape as f64 + 0.3, -2.0), style)
    });
    chart.draw_series(names)?;
    area.present()?;
    Ok(())
}
