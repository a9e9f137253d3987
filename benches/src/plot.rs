//! Bar charts that compare quorate and etcd: the median of all runs, with lines from minimum to maximum.

use std::{collections::BTreeMap, fs, path::PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Parser;
use plotters::{
    backend::SVGBackend,
    drawing::{DrawingArea, IntoDrawingArea as _},
    element::{PathElement, Rectangle, Text},
    prelude::DrawingBackend,
    style::{Color as _, IntoFont as _, RGBColor, WHITE},
};
use serde::Deserialize;

#[derive(Parser, Debug)]
#[command(about = "Draws figures that a comparison has saved")]
struct Args {
    /// What was written by --save
    figures: PathBuf,
    /// Where the SVG goes
    plot: PathBuf,
    /// Only figures whose names end so
    #[arg(long, default_value = "(1/s)")]
    unit: String,
    /// Only figures with this in their names
    #[arg(long, default_value = "")]
    only: String,
}

/// What a comparison saves.
#[derive(Deserialize, Debug)]
struct Saved {
    circumstances: String,
    /// Who -> each run -> figure -> value.
    runs: BTreeMap<String, Vec<BTreeMap<String, f64>>>,
}

const WHO: [(&str, RGBColor); 2] = [("quorate", RGBColor(32, 96, 160)), ("etcd", RGBColor(200, 160, 80))];
const BLACK: RGBColor = RGBColor(30, 30, 30);

/// In pixels.
const WIDTH: i32 = 900;
const NAMES: i32 = 330;
const BAR: i32 = 14;
const ROW: i32 = 2 * BAR + 14;
const TOP: i32 = 50;

/// Reads the figures, and draws them.
///
/// # Errors
/// If the file can't be read, has no such figures, or the plot can't be written.
pub fn main() -> Result<()> {
    let args = Args::parse();
    let text = fs::read_to_string(&args.figures).with_context(|| format!("{}", args.figures.display()))?;
    let saved: Saved = serde_json::from_str(&text)
        .with_context(|| format!("{} is not what --save writes", args.figures.display()))?;
    let rows = rows(&saved, &args.unit, &args.only);
    ensure!(!rows.is_empty(), "no figure's name ends with {:?} and has {:?} in it", args.unit, args.only);
    let height = TOP + ROW * i32::try_from(rows.len())? + 30;
    let area = SVGBackend::new(&args.plot, (WIDTH as u32, height as u32)).into_drawing_area();
    // Its errors name the backend's type, and so can't be handed on as they are.
    draw(&area, &saved.circumstances, &args.unit, &rows).map_err(|error| anyhow!("{error}"))
}

/// The least, the median and the most.
type Bar = [f64; 3];

fn rows(saved: &Saved, unit: &str, only: &str) -> Vec<(String, [Bar; 2])> {
    let names = saved.runs.values().flatten().flat_map(|run| run.keys());
    let mut names: Vec<&String> = names.filter(|name| name.ends_with(unit) && name.contains(only)).collect();
    names.sort();
    names.dedup();
    let bar = |who: &str, name: &String| {
        let runs = saved.runs.get(who).into_iter().flatten();
        let mut values: Vec<f64> = runs.filter_map(|run| run.get(name).copied()).collect();
        values.sort_by(f64::total_cmp);
        let middle = values.get(values.len() / 2).copied();
        [values.first().copied(), middle, values.last().copied()].map(Option::unwrap_or_default)
    };
    names
        .into_iter()
        .map(|name| (name.trim_end_matches(unit).trim_end().to_owned(), WHO.map(|(who, _)| bar(who, name))))
        .collect()
}

fn draw<B: DrawingBackend>(
    area: &DrawingArea<B, plotters::coord::Shift>,
    circumstances: &str,
    unit: &str,
    rows: &[(String, [Bar; 2])],
) -> Result<(), plotters::drawing::DrawingAreaErrorKind<B::ErrorType>> {
    area.fill(&WHITE)?;
    let text = |text: String, at, size: f64, color: &RGBColor| {
        Text::new(text, at, ("sans-serif", size).into_font().color(color))
    };
    let unit = unit.trim_matches(['(', ')']);
    for ((who, color), x) in WHO.iter().zip([10, 110]) {
        area.draw(&text(format!("■ {who}"), (x, 12), 16.0, color))?;
    }
    area.draw(&text(unit.to_owned(), (NAMES, 12), 16.0, &BLACK))?;
    let most =
        rows.iter().flat_map(|(_, bars)| bars).map(|[.., most]| *most).fold(f64::MIN_POSITIVE, f64::max);
    // Room for the number behind the longest bar.
    let x = |value: f64| NAMES + (value / most * f64::from(WIDTH - NAMES - 80)) as i32;
    for ((name, bars), top) in rows.iter().zip((TOP..).step_by(ROW as usize)) {
        area.draw(&text(name.clone(), (10, top + 8), 14.0, &BLACK))?;
        for (([least, median, most], (_, color)), y) in bars.iter().zip(WHO).zip([top, top + BAR]) {
            area.draw(&Rectangle::new([(NAMES, y), (x(*median), y + BAR - 2)], color.filled()))?;
            let middle = y + BAR / 2 - 1;
            area.draw(&PathElement::new([(x(*least), middle), (x(*most), middle)], BLACK))?;
            let value = if *median < 100.0 { format!("{median:.2}") } else { format!("{median:.0}") };
            area.draw(&text(value, (x(*most) + 6, y), 12.0, &BLACK))?;
        }
    }
    let bottom = TOP + ROW * rows.len() as i32 + 10;
    area.draw(&text(circumstances.to_owned(), (10, bottom), 9.0, &BLACK))?;
    area.present()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_has_the_medians_and_extremes_of_both() {
        let run =
            |value: f64| BTreeMap::from([("puts (1/s)".to_owned(), value), ("p99 (ms)".to_owned(), 1.0)]);
        let runs = [("quorate", [3.0, 1.0, 2.0]), ("etcd", [5.0, 5.0, 9.0])];
        let runs = runs.map(|(who, values)| (who.to_owned(), values.map(run).to_vec())).into();
        let saved = Saved { circumstances: String::new(), runs };
        let expected = vec![("puts".to_owned(), [[1.0, 2.0, 3.0], [5.0, 5.0, 9.0]])];
        assert_eq!(rows(&saved, "(1/s)", ""), expected);
        assert!(rows(&saved, "(1/s)", "gets").is_empty());
    }
}
