//! A sorted map from names to users, roles or permissions that is cheap to clone. Each auth change publishes a changed
//! clone of the directory, while readers may still use the original.

use std::sync::Arc;

/// The maximum number of entries in a page.
const PAGE_ENTRIES: usize = 256;

type Page<T> = Vec<Arc<(String, T)>>;

/// A copy-on-write map. A clone costs one reference count per page. A write copies the pointers of one page, but no
/// entries.
#[derive(Debug)]
pub struct NameMap<T> {
    /// The entries in order of their names. No page is empty.
    pages: Vec<Arc<Page<T>>>,
}

impl<T> NameMap<T> {
    pub fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    pub fn get(&self, name: &str) -> Option<&T> {
        let page = self.pages.get(self.page_of(name))?;
        Some(&page[find(page, name).ok()?].1)
    }

    pub fn contains_key(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// Iterates over the entries in order of their names.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &T)> {
        self.pages.iter().flat_map(|page| page.iter()).map(|entry| (entry.0.as_str(), &entry.1))
    }

    /// Adds or replaces the entry for `name`.
    pub fn insert(&mut self, name: &str, value: T) {
        if self.pages.is_empty() {
            self.pages.push(Arc::default());
        }
        let (number, entry) = (self.page_of(name), Arc::new((name.to_owned(), value)));
        let page = Arc::make_mut(&mut self.pages[number]);
        match find(page, name) {
            Ok(slot) => page[slot] = entry,
            Err(slot) => page.insert(slot, entry),
        }
        if page.len() > PAGE_ENTRIES {
            let right = page.split_off(PAGE_ENTRIES / 2);
            self.pages.insert(number + 1, Arc::new(right));
        }
    }

    pub fn remove(&mut self, name: &str) {
        let number = self.page_of(name);
        let Some(page) = self.pages.get_mut(number) else { return };
        match find(page, name) {
            Ok(_) if page.len() == 1 => drop(self.pages.remove(number)),
            Ok(slot) => drop(Arc::make_mut(page).remove(slot)),
            Err(_) => {}
        }
    }

    /// Returns the number of the page that `name` belongs in. The first page also takes all names before its own.
    fn page_of(&self, name: &str) -> usize {
        self.pages.get(1..).unwrap_or_default().partition_point(|page| page[0].0.as_str() <= name)
    }
}

fn find<T>(page: &[Arc<(String, T)>], name: &str) -> Result<usize, usize> {
    page.binary_search_by(|entry| entry.0.as_str().cmp(name))
}

impl<T> Clone for NameMap<T> {
    fn clone(&self) -> Self {
        Self { pages: self.pages.clone() }
    }
}

impl<T> Default for NameMap<T> {
    fn default() -> Self {
        Self { pages: Vec::new() }
    }
}

/// Compares the entries, however they are divided into pages.
impl<T: PartialEq> PartialEq for NameMap<T> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::tests::seeds::properties(16))]

        /// Each step inserts or removes a run of names, so that pages are split and emptied.
        #[test]
        fn maps_and_their_clones_match_a_btree(steps in prop::collection::vec((0..900, 0..600, any::<bool>()), 1..12)) {
            let (mut map, mut model, mut clones) = (NameMap::default(), BTreeMap::new(), Vec::new());
            for (step, (first, length, inserts)) in steps.into_iter().enumerate() {
                for name in (first..first + length).map(|number| format!("{number:04}")) {
                    if inserts {
                        map.insert(&name, step);
                        model.insert(name, step);
                    } else {
                        map.remove(&name);
                        model.remove(&name);
                    }
                }
                clones.push((map.clone(), model.clone()));
            }
            for (map, model) in clones {
                prop_assert!(map.iter().eq(model.iter().map(|(name, step)| (name.as_str(), step))));
                prop_assert_eq!(map.is_empty(), model.is_empty());
                for name in (0..1500).map(|number| format!("{number:04}")) {
                    prop_assert_eq!(map.get(&name), model.get(&name));
                }
            }
        }
    }
}
