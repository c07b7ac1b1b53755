//! Draws the members' resource usage during a run as SVG, with a panel for each measure and a line for each member.

use std::fs;
use std::path::Path;

use crate::level::{Level, MIB};

/// One line colour per member, readable on light and dark backgrounds.
const COLOURS: [&str; 3] = ["#2f81c7", "#3fa66a", "#c77b2f"];
const GREY: &str = "#7d8590";
const LEFT: f64 = 44.0;
const WIDTH: f64 = 680.0;
const TOP: f64 = 22.0;
/// The height of a panel, and of the space above it for its title.
const PLOT: f64 = 64.0;
const TITLE: f64 = 28.0;

type Measure = fn(&Level) -> f64;
const MEASURES: [(&str, Measure); 5] = [
    ("memory, MiB", |level| level.memory as f64 / MIB as f64),
    ("threads", |level| level.threads as f64),
    ("descriptors", |level| level.descriptors as f64),
    ("files, with the backup", |level| level.files as f64),
    ("their size, MiB", |level| level.disk_bytes as f64 / MIB as f64),
];

#[derive(Default)]
pub struct Curves {
    /// For each step, the resource usage of each member.
    steps: Vec<Vec<Level>>,
    /// The first step and the name of each phase.
    phases: Vec<(usize, String)>,
}

impl Curves {
    pub fn start_phase(&mut self, phase: &str) {
        self.phases.push((self.steps.len(), phase.to_owned()));
    }

    pub fn add(&mut self, levels: Vec<Level>) {
        self.steps.push(levels);
    }

    /// Writes `target/soak/NAME.svg`.
    pub fn draw(&self, name: &str) {
        let (width, height) = (LEFT + WIDTH + 10.0, TOP + (TITLE + PLOT) * MEASURES.len() as f64 + 10.0);
        let mut svg = format!(
            r#"<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="12" fill="{GREY}">"#
        );
        for (step, phase) in &self.phases {
            let x = self.x(*step);
            svg += &format!(
                r#"<path d="M{x:.0} 4V{height}" stroke="{GREY}" stroke-opacity="0.3"/><text x="{:.0}" y="14">{phase}</text>"#,
                x + 4.0
            );
        }
        for (index, (title, measure)) in MEASURES.into_iter().enumerate() {
            svg += &self.panel(title, measure, TOP + (TITLE + PLOT) * (index + 1) as f64);
        }
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/soak");
        let written = fs::create_dir_all(&dir)
            .and_then(|()| fs::write(dir.join(name).with_extension("svg"), svg + "\n</svg>\n"));
        written.expect("the chart is written");
    }

    fn x(&self, step: usize) -> f64 {
        LEFT + WIDTH * step as f64 / (self.steps.len() - 1) as f64
    }

    /// Draws the panel for one measure. Its scale starts at 0, at the y coordinate `bottom`.
    fn panel(&self, title: &str, measure: Measure, bottom: f64) -> String {
        let highest = (self.steps.iter().flatten().map(measure).fold(1.0, f64::max) / 10.0).ceil() * 10.0;
        let (top, label) = (bottom - PLOT, LEFT - 6.0);
        let mut svg = format!(
            r#"
<text x="{}" y="{}" font-weight="bold">{title}</text><path d="M{LEFT} {top}h{WIDTH}M{LEFT} {bottom}h{WIDTH}" stroke="{GREY}" stroke-width="0.5"/><g text-anchor="end"><text x="{label}" y="{}">{highest}</text><text x="{label}" y="{bottom}">0</text></g>"#,
            LEFT + 4.0,
            top - 6.0,
            top + 8.0
        );
        for (member, colour) in COLOURS.iter().enumerate().take(self.steps[0].len()) {
            let points = self.steps.iter().enumerate().map(|(step, levels)| {
                format!("{:.1},{:.1}", self.x(step), bottom - PLOT * measure(&levels[member]) / highest)
            });
            let points = points.collect::<Vec<_>>().join(" ");
            svg +=
                &format!(r#"<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="1.5"/>"#);
        }
        svg
    }
}
