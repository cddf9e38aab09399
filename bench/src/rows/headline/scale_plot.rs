//! Draws the throughput of each load against the number of nodes, as an SVG line chart.

use super::{
    Figure,
    scale_out::{LOADS, SIZES},
};

const COLORS: [&str; 4] = ["#e69f00", "#0072b2", "#009e73", "#cc79a7"];

fn x(nodes: usize) -> usize {
    10 + 62 * nodes
}

fn y(megabytes_per_second: f64) -> f64 {
    (310.0 - 2.5 * megabytes_per_second).round()
}

pub(super) fn draw(rows: &[(&str, Figure)]) -> String {
    let mut svg = r#"<svg xmlns="http://www.w3.org/2000/svg" width="760" height="340" font-family="sans-serif" font-size="13">
<rect width="100%" height="100%" fill="white"/>
<text x="8" y="18">MB/s of all clients together. Dashed: the limit of the links.</text><text x="600" y="330">Nodes</text>
"#.to_owned();
    for rate in [0.0, 25.0, 50.0, 75.0, 100.0] {
        let y = y(rate);
        svg += &format!(
            "<text x=\"8\" y=\"{y}\" dy=\"4\">{rate}</text><path d=\"M40 {y}H580\" stroke=\"lightgray\"/>\n"
        );
    }
    for (_, nodes) in SIZES {
        svg += &format!(
            "<text x=\"{}\" y=\"330\" dx=\"-4\">{nodes}</text>\n",
            x(nodes)
        );
    }

    for (index, ((load, _), color)) in LOADS.into_iter().zip(COLORS).enumerate() {
        let mut measured = String::new();
        let mut limits = String::new();
        for (id, nodes) in SIZES {
            if let Some((_, figure)) = rows.iter().filter(|(row, _)| *row == id).nth(index)
                && let Some((value, limit)) = figure.value().zip(figure.peer_value())
            {
                measured += &format!("{},{} ", x(nodes), y(value));
                limits += &format!("{},{} ", x(nodes), y(limit));
                svg += &format!(
                    "<circle cx=\"{}\" cy=\"{}\" r=\"4\" fill=\"{color}\"/>\n",
                    x(nodes),
                    y(value)
                );
            }
        }
        svg += &format!(
            r#"<polyline points="{measured}" fill="none" stroke="{color}" stroke-width="2"/>
<polyline points="{limits}" fill="none" stroke="{color}" stroke-dasharray="4"/>
<text x="600" y="{}" fill="{color}">{load}</text>
"#,
            64 + 22 * index
        );
    }
    svg + "</svg>\n"
}
