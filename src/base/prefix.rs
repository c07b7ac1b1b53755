//! Helpers that treat keys as paths, whose parts each end with a slash.

use bytes::Bytes;

/// A key range as an inclusive start and an exclusive end. Without an end, the range has no upper bound.
pub(crate) type KeySpan = (Bytes, Option<Bytes>);

/// Returns the range of keys that start with `prefix`.
pub(crate) fn span(prefix: &[u8]) -> KeySpan {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX);
    (Bytes::copy_from_slice(prefix), last.map(|last| [&prefix[..last], &[prefix[last] + 1]].concat().into()))
}

/// Returns the child of a prefix that contains `key`: the key up to and including its first slash after `prefix_bytes`,
/// or the whole key if there is no such slash.
///
/// Some applications write `session:7` instead of `/session/7`. A colon therefore also ends a child, unless the prefix
/// contains a slash.
pub(crate) fn child(key: &[u8], prefix_bytes: usize) -> &[u8] {
    let is_path = key.iter().take(prefix_bytes).any(|byte| *byte == b'/');
    let end = key.iter().skip(prefix_bytes).position(|byte| *byte == b'/' || (*byte == b':' && !is_path));
    end.map_or(key, |end| &key[..=prefix_bytes + end])
}

/// Returns the first `parts` path parts of a key. Neither a leading slash nor the name after the last slash counts as a
/// part.
pub(crate) fn first_parts(key: &[u8], parts: usize) -> &[u8] {
    let (mut left, mut end) = (parts + usize::from(key.starts_with(b"/")), 0);
    while left > 0
        && let Some(slash) = key[end..].iter().position(|byte| *byte == b'/')
    {
        (left, end) = (left - 1, end + slash + 1);
    }
    &key[..end]
}

/// Formats a key for a terminal or a metric label, escaping control characters and invalid UTF-8.
pub(crate) fn printable(key: &[u8]) -> String {
    let escape = |chunk: std::str::Utf8Chunk<'_>| {
        format!("{}{}", chunk.valid().escape_debug(), chunk.invalid().escape_ascii())
    };
    key.utf8_chunks().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_split_at_slashes() {
        for (key, two_parts) in
            [("/a/b/c/d", "/a/b/"), ("a/b/c/d", "a/b/"), ("/a/b", "/a/"), ("/a", "/"), ("a", "")]
        {
            assert_eq!(first_parts(key.as_bytes(), 2), two_parts.as_bytes());
        }
        assert_eq!([0, 1, 3, 4].map(|bytes| child(b"/a/b", bytes)), [&b"/"[..], b"/a/", b"/a/b", b"/a/b"]);
        assert_eq!(span(b"a\xff").1, Some("b".into()));
        assert_eq!((span(b"\xff").1, span(b"").1), (None, None));
        assert_eq!(printable(b"\xc3\xa4\n\x1b\xff"), "ä\\n\\u{1b}\\xff");
    }
}
