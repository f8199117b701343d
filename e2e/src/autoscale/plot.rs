//! Draws nodes, working set and hit ratio over time.

use std::fmt::Write;

const LEFT: f64 = 60.0;
const WIDTH: f64 = 600.0;
const PANEL_HEIGHT: f64 = 70.0;
/// Vertical distance between panels.
const PANEL_STEP: f64 = 105.0;

/// The cache at one moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) seconds: f64,
    pub(super) nodes: u64,
    pub(super) working_set_mib: f64,
    pub(super) hit_percent: f64,
}

pub(super) fn svg(samples: &[Sample]) -> String {
    type Value = fn(&Sample) -> f64;
    let panels: [(&str, &str, Value); 3] = [
        ("working set in MiB", "#7f7f7f", |sample| sample.working_set_mib),
        ("nodes", "#1b7f79", |sample| sample.nodes as f64),
        ("hit ratio in %", "#c0504d", |sample| sample.hit_percent),
    ];
    let end = samples.last().map_or(1.0, |last| last.seconds);
    let x = |seconds: f64| LEFT + seconds / end * WIDTH;
    let mut body = String::new();
    let mut bottom = 0.0;
    for (title, colour, value) in panels {
        bottom += PANEL_STEP;
        let top = bottom - PANEL_HEIGHT;
        let most = samples.iter().map(value).fold(1.0, f64::max);
        let point =
            |sample: &Sample| format!("{:.0},{:.0}", x(sample.seconds), bottom - value(sample) / most * PANEL_HEIGHT);
        let points = samples.iter().map(point).collect::<Vec<_>>().join(" ");
        let _ = writeln!(body, r#"<text x="{LEFT}" y="{}" font-weight="bold">{title}</text>"#, top - 10.0);
        let _ = writeln!(body, r#"<text x="{}" y="{}" text-anchor="end">{most:.0}</text>"#, LEFT - 8.0, top + 4.0);
        let _ = writeln!(body, r#"<text x="{}" y="{bottom}" text-anchor="end">0</text>"#, LEFT - 8.0);
        let _ = writeln!(body, r##"<path d="M{LEFT} {top}V{bottom}h{WIDTH}" fill="none" stroke="#ccc"/>"##);
        let _ = writeln!(body, r#"<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="2"/>"#);
    }
    for minute in 0..=(end / 60.0) as u32 {
        let at = x(f64::from(minute) * 60.0);
        let _ = writeln!(body, r#"<text x="{at:.0}" y="{}" text-anchor="middle">{minute} min</text>"#, bottom + 18.0);
    }
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 690 {}\" font-family=\"sans-serif\" font-size=\"12\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n{body}</svg>\n",
        bottom + 30.0
    )
}
