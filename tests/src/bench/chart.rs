//! Charts of benchmarks: for each case, bars of core bytes and of time.

use std::error::Error;
use std::path::Path;

use anyhow::{Result, anyhow, ensure};
use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

const WIDTH: u32 = 1000;
const RACKFERRY: RGBColor = RGBColor(38, 110, 180);
const STOCK: RGBColor = RGBColor(150, 150, 150);

/// The figures of one method.
pub struct Bar {
    /// Its first word gets a line of its own.
    pub name: String,
    pub is_stock: bool,
    pub core_bytes: f64,
    pub seconds: f64,
}

/// Writes an SVG file with a row of this height for each case, under its title.
pub fn draw(path: &Path, height: u32, cases: &[(String, Vec<Bar>)]) -> Result<()> {
    ensure!(!cases.is_empty(), "there is nothing to draw in {}", path.display());
    let area = SVGBackend::new(path, (WIDTH, height * cases.len() as u32)).into_drawing_area();
    let draw = || -> Result<(), Box<dyn Error>> {
        area.fill(&WHITE)?;
        for (row, (title, bars)) in area.split_evenly((cases.len(), 1)).iter().zip(cases) {
            let (left, right) =
                row.titled(title, ("sans-serif", 20))?.split_horizontally(WIDTH / 2);
            panel(&left, "crossed the core link, MB", bars, |bar| bar.core_bytes / 1e6)?;
            panel(&right, "time, s", bars, |bar| bar.seconds)?;
        }
        area.present()?;
        Ok(())
    };
    draw().map_err(|error| anyhow!("cannot draw {}: {error}", path.display()))
}

fn panel(
    area: &DrawingArea<SVGBackend<'_>, Shift>,
    caption: &str,
    bars: &[Bar],
    figure: impl Fn(&Bar) -> f64,
) -> Result<(), Box<dyn Error>> {
    let top = bars.iter().map(&figure).fold(0.0, f64::max);
    let mut chart = ChartBuilder::on(area)
        .caption(caption, ("sans-serif", 16))
        .margin(10)
        .x_label_area_size(40)
        .y_label_area_size(60)
        .build_cartesian_2d(0.0..bars.len() as f64, 0.0..(top * 1.12).max(f64::MIN_POSITIVE))?;
    chart.configure_mesh().disable_x_mesh().disable_x_axis().y_max_light_lines(0).draw()?;
    chart.draw_series(bars.iter().enumerate().map(|(at, bar)| {
        let color = if bar.is_stock { STOCK } else { RACKFERRY };
        let at = at as f64;
        Rectangle::new([(at + 0.15, 0.0), (at + 0.85, figure(bar))], color.filled())
    }))?;
    let write = |x: f64, y: f64, text: String, down: i32| {
        let style = TextStyle::from(("sans-serif", 12)).pos(Pos::new(HPos::Center, VPos::Top));
        let label = EmptyElement::at((x, y)) + Text::new(text, (0, down), style);
        chart.plotting_area().draw(&label)
    };
    for (at, bar) in bars.iter().enumerate() {
        let (middle, value) = (at as f64 + 0.5, figure(bar));
        write(middle, value, format!("{value:.1}"), -14)?;
        for (line, word) in bar.name.splitn(2, ' ').enumerate() {
            write(middle, 0.0, word.into(), 6 + 13 * line as i32)?;
        }
    }
    Ok(())
}
