//! Renders the findings of a doctor run as text or JSON. A finding that several members share appears once.

use std::collections::BTreeSet;
use std::path::Path;

use clap::builder::styling::{AnsiColor, Style};
use serde_json::{Value, json};

use super::cluster_state::ClusterState;
use super::layout::Layout;
use super::{cluster_checks, member_checks, standby};

/// The column at which a finding's heading starts, after its level, such as `WARNING`.
const HEADING_COLUMN: usize = 9;
/// The directory in which the Decklog packages install the manual.
const MANUAL_DIR: &str = "/usr/share/doc/decklog/docs/";

pub(super) struct Report {
    summary: String,
    unused_protections: Vec<(&'static str, &'static str)>,
    /// The findings, sorted with the most severe first.
    pub findings: Vec<(Finding, Subject)>,
}

#[derive(PartialEq)]
pub(super) struct Finding {
    pub level: Level,
    text: String,
    /// How to fix the cause. May be empty for a skipped check.
    remedy: String,
}

pub(super) struct Subject {
    check: &'static str,
    /// The names of the affected members. Empty if the finding concerns the whole cluster.
    members: BTreeSet<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Level {
    Problem,
    Warning,
    Skipped,
}

impl Finding {
    pub fn problem(text: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { level: Level::Problem, text: text.into(), remedy: remedy.into() }
    }

    pub fn warning(text: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { level: Level::Warning, ..Self::problem(text, remedy) }
    }

    pub fn skipped(text: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { level: Level::Skipped, ..Self::problem(text, remedy) }
    }

    pub fn without_status() -> Self {
        Self::skipped("The member did not return its status.", "")
    }
}

impl Level {
    fn name(self) -> &'static str {
        match self {
            Self::Problem => "problem",
            Self::Warning => "warning",
            Self::Skipped => "skipped",
        }
    }

    fn style(self) -> Style {
        let colour = match self {
            Self::Problem => AnsiColor::Red,
            Self::Warning => AnsiColor::Yellow,
            Self::Skipped => AnsiColor::Cyan,
        };
        colour.on_default().bold()
    }
}

impl Report {
    pub fn from_state(cluster: &ClusterState) -> Self {
        let mut report = Self {
            summary: cluster_checks::summary(cluster) + &standby::summary(cluster),
            unused_protections: cluster_checks::unused_protections(cluster),
            findings: Vec::new(),
        };
        cluster_checks::check(cluster, &mut report);
        for server in &cluster.servers {
            member_checks::check(server, cluster, &mut report);
        }
        report.findings.sort_by_key(|(finding, subject)| (finding.level, subject.members.clone()));
        report
    }

    pub fn add(&mut self, check: &'static str, finding: Finding, member: Option<String>) {
        match self.findings.iter_mut().find(|(known, subject)| *known == finding && subject.check == check) {
            Some((_, subject)) => subject.members.extend(member),
            None => self.findings.push((finding, Subject { check, members: member.into_iter().collect() })),
        }
    }

    pub fn text(&self, layout: Layout) -> String {
        let mut text = layout.wrapped(0, &self.summary);
        let sentences: Vec<_> = self.unused_protections.iter().map(|(_, sentence)| *sentence).collect();
        text += &layout.wrapped(0, &sentences.join(" "));
        // A member that returned no status already has a finding that explains why. Its skipped checks are folded into
        // a one-line remark under that finding.
        let (folded, shown): (Vec<_>, Vec<_>) =
            self.findings.iter().partition(|(finding, _)| *finding == Finding::without_status());
        let mut without_status: BTreeSet<_> =
            folded.iter().flat_map(|(_, subject)| &subject.members).collect();
        // Merge identical findings under one heading, because one cause often skips many checks.
        for group in shown.chunk_by(|one, other| one.0 == other.0 && one.1.members == other.1.members) {
            let (finding, Subject { members, .. }) = group[0];
            let mut heading = joined(group.iter().map(|(_, subject)| subject.check));
            if !members.is_empty() {
                heading += &format!(" ({})", joined(members));
            }
            let level = layout.styled(finding.level.style(), &finding.level.name().to_uppercase());
            text += &format!("\n{level}  {}", layout.wrapped(HEADING_COLUMN, &heading).trim_start());
            let indent = layout.indent_below(HEADING_COLUMN);
            text += &(layout.wrapped(indent, &finding.text)
                + &layout.wrapped(indent, &with_manual_path(&finding.remedy)));
            if members.iter().filter(|member| without_status.remove(member)).count() > 0 {
                let remark = layout.wrapped(indent, "Status unavailable; further checks were skipped.");
                text += &(layout.styled(Style::new().dimmed(), remark.trim_end()) + "\n");
            }
        }
        if self.findings.is_empty() {
            text += &format!("\n{}\n", layout.styled(AnsiColor::Green.on_default(), "No problems found."));
        }
        text
    }

    pub fn json(&self) -> Value {
        let findings = self.findings.iter().map(|(Finding { level, text, remedy }, Subject { check, members })| {
            json!({ "level": level.name(), "check": check, "members": members, "text": text, "remedy": remedy })
        });
        let not_in_use: Vec<_> = self.unused_protections.iter().map(|(name, _)| name).collect();
        json!({ "summary": self.summary, "not_in_use": not_in_use, "findings": findings.collect::<Value>() })
    }
}

/// Rewrites the `docs/` paths in a remedy to point to the installed manual, if there is one. The relative paths are
/// correct in the source tree and in a release archive.
fn with_manual_path(remedy: &str) -> String {
    match Path::new(MANUAL_DIR).is_dir() {
        true => remedy.replace(" docs/", &format!(" {MANUAL_DIR}")),
        false => remedy.to_owned(),
    }
}

pub(super) fn joined(items: impl IntoIterator<Item = impl ToString>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}
