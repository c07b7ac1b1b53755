//! Parses sizes as Kubernetes, Docker and Go write them: `512Mi`, `512m`, `512MiB`, `1.5GB`, or a number of bytes.

/// Returns the size in bytes, or `None` if the text is not a size. As in Kubernetes, units without an `i` are decimal.
pub fn parse(text: &str) -> Option<u64> {
    let text = text.trim().to_ascii_lowercase();
    let (number, unit) = text.split_at(text.find(|c: char| c.is_ascii_alphabetic()).unwrap_or(text.len()));
    let unit = unit.strip_suffix('b').unwrap_or(unit);
    let (prefix, multiplier) = unit.strip_suffix('i').map_or((unit, 1000.0_f64), |prefix| (prefix, 1024.0));
    let power = ["", "k", "m", "g", "t"].iter().position(|known| *known == prefix)?;
    let number: f64 = number.trim_end().replace('_', "").parse().ok()?;
    let bytes = number * multiplier.powi(power as i32);
    (0.0..u64::MAX as f64).contains(&bytes).then_some(bytes as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usual_spellings_are_read() {
        for text in ["536870912", "512Mi", "512MiB", " 512 mib ", "0.5Gi", "524_288KiB"] {
            assert_eq!(parse(text), Some(512 << 20), "{text}");
        }
        for text in ["1500M", "1500m", "1.5GB", "1.5 g"] {
            assert_eq!(parse(text), Some(1_500_000_000), "{text}");
        }
        for text in ["", "Mi", "-1G", "50%", "1,5G", "1X", "inf", "1e9", "99999999999T"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
