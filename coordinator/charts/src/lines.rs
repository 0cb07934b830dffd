//! Line charts. Each line is named at its end, so that no reader depends on its colour.

use std::error::Error;

use plotters::{
    prelude::*,
    style::text_anchor::{HPos, Pos, VPos},
};

use crate::{
    axis::{Axis, STEPS},
    escape,
};

const SIZE: (u32, u32) = (520, 250);
/// Room for the names of lines, and their least distance.
const NAMES: (i32, i32) = (104, 16);
/// Points of a line of progress at most.
const POINTS: usize = 160;
/// Variables of the style sheet. plotters knows only fixed colours, so these are drawn as
/// `#00000N` and replaced.
const COLOURS: [&str; 9] = ["s0", "s1", "s2", "s3", "s4", "s5", "s6", "soft", "grid"];
const SERIES: u8 = 7;
const SOFT: RGBColor = RGBColor(0, 0, 7);
const GRID: RGBColor = RGBColor(0, 0, 8);
/// Becomes [`SOFT`] with SVG's dashes. Those of plotters call `hypotf`, which needs glibc 2.35.
const DASHED: RGBColor = RGBColor(0, 0, 9);

pub struct Line {
    pub name: String,
    /// Chooses the colour; none for a limit, which is dashed.
    pub series: Option<u8>,
    /// From left to right. A value that is NaN leaves a gap.
    pub points: Vec<(f64, f64)>,
}

impl Line {
    /// The share of `all` VMs that have moved, up to `end`. The moments are sorted.
    pub fn progress(name: &str, series: u8, moments: &[f64], all: usize, end: f64) -> Self {
        let within = &moments[..moments.partition_point(|at| *at <= end)];
        let mut points = vec![(0.0, 0.0)];
        let mut share = 0.0;
        for some in within.chunks(within.len().div_ceil(POINTS).max(1)) {
            let at = some[some.len() - 1];
            let before = share;
            share += some.len() as f64 / all as f64;
            points.extend([(at, before), (at, share)]);
        }
        points.push((end, share));
        Self { name: name.to_owned(), series: Some(series), points }
    }

    /// The share of sorted values up to each size.
    pub fn distribution(name: &str, series: u8, values: &[f64]) -> Self {
        Self::progress(name, series, values, values.len(), f64::MAX)
    }
}

pub struct Chart<'a> {
    /// For screen readers.
    pub title: &'a str,
    pub x: Axis,
    pub y: Axis,
    /// A vertical line, and its name.
    pub mark: Option<(f64, &'a str)>,
    pub lines: Vec<Line>,
}

impl Chart<'_> {
    /// An element for a page that has [`STYLE`](crate::STYLE).
    pub fn svg(&self) -> String {
        let mut drawn = String::new();
        self.draw(&mut drawn).expect("drawing into a string cannot fail");
        drawn = drawn.replace("\"#000009\"", "\"var(--soft)\" stroke-dasharray=\"6 4\"");
        for (number, name) in COLOURS.iter().enumerate() {
            drawn = drawn.replace(&format!("\"#00000{number}\""), &format!("\"var(--{name})\""));
        }
        let inside = drawn.split_once('>').unwrap_or_default().1;
        let title = escape(self.title);
        format!(
            "<svg viewBox=\"0 0 {} {}\" role=\"img\" aria-label=\"{title}\">{inside}",
            SIZE.0, SIZE.1
        )
    }

    fn draw(&self, svg: &mut String) -> Result<(), Box<dyn Error>> {
        let Self { x, y, .. } = self;
        let area = SVGBackend::with_string(svg, SIZE).into_drawing_area();
        let font = |colour: RGBColor| ("sans-serif", 15).into_font().color(&colour);
        let [xs, ys] = [x, y].map(|axis| (0..STEPS).with_key_points(axis.positions()));
        let mut chart = ChartBuilder::on(&area)
            .margin_top(22)
            .margin_right(NAMES.0)
            .x_label_area_size(28)
            .y_label_area_size(60)
            .build_cartesian_2d(xs, ys)?;
        chart
            .configure_mesh()
            .disable_x_mesh()
            .bold_line_style(GRID)
            .axis_style(GRID)
            .label_style(font(SOFT))
            .x_label_formatter(&|at| x.label(*at))
            .y_label_formatter(&|at| y.label(*at))
            .draw()?;
        if let Some((at, name)) = self.mark {
            let ends = [0, STEPS].map(|y| (x.position(at), y));
            chart.draw_series(LineSeries::new(ends, DASHED))?;
            let above = font(SOFT).pos(Pos::new(HPos::Center, VPos::Center));
            area.draw_text(name, &above, (chart.backend_coord(&ends[1]).0, 9))?;
        }
        let mut names = Vec::new();
        for line in &self.lines {
            let colour = line.series.map_or(SOFT, |series| RGBColor(0, 0, series % SERIES));
            for part in line.points.split(|(_, value)| value.is_nan()) {
                let points: Vec<_> =
                    part.iter().map(|at| (x.position(at.0), y.position(at.1))).collect();
                match line.series {
                    Some(_) => {
                        chart.draw_series(LineSeries::new(points, colour.stroke_width(2)))?
                    }
                    None => chart.draw_series(LineSeries::new(points, DASHED))?,
                };
            }
            let last = line.points.iter().rfind(|(_, value)| !value.is_nan());
            names.extend(
                last.map(|at| {
                    (chart.backend_coord(&(STEPS, y.position(at.1))), colour, &line.name)
                }),
            );
        }
        names.sort_by_key(|(at, ..)| at.1);
        let mut free = 0;
        let bottom = chart.backend_coord(&(0, 0)).1;
        for (below, ((right, height), colour, name)) in (0..names.len() as i32).rev().zip(names) {
            let height = height.min(bottom - below * NAMES.1);
            let style = font(colour).pos(Pos::new(HPos::Left, VPos::Center));
            area.draw_text(name, &style, (right + 8, height.max(free)))?;
            free = height.max(free) + NAMES.1;
        }
        Ok(area.present()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_text_and_colours_are_those_of_the_page() {
        let line = Line::progress("<b>", 2, &[1.0, 2.0, 9.0], 4, 5.0);
        assert_eq!(line.points.last(), Some(&(5.0, 0.5)));
        let svg = crate::progress(vec![line], 5.0, Some((4.0, "<i>")));
        assert!(svg.contains("&lt;b&gt;") && svg.contains("&lt;i&gt;"), "{svg}");
        assert!(svg.contains("var(--s2)") && !svg.contains('#'), "{svg}");
        assert_eq!(svg.matches("stroke-dasharray").count(), 1, "{svg}");
    }
}
