//! The capacities as an SVG, with a panel for each deployment and a line for each share of transfers. Both axes are logarithmic.

use super::{DEPLOYMENTS, Row, SHARD_COUNTS, TRANSFER_PERCENTS};
use crate::svg::{curve, line, opening, text};

/// Draws `rows`, which are ordered by their number of shards within each line.
pub(super) fn render(rows: &[Row]) -> String {
    let mut out = opening(LEFT + DEPLOYMENTS.len() as f64 * PANEL_STEP - 40.0, BOTTOM + 46.0);
    text(&mut out, 16.0, 26.0, "title", "Capacity, as a multiple of one Redis");
    legend(&mut out);
    let scale = Scale::around(rows);
    for (index, (wefts, title)) in DEPLOYMENTS.into_iter().enumerate() {
        let panel = Panel { left: LEFT + index as f64 * PANEL_STEP, scale };
        panel.draw_axes(&mut out, title);
        for (percent, colour) in TRANSFER_PERCENTS.into_iter().zip(COLOURS) {
            let points = rows.iter().filter(|row| row.wefts == wefts && row.transfer_percent == percent);
            panel.draw_line(&mut out, points, colour);
        }
    }
    out + "</svg>\n"
}

fn legend(out: &mut String) {
    text(out, 340.0, 26.0, "label", "Cross-shard transfers:");
    let mut x = 490.0;
    for (percent, colour) in TRANSFER_PERCENTS.into_iter().zip(COLOURS) {
        curve(out, &[(x, 22.0), (x + 20.0, 22.0)], colour, false);
        text(out, x + 28.0, 26.0, "label", &format!("{percent} %"));
        x += 72.0;
    }
}

/// The ends of the vertical axis, as exponents of two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Scale {
    low: i32,
    high: i32,
}

impl Scale {
    /// Covers all rounds of `rows`, and the capacity of one Redis.
    fn around(rows: &[Row]) -> Self {
        let lowest = rows.iter().map(|row| row.capacity.min).fold(0.5, f64::min);
        let highest = rows.iter().map(|row| row.capacity.max).fold(2.0, f64::max);
        Self { low: lowest.log2().floor() as i32, high: highest.log2().ceil() as i32 }
    }

    fn y(self, capacity: f64) -> f64 {
        let fraction = (capacity.log2() - f64::from(self.low)) / f64::from(self.high - self.low);
        BOTTOM - fraction * (BOTTOM - TOP)
    }
}

struct Panel {
    left: f64,
    scale: Scale,
}

impl Panel {
    fn x(&self, shards: usize) -> f64 {
        let [fewest, .., most] = SHARD_COUNTS.map(|count| count as f64);
        let fraction = (shards as f64 / fewest).log2() / (most / fewest).log2();
        self.left + PANEL_WIDTH * (0.05 + 0.9 * fraction)
    }

    fn draw_axes(&self, out: &mut String, title: &str) {
        let right = self.left + PANEL_WIDTH;
        text(out, self.left, TOP - 12.0, "label", title);
        for shards in SHARD_COUNTS {
            let x = self.x(shards);
            line(out, (x, TOP), (x, BOTTOM), GRID);
            text(out, x, BOTTOM + 16.0, "middle", &shards.to_string());
        }
        text(out, f64::midpoint(self.left, right), BOTTOM + 32.0, "middle", "shards");
        for exponent in self.scale.low..=self.scale.high {
            let capacity = 2_f64.powi(exponent);
            let y = self.scale.y(capacity);
            line(out, (self.left, y), (right, y), if exponent == 0 { "#222" } else { GRID });
            let label = if exponent == 0 { "one Redis".to_owned() } else { format!("{capacity}×") };
            text(out, self.left - 5.0, y + 4.0, "end", &label);
        }
    }

    /// Draws a line through the medians, and a bar from the lowest to the highest round of each.
    fn draw_line<'a>(&self, out: &mut String, rows: impl Iterator<Item = &'a Row>, colour: &str) {
        let mut medians = Vec::new();
        for row in rows {
            let x = self.x(row.shards);
            line(out, (x, self.scale.y(row.capacity.min)), (x, self.scale.y(row.capacity.max)), colour);
            medians.push((x, self.scale.y(row.capacity.median)));
        }
        curve(out, &medians, colour, false);
    }
}

const LEFT: f64 = 76.0;
const TOP: f64 = 72.0;
const BOTTOM: f64 = 312.0;
const PANEL_WIDTH: f64 = 310.0;
const PANEL_STEP: f64 = PANEL_WIDTH + LEFT;

const GRID: &str = "#e4e4e4";
const COLOURS: [&str; TRANSFER_PERCENTS.len()] = ["#0072b2", "#009e73", "#e69f00"];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stats::Spread;

    #[test]
    fn a_point_is_drawn_in_its_panel_and_colour_on_a_scale_that_covers_its_rounds() {
        let rows = [Row { transfer_percent: 5, wefts: 16, shards: 2, capacity: Spread { median: 1.0, min: 0.3, max: 3.0 } }];
        assert_eq!(Scale::around(&rows), Scale { low: -2, high: 2 });
        let svg = render(&rows);
        assert!(svg.contains(r##"<circle cx="477.5" cy="192.0" r="2.5" fill="#e69f00"/>"##), "{svg}");
    }
}
