//! Compares the built-in etcdctl with that of etcd 3.5: exit code, stdout, and the `Error:` line. Intended differences
//! that affect many steps are listed here. All other intended differences are marked in the scripts.

use super::script::{Script, Step};

/// Output fragments that only one of the two etcdctl versions prints. The built-in etcdctl follows etcd 3.7.
const IGNORED: &[&str] = &[
    // 3.5 prints a revision of 0, and an empty prefix.
    "\"Revision\" : 0\n",
    " (prefix )",
    // 3.7 prints additional details.
    ",\"CancelReason\":\"\"",
    ". took <..>",
    " as learner",
];

type Outputs = [Result<String, String>];

/// Describes each step whose outputs differ in a way that is not listed.
pub fn unlisted(script: &Script, server: &str, real: &Outputs, builtin: &Outputs) -> String {
    let mut failures = String::new();
    for (step, (real, builtin)) in script.steps.iter().zip(real.iter().zip(builtin)) {
        let [real, builtin] =
            [real, builtin].map(|output| output.clone().map(|text| comparable(step, &text)));
        let is_expected = match (&real, &builtin, &step.client_differs) {
            (Ok(real), Ok(builtin), None) => real == builtin,
            (Ok(real), Ok(builtin), Some(text)) => builtin.contains(text) && !real.contains(text),
            _ => false,
        };
        if !is_expected {
            let Step { line, text, .. } = step;
            failures +=
                &format!("\nline {line} on {server}: {text}\n--- etcdctl\n{real:?}\n--- ours\n{builtin:?}\n");
        }
    }
    failures
}

fn comparable(step: &Step, output: &str) -> String {
    let (stdout, stderr) = output.split_once("stderr: ").unwrap_or((output, ""));
    // After a usage error, etcdctl 3.5 prints its help on stdout.
    let stdout = stdout.split("NAME:\n").next().unwrap_or_default();
    let mut text = IGNORED.iter().fold(stdout.to_owned(), |text, ignored| text.replace(ignored, ""));
    text = text.replace("NOSPACE \n", "NOSPACE\n");
    if step.text.starts_with("endpoint hashkv") && !step.text.contains("-w") {
        // 3.7 adds the revision of the hash.
        let first_two = |line: &str| line.split(", ").take(2).collect::<Vec<_>>().join(", ") + "\n";
        text = text.lines().map(first_two).collect();
    }
    // 3.5 does not know the last fields of these responses.
    for first in [",\"storageVersion\":", ",\"hash_revision\":"] {
        if let Some((start, end)) = text.find(first).zip(text.rfind("}}]")) {
            text.replace_range(start..end, "");
        }
    }
    text + stderr.lines().find(|line| line.starts_with("Error:")).unwrap_or_default()
}
