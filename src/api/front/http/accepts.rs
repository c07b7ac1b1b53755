//! Parses `Accept-Encoding` to choose the encoding of a response.

use http::HeaderMap;
use http::header::ACCEPT_ENCODING;

/// Checks whether the client prefers gzip to an uncompressed response. Encoding names are case-sensitive, as in
/// Prometheus's Go handler.
pub fn gzip(headers: &HeaderMap) -> bool {
    let quality_of = |name: &str| {
        let lists = headers.get_all(ACCEPT_ENCODING).into_iter().filter_map(|list| list.to_str().ok());
        let qualities = lists.flat_map(|list| list.split(',')).filter_map(|item| {
            let (encoding, quality) = item.split_once(';').unwrap_or((item, "q=1"));
            let quality = quality.trim().strip_prefix("q=")?.parse().ok()?;
            [name, "*"].contains(&encoding.trim()).then_some(quality)
        });
        qualities.fold(0.0, f32::max)
    };
    quality_of("gzip") > quality_of("identity")
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn gzip_is_chosen_where_etcd_chooses_it() {
        let lists = [
            ("gzip", true),
            ("deflate, gzip;q=1.0, *;q=0.5", true),
            ("zstd, gzip", true),
            ("gzip;q=0.2, zstd;q=0.1", true),
            ("", false),
            ("GZIP", false),
            ("gzip;q=0", false),
            ("gzip; q=0.0", false),
            ("*", false),
            ("identity;q=0", false),
            ("identity, gzip;q=0.5", false),
            ("gzip;q=0.5, identity", false),
            ("gzip;q=abc", false),
            ("gzip;level=1", false),
            ("x-gzip", false),
        ];
        for (list, is_chosen) in lists {
            let headers = HeaderMap::from_iter([(ACCEPT_ENCODING, HeaderValue::from_static(list))]);
            assert_eq!(gzip(&headers), is_chosen, "{list}");
        }
        assert!(!gzip(&HeaderMap::new()));
    }
}
