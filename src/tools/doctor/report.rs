//! The findings of a run, as text and as JSON. A finding that several members share appears once.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::examination::Examination;
use super::{cluster_checks, member_checks};
use crate::net::client::printable;

const COLUMNS: usize = 100;
const INDENT: &str = "         ";

pub(super) struct Report {
    summary: String,
    unused_protections: Vec<&'static str>,
    /// The gravest first.
    pub findings: Vec<(Finding, Subject)>,
}

#[derive(PartialEq)]
pub(super) struct Finding {
    pub level: Level,
    text: String,
    /// May be empty for a skipped check.
    remedy: String,
}

pub(super) struct Subject {
    check: &'static str,
    /// Empty for the whole cluster.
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
}

impl Level {
    fn name(self) -> &'static str {
        match self {
            Self::Problem => "problem",
            Self::Warning => "warning",
            Self::Skipped => "skipped",
        }
    }
}

impl Report {
    pub fn of(examination: &Examination) -> Self {
        let mut report = Self {
            summary: cluster_checks::summary(examination),
            unused_protections: cluster_checks::unused_protections(examination),
            findings: Vec::new(),
        };
        cluster_checks::check(examination, &mut report);
        for server in &examination.servers {
            member_checks::check(server, examination, &mut report);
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

    pub fn text(&self) -> String {
        let mut text = wrapped("", &self.summary);
        if !self.unused_protections.is_empty() {
            text += &format!("Not in use so far: {}.\n", joined(&self.unused_protections));
        }
        // One cause often skips many checks.
        for group in self.findings.chunk_by(|one, other| one.0 == other.0 && one.1.members == other.1.members)
        {
            let (finding, Subject { members, .. }) = &group[0];
            let mut heading = joined(group.iter().map(|(_, subject)| subject.check));
            if !members.is_empty() {
                heading += &format!(" ({})", joined(members));
            }
            text += &format!(
                "\n{}  {}",
                finding.level.name().to_uppercase(),
                wrapped(INDENT, &heading).trim_start()
            );
            text += &(wrapped(INDENT, &finding.text) + &wrapped(INDENT, &finding.remedy));
        }
        if self.findings.is_empty() { text + "\nNo problems found.\n" } else { text }
    }

    pub fn json(&self) -> Value {
        let findings = self.findings.iter().map(|(Finding { level, text, remedy }, Subject { check, members })| {
            json!({ "level": level.name(), "check": check, "members": members, "text": text, "remedy": remedy })
        });
        json!({ "summary": self.summary, "not_in_use": self.unused_protections, "findings": findings.collect::<Value>() })
    }
}

pub(super) fn joined(items: impl IntoIterator<Item = impl ToString>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

fn wrapped(indent: &str, text: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    // A command in backticks stays on one line, so that it can be copied.
    let mut is_command = false;
    let is_break = |letter: char| {
        is_command ^= letter == '`';
        letter == ' ' && !is_command
    };
    for word in printable(text).split(is_break).filter(|word| !word.is_empty()) {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < COLUMNS => *line += &format!(" {word}"),
            _ => lines.push(format!("{indent}{word}")),
        }
    }
    lines.into_iter().map(|line| line + "\n").collect()
}
