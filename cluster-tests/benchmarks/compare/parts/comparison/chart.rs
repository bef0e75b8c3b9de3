//! Draws figures as an SVG image, with one panel of bars for each.

use std::fmt::Write;

use super::figure::{Figure, SYSTEMS, number};

/// The color of each of [`SYSTEMS`]. Bars are also labelled, so nothing depends on color alone.
const COLORS: [&str; 4] = ["#0969da", "#8c959f", "#57606a", "#afb8c1"];
const PLAIN_CALLS_COLOR: &str = "#54aeff";
const COLUMNS: usize = 2;
const MARGIN: usize = 20;
const PANEL_WIDTH: usize = 430;
/// The height of a panel's title and of the gap below its bars.
const PANEL_FRAME: usize = 62;
const LINE_HEIGHT: usize = 24;
const LABEL_WIDTH: usize = 170;
const LONGEST_BAR: f64 = 195.0;

/// The image has a background of its own, so it is readable on light and dark pages.
pub fn draw(figures: &[&Figure]) -> String {
    let (mut panels, mut top) = (String::new(), MARGIN);
    for row in figures.chunks(COLUMNS) {
        for (column, figure) in row.iter().enumerate() {
            panels.push_str(&panel(figure, MARGIN + column * PANEL_WIDTH, top));
        }
        let lines = row.iter().map(|figure| bars(figure).len()).max().unwrap_or(0);
        top += PANEL_FRAME + lines * LINE_HEIGHT;
    }
    let width = MARGIN + COLUMNS * PANEL_WIDTH;
    format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{top}" viewBox="0 0 {width} {top}" role="img" font-family="Helvetica, Arial, sans-serif" font-size="13" fill="#1f2328">
<title>Sandkeeper compared with etcd and Nomad</title>
<rect x="0.5" y="0.5" width="{}" height="{}" rx="6" fill="#ffffff" stroke="#d0d7de"/>
{panels}</svg>
"##,
        width - 1,
        top - 1,
    )
}

fn panel(figure: &Figure, left: usize, top: usize) -> String {
    let better = if figure.higher_is_better { "Higher" } else { "Lower" };
    let mut svg = format!(
        r##"<g transform="translate({left} {top})">
<text y="12" font-size="14" font-weight="bold">{}</text>
<text y="30" font-size="12" fill="#57606a">{better} is better</text>
"##,
        figure.title
    );
    let bars = bars(figure);
    let largest = bars.iter().map(|(.., value)| *value).fold(f64::MIN_POSITIVE, f64::max);
    for (line, (name, color, value)) in bars.into_iter().enumerate() {
        let (y, length) = (40 + line * LINE_HEIGHT, (value / largest * LONGEST_BAR).max(1.0));
        let (baseline, end) = (y + 14, LABEL_WIDTH as f64 + length + 6.0);
        let _ = writeln!(
            svg,
            r#"<text y="{baseline}">{name}</text><rect x="{LABEL_WIDTH}" y="{y}" width="{length:.1}" height="18" fill="{color}"/><text x="{end:.1}" y="{baseline}">{}</text>"#,
            number(value)
        );
    }
    svg + "</g>\n"
}

/// The label, color and value of each bar.
fn bars(figure: &Figure) -> Vec<(&'static str, &'static str, f64)> {
    let mut bars: Vec<_> = SYSTEMS.into_iter().zip(COLORS).zip(figure.values).collect();
    if figure.plain_calls.is_some() {
        bars[0] = (("Sandkeeper, multiplexed", COLORS[0]), figure.values[0]);
        bars.insert(1, (("Sandkeeper, plain calls", PLAIN_CALLS_COLOR), figure.plain_calls));
    }
    bars.into_iter().filter_map(|((name, color), value)| Some((name, color, value?.median))).collect()
}
