//! Draws the slowest boot against the number of hosts, as an SVG line chart with a logarithmic time axis.

use super::{
    Figure,
    fleet::{DOWNLOADS, MAX_MEASURED_DOWNLOADS, MAX_MEASURED_UNSHARED, SIZES, UNSHARED},
};

struct Line {
    label: &'static str,
    color: &'static str,
    /// The position of its figure in each row, and the figure's side that it shows.
    figure: usize,
    seconds: fn(&Figure) -> Option<f64>,
    /// The values for more hosts than this are projected.
    max_measured: usize,
}

const LINES: [Line; 3] = [
    Line {
        label: "Downloads",
        color: "#cc79a7",
        figure: DOWNLOADS,
        seconds: Figure::peer_value,
        max_measured: MAX_MEASURED_DOWNLOADS,
    },
    Line {
        label: "Edges without sharing",
        color: "#e69f00",
        figure: UNSHARED,
        seconds: Figure::peer_value,
        max_measured: MAX_MEASURED_UNSHARED,
    },
    Line {
        label: "Edges that share",
        color: "#0072b2",
        figure: UNSHARED,
        seconds: Figure::value,
        max_measured: usize::MAX,
    },
];

fn x(hosts: usize) -> usize {
    50 + 10 * hosts
}

fn y(seconds: f64) -> f64 {
    (310.0 - 90.0 * seconds.log10()).round()
}

pub(super) fn draw(rows: &[(&str, Figure)]) -> String {
    let mut svg = r#"<svg xmlns="http://www.w3.org/2000/svg" width="760" height="340" font-family="sans-serif" font-size="13">
<rect width="100%" height="100%" fill="white"/>
<text x="8" y="18">Seconds until the last host has booted a new image, on 20 Mbit/s links. Hollow: projected from bytes.</text><text x="600" y="330">Hosts</text>
"#.to_owned();
    for seconds in [1.0, 3.0, 10.0, 30.0, 100.0, 300.0, 1000.0] {
        let y = y(seconds);
        svg += &format!(
            "<text x=\"8\" y=\"{y}\" dy=\"4\">{seconds}</text><path d=\"M45 {y}H545\" stroke=\"lightgray\"/>\n"
        );
    }
    for (_, hosts, _) in SIZES {
        let x = x(hosts);
        svg += &format!("<text x=\"{x}\" y=\"330\" text-anchor=\"middle\">{hosts}</text>\n");
    }
    svg.extend(LINES.iter().map(|line| draw_line(line, rows)));
    svg + "</svg>\n"
}

fn draw_line(line: &Line, rows: &[(&str, Figure)]) -> String {
    let Line { label, color, .. } = line;
    let (mut points, mut marks, mut end) = (String::new(), String::new(), String::new());
    for (id, hosts, _) in SIZES {
        let figure = rows.iter().filter(|(row, _)| *row == id).nth(line.figure);
        let Some(seconds) = figure.and_then(|(_, figure)| (line.seconds)(figure)) else {
            continue;
        };
        let (x, y) = (x(hosts), y(seconds));
        let fill = if hosts > line.max_measured {
            "white"
        } else {
            line.color
        };
        points += &format!("{x},{y} ");
        marks += &format!(
            "<circle cx=\"{x}\" cy=\"{y}\" r=\"4\" fill=\"{fill}\" stroke=\"{color}\"/>\n"
        );
        end = format!(
            "<text x=\"555\" y=\"{y}\" dy=\"4\" fill=\"{color}\">{label}: {seconds:.0} s</text>\n"
        );
    }
    format!(
        "<polyline points=\"{points}\" fill=\"none\" stroke=\"{color}\" stroke-width=\"2\"/>\n{marks}{end}"
    )
}
