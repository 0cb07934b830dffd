//! Charts as SVG, coloured by the page's variables.

use std::fmt::Write;

/// Text as it may stand in HTML and SVG.
pub fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// A line of a chart.
pub struct Line {
    pub name: String,
    /// A variable of the page: `--s0`.
    pub colour: String,
    /// From left to right.
    pub points: Vec<(f64, f64)>,
}

/// A chart of lines, each named at its end.
pub struct Lines<'a> {
    /// What it shows, for those who do not see it.
    pub title: &'a str,
    /// Where the horizontal axis ends; it begins at 0, or at 1 if it is logarithmic.
    pub right: f64,
    /// Equal steps are equal factors.
    pub logarithmic: bool,
    /// Names of places on the horizontal axis.
    pub ticks: Vec<(f64, String)>,
    /// A place that matters, and its name.
    pub mark: Option<(f64, String)>,
    /// The lines; values from 0 to 1.
    pub lines: Vec<Line>,
}

const WIDTH: f64 = 520.0;
const HEIGHT: f64 = 260.0;
const LEFT: f64 = 46.0;
const BOTTOM: f64 = 226.0;
const TOP: f64 = 22.0;
/// Room for the names of lines.
const RIGHT: f64 = 420.0;
/// Names of lines are at least so far apart.
const APART: f64 = 15.0;

impl Lines<'_> {
    fn x(&self, value: f64) -> f64 {
        let part = if self.logarithmic {
            value.max(1.0).ln() / self.right.ln()
        } else {
            value / self.right
        };
        LEFT + part.clamp(0.0, 1.0) * (RIGHT - LEFT)
    }

    /// The SVG element.
    pub fn draw(&self) -> String {
        let y = |value: f64| BOTTOM - value * (BOTTOM - TOP);
        let title = escape(self.title);
        let mut svg =
            format!("<svg viewBox=\"0 0 {WIDTH} {HEIGHT}\" role=\"img\" aria-label=\"{title}\">");
        for part in [0.0, 0.25, 0.5, 0.75, 1.0] {
            let (y, percent) = (y(part), part * 100.0);
            let _ = write!(
                svg,
                "<line class=\"grid\" x1=\"{LEFT}\" x2=\"{RIGHT}\" y1=\"{y:.1}\" y2=\"{y:.1}\"/>\
                 <text x=\"{:.0}\" y=\"{:.1}\" text-anchor=\"end\">{percent} %</text>",
                LEFT - 6.0,
                y + 4.0
            );
        }
        for (at, name) in &self.ticks {
            let (x, y, name) = (self.x(*at), BOTTOM + 18.0, escape(name));
            let _ =
                write!(svg, "<text x=\"{x:.1}\" y=\"{y}\" text-anchor=\"middle\">{name}</text>");
        }
        if let Some((at, name)) = &self.mark {
            let (x, name) = (self.x(*at), escape(name));
            let _ = write!(
                svg,
                "<line class=\"mark\" x1=\"{x:.1}\" x2=\"{x:.1}\" y1=\"{TOP}\" y2=\"{BOTTOM}\"/>\
                 <text class=\"strong\" x=\"{x:.1}\" y=\"14\" text-anchor=\"middle\">{name}</text>"
            );
        }
        self.draw_lines(&mut svg, y);
        svg + "</svg>"
    }

    fn draw_lines(&self, svg: &mut String, y: impl Fn(f64) -> f64) {
        let mut names: Vec<(f64, &Line)> = Vec::new();
        for line in &self.lines {
            let mut path = String::new();
            let mut end = BOTTOM;
            for &(at, value) in line.points.iter().filter(|(at, _)| *at <= self.right) {
                let begin = if path.is_empty() { 'M' } else { 'L' };
                end = y(value);
                let _ = write!(path, "{begin}{:.1} {end:.1}", self.x(at));
            }
            let (colour, name) = (&line.colour, escape(&line.name));
            let _ = write!(
                svg,
                "<path class=\"line\" style=\"stroke:var({colour})\" d=\"{path}\"><title>{name}</title></path>"
            );
            names.push((end, line));
        }
        names.sort_by(|a, b| a.0.total_cmp(&b.0));
        let mut last = f64::NEG_INFINITY;
        for (end, line) in names {
            last = end.max(last + APART);
            let (x, y) = (RIGHT + 8.0, last + 4.0);
            let (colour, name) = (&line.colour, escape(&line.name));
            let _ = write!(
                svg,
                "<text x=\"{x}\" y=\"{y:.1}\" style=\"fill:var({colour});font-weight:600\">{name}</text>"
            );
        }
    }
}

/// What is on one link over time: moves on top of tenants, below what may be and what can be.
pub struct Area<'a> {
    /// The link.
    pub name: &'a str,
    /// Beside it.
    pub note: String,
    /// Rates of tenants and of moves, in parts of what the link can carry.
    pub tenants: &'a [f64],
    /// On top of them.
    pub moves: &'a [f64],
    /// The limit of moves, if there is one, likewise.
    pub allowed: Option<f64>,
    /// The last moment, for people.
    pub end: String,
}

impl Area<'_> {
    /// The SVG element.
    pub fn draw(&self) -> String {
        const WIDTH: f64 = 300.0;
        const TOP: f64 = 30.0;
        const BOTTOM: f64 = 104.0;
        let count = self.moves.len().max(2) as f64 - 1.0;
        let y = |value: f64| BOTTOM - value.min(1.02) * (BOTTOM - TOP);
        let x = |place: usize| place as f64 / count * WIDTH;
        let area = |values: &[f64]| {
            let mut path = format!("M0 {BOTTOM}");
            for (place, value) in values.iter().enumerate() {
                let _ = write!(path, "L{:.1} {:.1}", x(place), y(*value));
            }
            path + &format!("L{WIDTH} {BOTTOM}Z")
        };
        let both: Vec<f64> = self.tenants.iter().zip(self.moves).map(|(t, m)| t + m).collect();
        let (name, note, end) = (escape(self.name), escape(&self.note), escape(&self.end));
        let mut svg = format!(
            "<svg viewBox=\"0 0 {WIDTH} 122\" role=\"img\" aria-label=\"{name}: {note}\">\
             <text class=\"strong\" x=\"0\" y=\"14\">{name}</text>\
             <text x=\"{WIDTH}\" y=\"14\" text-anchor=\"end\">{note}</text>\
             <path d=\"{}\" style=\"fill:var(--s0)\"/><path d=\"{}\" style=\"fill:var(--tenants)\"/>\
             <line class=\"axis\" x1=\"0\" x2=\"{WIDTH}\" y1=\"{TOP}\" y2=\"{TOP}\"/>\
             <line class=\"axis\" x1=\"0\" x2=\"{WIDTH}\" y1=\"{BOTTOM}\" y2=\"{BOTTOM}\"/>\
             <text x=\"0\" y=\"118\">0</text><text x=\"{WIDTH}\" y=\"118\" text-anchor=\"end\">{end}</text>",
            area(&both),
            area(self.tenants)
        );
        if let Some(allowed) = self.allowed {
            // Moves lie on top of the tenants: so does their limit.
            let mean = self.tenants.iter().sum::<f64>() / self.tenants.len().max(1) as f64;
            let y = y(allowed + mean);
            let _ = write!(
                svg,
                "<line class=\"mark\" x1=\"0\" x2=\"{WIDTH}\" y1=\"{y:.1}\" y2=\"{y:.1}\"/>"
            );
        }
        svg + "</svg>"
    }
}
