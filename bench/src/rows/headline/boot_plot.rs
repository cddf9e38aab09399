//! Draws a boot with Glance, with Glimpse and on a host that has the image, as an SVG bar chart.

use super::Figure;

/// The position of 0 and the length of the longest bar, in pixels.
const LEFT: f64 = 190.0;
const WIDTH: f64 = 480.0;

/// Draws the first two figures, which compare the same boots with Glance and with a host that has the image.
pub(super) fn draw(rows: &[(&str, Figure)]) -> String {
    let mut svg = r#"<svg xmlns="http://www.w3.org/2000/svg" width="760" height="124" font-family="sans-serif" font-size="13">
<rect width="100%" height="100%" fill="white"/>
"#.to_owned();
    if let [(_, cold), (_, warm), ..] = rows {
        svg += &draw_bars(cold, warm);
    }
    svg + "</svg>\n"
}

fn draw_bars(cold: &Figure, warm: &Figure) -> String {
    let bars = [
        ("Glance", "#cc79a7", cold.peer_value()),
        ("Glimpse on a cold host", "#0072b2", cold.value()),
        ("A host that has the image", "gray", warm.peer_value()),
    ];
    let longest = bars.iter().filter_map(|bar| bar.2).fold(1.0, f64::max);
    let mut svg = format!(
        "<text x=\"8\" y=\"18\">{}: the time until the guest has started all its services.</text>\n",
        cold.what
    );
    for ((label, color, seconds), y) in bars.into_iter().zip([46, 74, 102]) {
        let length = (seconds.unwrap_or(0.0) / longest * WIDTH).round();
        svg += &format!(
            r#"<text x="8" y="{y}" dy="4">{label}</text><text x="{}" y="{y}" dx="8" dy="4">{}</text>
<path d="M{LEFT} {y}h{length}" stroke="{color}" stroke-width="20"/>
"#,
            LEFT + length,
            cold.with_unit(seconds),
        );
    }
    svg
}
