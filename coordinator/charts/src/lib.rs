//! Charts and style that the reports of evacuations and simulations share with the dashboard.

mod axis;
mod lines;

pub use axis::Axis;
pub use lines::{Chart, Line};

/// Defines the colours of charts, light and dark.
pub const STYLE: &str = include_str!("style.css");

/// What every page begins with, white space left out.
pub const BEGINNING: &str = concat!(
    "<!doctypehtml><htmllang=\"en\"><head><metacharset=\"utf-8\">",
    "<metaname=\"viewport\"content=\"width=device-width\"><title>"
);

/// Text as it may stand in HTML and SVG.
pub fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// A page that needs neither the network nor other files.
pub fn document(title: &str, html: &str) -> String {
    format!(
        "<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width\"><title>{}</title>\
         <style>{STYLE}</style></head><body><main>{html}</main></body></html>\n",
        escape(title)
    )
}

/// One figure, large.
pub fn card(value: &str, label: &str, meter: Option<f64>, note: &str) -> String {
    let [value, label, note] = [value, label, note].map(escape);
    let meter = meter.map_or_else(String::new, |part| {
        let percent = part.clamp(0.0, 1.0) * 100.0;
        format!("<div class=\"meter\"><i style=\"width:{percent:.0}%\"></i></div>")
    });
    format!(
        "<div class=\"card\"><span>{label}</span><b>{value}</b>{meter}<span>{note}</span></div>"
    )
}

/// The share of moved VMs over so many seconds; see [`Line::progress`].
pub fn progress(lines: Vec<Line>, seconds: f64, mark: Option<(f64, &str)>) -> String {
    let x = Axis::time(seconds);
    let y = Axis::share();
    let mark = mark.filter(|(at, _)| *at <= seconds);
    Chart { title: "moved VMs over time", x, y, mark, lines }.svg()
}

/// The share of VMs by their downtime in milliseconds; see [`Line::distribution`].
pub fn downtimes(lines: Vec<Line>) -> String {
    Chart {
        title: "VMs by their downtime",
        x: Axis::downtime(),
        y: Axis::share(),
        mark: None,
        lines,
    }
    .svg()
}
