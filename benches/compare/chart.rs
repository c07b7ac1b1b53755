//! Draws the chart: a group of bars for each case, on a logarithmic scale. A bar to the left is a lower cost
//! than etcd's.

use crate::figures::difference;
use crate::report::{Case, MEASURES, ratio_text};

const COLOURS: [&str; 4] = ["#2f81c7", "#3fa66a", "#c77b2f", "#8a63c7"];
/// The width of the left margin, which must fit the longest case name.
const LEFT: f64 = 420.0;
const STEP: f64 = 90.0;
const BAR: f64 = 9.0;
const GROUP: f64 = 42.0;
const TOP: f64 = 64.0;
/// The range of the scale, in doublings relative to a ratio of 1.
const LOWEST: f64 = -5.0;
const HIGHEST: f64 = 1.0;

/// Draws the chart as SVG. The colours are readable on light and dark backgrounds.
pub fn draw(cases: &[Case]) -> String {
    let rows =
        Vec::from_iter(cases.iter().filter(|case| MEASURES.iter().any(|(_, pointer)| case.has(pointer))));
    let is_drawn = |index: usize| rows.iter().any(|row| row.has(MEASURES[index].1));
    // A chart with one bar per case needs no legend, and half the row height.
    let has_groups = (0..MEASURES.len()).filter(|index| is_drawn(*index)).count() > 1;
    let group = if has_groups { GROUP } else { GROUP / 2.0 };
    let (width, height) = (LEFT + STEP * (HIGHEST - LOWEST) + 110.0, TOP + group * rows.len() as f64 + 20.0);
    let x = |ratio: f64| LEFT + STEP * (ratio.log2().clamp(LOWEST, HIGHEST) - LOWEST);
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{height}\" \
         viewBox=\"0 0 {width} {height}\" font-family=\"sans-serif\" font-size=\"12\" fill=\"#7d8590\">\n"
    );
    svg += &format!(
        "<text x=\"{}\" y=\"20\" text-anchor=\"end\">Decklog's cost relative to etcd: further left is better</text>\n",
        LEFT - 20.0
    );
    for (index, (name, _)) in MEASURES.iter().enumerate().filter(|(index, _)| has_groups && is_drawn(*index))
    {
        let at = LEFT + 150.0 * index as f64;
        svg += &format!(
            "<rect x=\"{at}\" y=\"10\" width=\"12\" height=\"12\" fill=\"{}\"/><text x=\"{}\" y=\"20\">{name}</text>\n",
            COLOURS[index],
            at + 18.0
        );
    }
    let mut doubling = LOWEST;
    while doubling <= HIGHEST {
        let (at, ratio) = (x(doubling.exp2()), doubling.exp2());
        let weight = if doubling == 0.0 { 2.0 } else { 0.5 };
        svg += &format!(
            "<line x1=\"{at}\" y1=\"{}\" x2=\"{at}\" y2=\"{}\" stroke=\"#7d8590\" stroke-width=\"{weight}\"/>\
             <text x=\"{at}\" y=\"{}\" text-anchor=\"middle\">{}</text>\n",
            TOP - 12.0,
            height - 10.0,
            TOP - 18.0,
            ratio_text(ratio)
        );
        doubling += 1.0;
    }
    for (index, row) in rows.iter().enumerate() {
        let top = TOP + group * index as f64;
        svg += &format!(
            "<text x=\"{}\" y=\"{}\" text-anchor=\"end\">{}</text>\n",
            LEFT - 10.0,
            top + group / 2.0 - 2.0,
            row.name
        );
        for (number, (_, pointer)) in MEASURES.iter().enumerate().filter(|(_, measure)| row.has(measure.1)) {
            let spread = row.ratios(pointer);
            // A case with a single figure (`ONCE`) has one bar, drawn at the top of its group.
            let y = top + (BAR + 2.0) * (number % 3) as f64;
            let (from, to) = (x(1.0).min(x(spread.median)), x(1.0).max(x(spread.median)));
            let middle = y + BAR / 2.0;
            svg += &format!(
                "<rect x=\"{from:.1}\" y=\"{y:.1}\" width=\"{:.1}\" height=\"{BAR}\" fill=\"{}\"/>\
                 <line x1=\"{:.1}\" y1=\"{middle:.1}\" x2=\"{:.1}\" y2=\"{middle:.1}\" stroke=\"#7d8590\"/>\
                 <text x=\"{:.1}\" y=\"{:.1}\" font-size=\"10\">{}</text>\n",
                (to - from).max(1.0),
                COLOURS[number],
                x(spread.low),
                x(spread.high),
                x(spread.high).max(to) + 5.0,
                middle + 3.5,
                difference(row, pointer)
            );
        }
    }
    svg + "</svg>\n"
}
