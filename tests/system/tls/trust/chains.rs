//! Generates certificate chains. A *change* is one deviation from an ordinary certificate. The chains cover each change
//! at each depth, pairs of changes that interact, and random combinations.

use std::fmt;
use std::sync::Arc;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rustls::pki_types::CertificateDer;
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::changes::{
    ALT_NAMES, BASIC_CONSTRAINTS, CONSTRAINT_CHANGES, Change, GENERAL, LOOPBACK, MALFORMED, NAME_CHANGES,
};
use super::issue::{Contents, Digest, Key, KeyType, SEQUENCE, TRUE, UTF8, der};

/// One certificate of a chain, and how it is used.
pub struct Link {
    pub contents: Contents,
    pub key_type: KeyType,
    /// Whether the next lower certificate, or the handshake for a leaf, is signed with an unrelated key instead of this
    /// certificate's key.
    pub signs_with_other_key: bool,
    /// Whether the certificate is in the CA file.
    pub is_trusted: bool,
    /// Whether the certificate is sent in the handshake. The leaf is always sent.
    pub is_sent: bool,
    /// The validity years of additional certificates with the same name and key, which precede this certificate.
    pub copies: Vec<(u8, u8)>,
}

/// The length of a chain, and its changes by depth. The leaf has depth 0. The last certificate is self-signed, and
/// trusted by default.
pub struct Plan {
    length: usize,
    changes: Vec<(usize, Change)>,
}

pub struct Chain {
    pub plan: Plan,
    pub presented: Arc<SingleCertAndKey>,
    pub trusted: Vec<CertificateDer<'static>>,
}

/// Generates all chains. The first three are ordinary chains without changes.
pub fn generate(random: &mut StdRng, random_chains: usize) -> Vec<Chain> {
    let mut plans: Vec<_> = (1..=3).map(|length| Plan { length, changes: Vec::new() }).collect();
    for (length, depth) in [(1, 0), (2, 0), (2, 1), (3, 1), (3, 2)] {
        let all = GENERAL.iter().chain(MALFORMED);
        plans.extend(all.map(|change| Plan { length, changes: vec![(depth, *change)] }));
    }
    // Combine a name constraint on a CA with a name on a certificate below it. Each tuple is (chain length, depth of
    // the constraint, depth of the name).
    let layouts = [(2, 1, 0), (3, 1, 0), (3, 2, 0), (3, 2, 1)];
    for (limit, name) in
        CONSTRAINT_CHANGES.iter().flat_map(|limit| NAME_CHANGES.iter().map(move |name| (limit, name)))
    {
        let (length, above, below) = *layouts.choose(random).expect("there are some");
        plans.push(Plan { length, changes: vec![(above, *limit), (below, *name)] });
    }
    plans.extend([
        Plan::of(3, &[(0, "CA:TRUE")]),
        Plan::of(4, &[(3, "pathlen:1")]),
        Plan::of(4, &[(2, "pathlen:0")]),
        Plan::of(3, &[(1, "trusted"), (2, "expired")]),
        Plan::of(2, &[(0, "trusted"), (1, "not trusted")]),
        Plan::of(2, &[(1, "not trusted"), (1, "sent")]),
        Plan::of(2, &[(0, "CA:TRUE"), (0, "SHA-1"), (1, "RSA 2048")]),
        Plan::of(2, &[(0, "requireExplicitPolicy"), (0, "critical policies")]),
        Plan::of(2, &[(0, "PSS"), (1, "RSA 2048")]),
        Plan::of(2, &[(0, "SHA-512"), (1, "P-521")]),
        Plan::of(2, &[(0, "version 1"), (1, "version 1")]),
    ]);
    // This chain has millions of possible certification paths, none of which leads to a trusted CA.
    let mut maze: Vec<_> = (1..=12).map(|depth| (depth, "after valid copies")).collect();
    maze.push((13, "not trusted"));
    plans.push(Plan::of(14, &maze));
    let all = [GENERAL, CONSTRAINT_CHANGES, NAME_CHANGES].concat();
    for _ in 0..random_chains {
        let (length, count) = (random.random_range(1..=4), random.random_range(2..=4));
        let mut change = || (random.random_range(0..length), *all.choose(random).expect("there are some"));
        plans.push(Plan { length, changes: (0..count).map(|_| change()).collect() });
    }
    plans.retain(|plan| !MALFORMED.iter().any(|(name, _)| plan.has_at(plan.length - 1, name)));
    plans.into_iter().enumerate().map(|(number, plan)| plan.issue(number)).collect()
}

impl Link {
    /// Sets an extension whose value is a sequence.
    pub fn set(&mut self, id: &'static str, is_critical: bool, parts: &[&[u8]]) {
        self.set_raw(id, is_critical, der(SEQUENCE, parts));
    }

    pub fn set_raw(&mut self, id: &'static str, is_critical: bool, value: Vec<u8>) {
        self.contents.extensions.retain(|(known, ..)| *known != id);
        self.contents.extensions.push((id, is_critical, value));
    }
}

impl Plan {
    fn of(length: usize, changes: &[(usize, &str)]) -> Self {
        let find = |name| *GENERAL.iter().find(|(known, _)| *known == name).expect("a known change");
        Self { length, changes: changes.iter().map(|(depth, name)| (*depth, find(*name))).collect() }
    }

    pub fn has(&self, name: &str) -> bool {
        (0..self.length).any(|depth| self.has_at(depth, name))
    }

    fn has_at(&self, depth: usize, name: &str) -> bool {
        self.changes.iter().any(|(at, (known, _))| (*at, *known) == (depth, name))
    }

    fn link(&self, depth: usize) -> Link {
        let (id, value) = if depth == 0 { (ALT_NAMES, LOOPBACK) } else { (BASIC_CONSTRAINTS, TRUE) };
        let extensions = vec![(id, false, der(SEQUENCE, &[value]))];
        let is_root = depth == self.length - 1;
        let mut link = Link {
            contents: Contents {
                version: 3,
                serial: 1,
                name: (UTF8, ""),
                years: (20, 49),
                extensions,
                digest: Digest::Sha256,
            },
            key_type: KeyType::P256,
            signs_with_other_key: false,
            is_trusted: is_root,
            is_sent: !is_root,
            copies: Vec::new(),
        };
        self.changes.iter().filter(|(at, _)| *at == depth).for_each(|(_, (_, change))| change(&mut link));
        link
    }

    /// Issues the chain's certificates. `number` makes their names unique, so that one CA file serves all chains.
    fn issue(self, number: usize) -> Chain {
        let (mut sent, mut trusted, mut above) = (Vec::new(), Vec::new(), None);
        for depth in (0..self.length).rev() {
            let link = self.link(depth);
            let (name, key) = (link.contents.subject(&format!("{number}.{depth}")), Key::new(link.key_type));
            let (issuer, issuer_key) = above.unwrap_or_else(|| (name.clone(), key.clone()));
            let issue = |years| {
                Contents { years, ..link.contents.clone() }.issue((&name, &key), (&issuer, &issuer_key))
            };
            let all: Vec<_> = link.copies.iter().copied().chain([link.contents.years]).map(issue).collect();
            if link.is_trusted {
                trusted.extend(all.iter().cloned());
            }
            if depth == 0 {
                sent.insert(0, all.last().expect("the leaf itself").clone());
            } else if link.is_sent {
                sent.splice(..0, all);
            }
            above = Some((name, if link.signs_with_other_key { Key::new(KeyType::P256) } else { key }));
        }
        let (_, key) = above.expect("a chain has a leaf");
        Chain { plan: self, presented: Arc::new(CertifiedKey::new(sent, Arc::new(key)).into()), trusted }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "length {}", self.length)?;
        self.changes.iter().try_for_each(|(depth, (name, _))| write!(f, ", {name} at {depth}"))
    }
}
