//! The small chart of one link.

use std::fmt::Write;

use rackferry_charts::escape;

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
        let name = escape(self.name);
        let note = escape(&self.note);
        let end = escape(&self.end);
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
