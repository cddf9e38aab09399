//! Draws the rows that have a peer as an SVG bar chart, with their noise and their goals.

use super::Figure;

/// The position of 0 and the length of the longest bar, in pixels.
const LEFT: f64 = 190.0;
const WIDTH: f64 = 550.0;
const TOP: usize = 44;
const ROW_HEIGHT: usize = 24;

pub(super) fn draw(rows: &[(&str, Figure)]) -> String {
    let bars = Vec::from_iter(
        rows.iter()
            .filter_map(|(id, figure)| Some((*id, figure, figure.speedup(figure.ratio()?)))),
    );
    let ends = bars
        .iter()
        .map(|&(_, figure, speed)| speed * (1.0 + figure.noise()));
    let scale = WIDTH / ends.fold(1.5, f64::max);
    let x = |speed: f64| (LEFT + speed.max(0.0) * scale).round();
    let height = TOP + bars.len() * ROW_HEIGHT;
    let mut svg = format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" width="760" height="{height}" font-family="sans-serif" font-size="13">
<rect width="100%" height="100%" fill="white"/>
<text x="8" y="18">Speed relative to the peer (dashed line). Longer is better. Thick mark: goal. Thin line: noise. Orange: missed.</text>
"#
    );
    for (index, &(id, figure, speed)) in bars.iter().enumerate() {
        let y = TOP + index * ROW_HEIGHT;
        let color = if figure.misses_goal() {
            "#e69f00"
        } else {
            "#56b4e9"
        };
        svg += &format!(
            r#"<text x="8" y="{y}" dy="4">{id}</text><text x="150" y="{y}" dy="4">{speed:.2}</text>
<path d="M{LEFT} {y}H{}" stroke="{color}" stroke-width="16"/><path d="M{} {y}H{}" stroke="black"/>
"#,
            x(speed),
            x(speed * (1.0 - figure.noise())),
            x(speed * (1.0 + figure.noise())),
        );
        if let Some(goal) = figure.goal {
            let at = x(figure.speedup(goal.limit()));
            svg +=
                &format!("<path d=\"M{at} {y}m0 -10v20\" stroke=\"black\" stroke-width=\"3\"/>\n");
        }
    }
    format!(
        "{svg}<path d=\"M{} 28V{height}\" stroke=\"gray\" stroke-dasharray=\"4\"/>\n</svg>\n",
        x(1.0)
    )
}
