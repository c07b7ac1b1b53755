//! Formats tables and byte sizes in the style of etcd's tools.

/// Renders a table with borders, centred headers and right-aligned cells.
pub(crate) fn render(headers: &[&str], rows: &[Vec<String>]) -> String {
    let width = |(column, header): (usize, &&str)| {
        let cells = rows.iter().filter_map(|row| row.get(column));
        cells.map(|cell| cell.trim().chars().count()).fold(header.len(), usize::max)
    };
    let widths: Vec<usize> = headers.iter().enumerate().map(width).collect();
    let border = |left: &str, middle: &str, right: &str| {
        let parts: Vec<_> = widths.iter().map(|width| "─".repeat(width + 2)).collect();
        format!("{left}{}{right}\n", parts.join(middle))
    };
    let line = |cells: Vec<String>| format!("│ {} │\n", cells.join(" │ "));
    let mut text = border("┌", "┬", "┐");
    let centre = |(header, width): (&&str, &usize)| {
        let free = width - header.len();
        " ".repeat(free / 2) + header + &" ".repeat(free.div_ceil(2))
    };
    text += &line(headers.iter().zip(&widths).map(centre).collect());
    if !rows.is_empty() {
        text += &border("├", "┼", "┤");
    }
    for row in rows {
        let pad = |cell: &str, width: usize| " ".repeat(width - cell.chars().count()) + cell;
        text += &line(row.iter().zip(&widths).map(|(cell, width)| pad(cell.trim(), *width)).collect());
    }
    text + &border("└", "┴", "┘")
}

/// Formats a byte count in powers of 1000, with one decimal place for amounts below 10.
pub(crate) fn size(bytes: u64) -> String {
    if bytes < 1000 {
        return format!("{bytes} B");
    }
    let power = bytes.ilog(1000);
    let amount = (bytes as f64 / 1000_f64.powf(power.into()) * 10.0).round() / 10.0;
    let unit = ["kB", "MB", "GB", "TB", "PB", "EB"][power as usize - 1];
    if amount < 10.0 { format!("{amount:.1} {unit}") } else { format!("{amount:.0} {unit}") }
}
