//! Tests the order and the contents of directory listings.

use std::collections::BTreeSet;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use super::{body, call, start};
use crate::support::http_client;

/// The characters `-` and `.` sort before `/` in the store, and `0` directly after it.
const NAMES: [&str; 6] = ["a", "a-", "a.b", "a0", "_h", "b"];

/// Returns the key of `node`, paired with the outlines of its children.
fn outline(node: &Value) -> Value {
    let children: Vec<_> = node["nodes"].as_array().into_iter().flatten().map(outline).collect();
    json!([node["key"].as_str().unwrap_or_default(), children])
}

/// Returns the outline that `levels` levels below `path` must have, if `files` are all files.
fn expected_outline(files: &BTreeSet<String>, path: &str, levels: usize) -> Value {
    let below = files.iter().filter_map(|file| file.strip_prefix(path)?.strip_prefix('/')?.split('/').next());
    let names: BTreeSet<_> = below.filter(|name| levels > 0 && !name.starts_with('_')).collect();
    let children: Vec<_> =
        names.iter().map(|name| expected_outline(files, &format!("{path}/{name}"), levels - 1)).collect();
    json!([path, children])
}

#[tokio::test]
async fn listings_are_sorted_by_name_at_every_level() {
    let server = start().await;
    let (port, mut files) = (server.launch.client_port, BTreeSet::new());
    for (first, top) in NAMES.iter().enumerate() {
        for (second, middle) in NAMES.iter().enumerate() {
            if (first + second).is_multiple_of(2) {
                files.insert(format!("/{top}/{middle}"));
            } else {
                files.extend(NAMES[..=second].iter().map(|last| format!("/{top}/{middle}/{last}")));
            }
        }
    }
    // With these values, a recursive listing of the root has several pages.
    let value = "v".repeat(10_000);
    for file in &files {
        assert_eq!(call(port, &format!("PUT /keys{file} value={value}")).status, 201, "{file}");
    }
    for deleted in ["/a/a-", "/a-/a-", "/a.b"] {
        assert_eq!(call(port, &format!("DELETE /keys{deleted}?recursive=true")).status, 200);
        files.retain(|file| file != deleted && !file.starts_with(&format!("{deleted}/")));
    }
    for path in ["", "/a", "/a-", "/a0", "/_h", "/b/_h"] {
        for (query, levels) in [("", 1), ("?recursive=true", 3)] {
            let listing = body(&call(port, &format!("GET /keys{path}{query}")));
            assert_eq!(outline(&listing["node"]), expected_outline(&files, path, levels), "{path}{query}");
        }
    }
}

#[tokio::test]
async fn keys_that_no_v2_request_would_write_are_not_nodes() {
    let server = start().await;
    let port = server.launch.client_port;
    call(port, "PUT /keys/d/file value=1");
    for key in ["/v2/keys/d/lost/child", "/v2/keys/d//empty", "/v2/keys/d/file/below", "/v2/keys/d/plain"] {
        let put = json!({"key": BASE64_STANDARD.encode(key)}).to_string();
        assert_eq!(http_client::post(port, "/v3/kv/put", &put).status, 200);
    }
    let listing = body(&call(port, "GET /keys/d?recursive=true"));
    assert_eq!(outline(&listing["node"]), json!(["/d", [["/d/file", []], ["/d/plain", []]]]));
    for (path, code, cause) in [("/d/lost/child", 100, "/d/lost"), ("/d/file/below", 104, "/d/file")] {
        let error = body(&call(port, &format!("GET /keys{path}")));
        assert_eq!([&error["errorCode"], &error["cause"]], [&json!(code), &json!(cause)]);
    }
}
