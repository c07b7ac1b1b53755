//! Keys as paths, whose parts end with a slash.

use bytes::Bytes;

/// The keys from the first up to the second, which is excluded. Without a second key, there is no end.
pub(crate) type KeySpan = (Bytes, Option<Bytes>);

/// The keys that begin with `prefix`.
pub(crate) fn span(prefix: &[u8]) -> KeySpan {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX);
    (Bytes::copy_from_slice(prefix), last.map(|last| [&prefix[..last], &[prefix[last] + 1]].concat().into()))
}

/// The key up to its first slash after `prefix_bytes`. Without such a slash, the whole key.
///
/// Some applications write `session:7` instead of `/session/7`. So before the first slash, a colon ends a child, too.
pub(crate) fn child(key: &[u8], prefix_bytes: usize) -> &[u8] {
    let is_path = key.iter().take(prefix_bytes).any(|byte| *byte == b'/');
    let end = key.iter().skip(prefix_bytes).position(|byte| *byte == b'/' || (*byte == b':' && !is_path));
    end.map_or(key, |end| &key[..=prefix_bytes + end])
}

/// The first parts of a key. A slash at the start is no part, and neither is the name after the last slash.
pub(crate) fn first_parts(key: &[u8], parts: usize) -> &[u8] {
    let (mut left, mut end) = (parts + usize::from(key.starts_with(b"/")), 0);
    while left > 0
        && let Some(slash) = key[end..].iter().position(|byte| *byte == b'/')
    {
        (left, end) = (left - 1, end + slash + 1);
    }
    &key[..end]
}

/// A key for a terminal or a label. Control characters and bytes that are not UTF-8 are escaped.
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
