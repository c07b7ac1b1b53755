//! The keys under which a Kubernetes API server stores its objects.
//!
//! Below its `--etcd-prefix` (the *root*), it stores a namespaced object under one of these keys:
//!
//! | key | objects |
//! | --- | --- |
//! | `RESOURCE/NAMESPACE/NAME` | those of a built-in resource |
//! | `services/specs/NAMESPACE/NAME`, `services/endpoints/NAMESPACE/NAME` | Services and Endpoints |
//! | `GROUP/PLURAL/NAMESPACE/NAME` | those of a custom resource, whose group always has a dot |
//!
//! The key of a cluster-scoped object has no `NAMESPACE` part. No name contains a slash.

use std::collections::BTreeSet;

/// Every API server writes this key below its root at startup, so the key identifies a root.
const ROOT_MARKER: &[u8] = b"/ranges/servicenodeports";
/// The default `--etcd-prefix`, and the two that OpenShift uses.
const USUAL_ROOTS: [&[u8]; 3] = [b"/registry", b"/kubernetes.io", b"/openshift.io"];

/// A set of roots, each without its final slash.
#[derive(Clone, Default)]
pub(crate) struct Roots(BTreeSet<Vec<u8>>);

impl Roots {
    pub fn only(root: &[u8]) -> Self {
        Self([root.strip_suffix(b"/").unwrap_or(root).to_vec()].into())
    }

    /// Adds a root if `key` is its marker.
    pub fn learn(&mut self, key: &[u8]) {
        self.0.extend(key.strip_suffix(ROOT_MARKER).map(<[u8]>::to_vec));
    }

    /// Adds the usual roots. Other applications also use `/registry`, so a key there is not proof of an object.
    pub fn with_usual(mut self) -> Self {
        self.0.extend(USUAL_ROOTS.map(<[u8]>::to_vec));
        self
    }

    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().map(Vec::as_slice)
    }

    pub fn contain(&self, key: &[u8]) -> bool {
        self.paths(key).next().is_some()
    }

    /// Returns the resource, such as `pods`, if `key` is that of an object in this namespace. It is `namespaces` for the
    /// Namespace itself, and the group for a custom resource.
    pub fn resource_in<'k>(&self, name: &str, key: &'k [u8]) -> Option<&'k [u8]> {
        self.paths(key).find_map(|path| {
            let parts: Vec<&[u8]> = path.splitn(5, |byte| *byte == b'/').collect();
            let (resource, namespace) = match parts[..] {
                [resource @ b"namespaces", name] => (resource, name),
                // OpenShift stores cluster-scoped objects under prefixes such as `oauth/clients`.
                [b"services" | b"oauth" | b"registry", _, _] => return None,
                [resource, namespace, _] if !resource.contains(&b'.') => (resource, namespace),
                [resource @ b"services", b"specs" | b"endpoints", namespace, _] => (resource, namespace),
                [group, _, namespace, _] if group.contains(&b'.') => (group, namespace),
                _ => return None,
            };
            (namespace == name.as_bytes()).then_some(resource)
        })
    }

    /// Returns the rest of a key after each root that it is below. One root may be below another.
    fn paths<'k>(&self, key: &'k [u8]) -> impl Iterator<Item = &'k [u8]> {
        self.iter().filter_map(move |root| key.strip_prefix(root)?.strip_prefix(b"/"))
    }
}

pub(crate) fn is_root_marker(key: &[u8]) -> bool {
    key.ends_with(ROOT_MARKER)
}

/// Checks whether `name` is one of the slash-separated parts of a key. This finds a namespace's keys, among others,
/// before the roots are known.
pub(crate) fn has_part(key: &[u8], name: &str) -> bool {
    key.split(|byte| *byte == b'/').any(|part| part == name.as_bytes())
}
