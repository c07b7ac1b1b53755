//! `decklog restore --to-manifests`, which writes Kubernetes objects from a restore point or snapshot as YAML, and prints
//! the kubectl commands that bring them back. It connects to no cluster.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::io::{self, Write};
use std::path::Path;

use bytes::Bytes;
use serde_json::json;

use super::restore_report::RestoreReport;
use super::selection::Selection;
use super::source::{KeySource, SelectedKeys};
use super::{Error, escape_bytes};
use crate::kubernetes::manifest::{FIELD_MANAGER, Patch, Stage};
use crate::kubernetes::{self, EncryptionKeys, Object};
use crate::storage::disk::private_file;
use crate::tools::shell;
use crate::tools::temporary::TemporaryDir;
use crate::wire::KeyValue;

/// The file name that stands for standard output.
pub(super) const STDOUT: &str = "-";

pub(super) struct Manifests<'a> {
    pub file: &'a Path,
    pub selection: &'a Selection,
    pub keys: &'a EncryptionKeys,
    pub report: RestoreReport,
    pub overwrites: bool,
    pub is_dry_run: bool,
}

/// What becomes of the selected objects.
#[derive(Default)]
struct Plan {
    /// The YAML documents in the order in which kubectl must send them.
    documents: BTreeMap<(Stage, Bytes), String>,
    /// The number of objects by the reason for which they are left out, if any, and by kind.
    counts: BTreeMap<(Option<&'static str>, String), usize>,
    patches: Vec<Patch>,
    /// The purpose of the patches that are too long to print. Each is a comment above its document.
    embedded_patches: Option<&'static str>,
}

impl Manifests<'_> {
    pub fn write(&self, source: &KeySource<'_>) -> Result<(), Error> {
        let selected = source.select(self.selection, self.keys)?;
        self.check_containers(source, &selected)?;
        let mut newest = HashMap::new();
        if self.overwrites {
            let pairs = source.newest_pairs(&|key| selected.selection.contains(key))?;
            newest.extend(pairs.into_iter().map(|pair| (pair.key.clone(), pair)));
        }
        let (mut plan, mut failures) = (Plan::default(), 0);
        for pair in selected.pairs {
            if let Err(error) = self.add(&mut plan, &pair, newest.get(&pair.key)) {
                self.report.key("not written", &pair.key, Some(&error.to_string()));
                failures += 1;
            }
        }
        self.show_counts(&plan);
        let objects = plan.documents.len();
        let result = json!({ "objects": objects, "dry_run": self.is_dry_run });
        if self.is_dry_run {
            self.report.line("result", &format!("Nothing was written. Objects to write: {objects}"), result);
        } else if objects > 0 {
            self.save(&plan).map_err(|error| Error::Io(self.file.to_owned(), error))?;
            self.report.line("result", &format!("Objects written: {objects}"), result);
            self.show_commands(plan);
        }
        match (failures, objects) {
            (1.., _) => Err(Error::ObjectsNotWritten(failures)),
            (0, 0) => Err(Error::AllOmitted),
            (0, 1..) => Ok(()),
        }
    }

    /// Fails if a Namespace or CRD that a flag names was terminating, because some of its objects are already gone.
    fn check_containers(&self, source: &KeySource<'_>, selected: &SelectedKeys<'_>) -> Result<(), Error> {
        let is_named = |key: &[u8]| selected.selection.is_namespace(key) || self.selection.is_named(key);
        for pair in selected.pairs.iter().filter(|pair| is_named(&pair.key)) {
            if let Some(object) =
                Object::decode(pair, self.keys).ok().flatten().filter(Object::is_deleting_contents)
            {
                let since = object.tree()["metadata"]["deletionTimestamp"].as_str().unwrap_or_default();
                let [key, since] = [&pair.key, since.as_bytes()].map(escape_bytes);
                let revision = source.deletions(&is_named, self.keys)?.before(pair);
                return Err(Error::WasTerminating { key, since, revision });
            }
        }
        Ok(())
    }

    fn add(
        &self,
        plan: &mut Plan,
        pair: &KeyValue,
        newest: Option<&KeyValue>,
    ) -> Result<(), kubernetes::Error> {
        let decode = |pair| Object::decode(pair, self.keys)?.ok_or(kubernetes::Error::NoObject);
        let object = decode(pair)?;
        let omitted = object.reason_to_omit().filter(|_| !self.selection.is_named(&pair.key));
        if omitted.is_none() {
            let manifest = match self.overwrites {
                true => object.to_replacement(newest.map(decode).transpose()?.as_ref())?,
                false => object.to_creation()?,
            };
            let mut document = kubernetes::to_yaml(&manifest)?;
            if let Some(patch) = object.managers_patch().filter(|_| !self.overwrites) {
                document = format!("# {}\n{document}", one_line(&patch.arguments));
                plan.embedded_patches = Some(patch.purpose);
            }
            plan.documents.insert((object.stage(), pair.key.clone()), document);
            if let Some(policy) = object.erasing_policy() {
                self.report.key("set to Retain", &pair.key, Some(&format!("{policy} could erase storage")));
            }
        } else if object.stage() == Stage::CustomResource {
            // An operator may only have adopted the object, so the user needs its key for `--only`.
            self.report.key("left out", &pair.key, omitted);
        }
        if !self.overwrites {
            plan.patches.extend(object.account_patch());
            plan.patches.extend(object.binding_patch().filter(|_| omitted.is_none()));
        }
        *plan.counts.entry((omitted, escape_bytes(object.kind().as_bytes()))).or_default() += 1;
        Ok(())
    }

    /// Writes the documents. A file appears only when it is complete, and only its owner can read it.
    fn save(&self, plan: &Plan) -> io::Result<()> {
        let write = |output: &mut dyn Write| {
            plan.documents
                .values()
                .try_for_each(|document| output.write_all(format!("---\n{document}").as_bytes()))
        };
        if self.file == STDOUT {
            return write(&mut io::stdout().lock());
        }
        let directory = TemporaryDir::beside(self.file)?;
        let path = directory.path().join("manifests");
        let mut file = private_file().open(&path)?;
        write(&mut file)?;
        file.sync_all()?;
        fs::rename(path, self.file)
    }

    fn show_counts(&self, plan: &Plan) {
        for ((omitted, kind), objects) in &plan.counts {
            let note = omitted.map(|reason| format!("  left out: {reason}")).unwrap_or_default();
            let text = format!("{objects:8}  {kind:30}{note}");
            let fields = json!({ "object_kind": kind, "objects": objects, "left_out": omitted });
            self.report.line("objects", text.trim_end(), fields);
        }
    }

    fn show_commands(&self, mut plan: Plan) {
        let command = |text: &str| self.report.line("command", text, json!({}));
        let file = self.file.to_string_lossy();
        let has_stage = |wanted| plan.documents.keys().any(|(stage, _)| *stage == wanted);
        self.report.note(match self.overwrites {
            true => "# Replace the live objects. This fails for those that were deleted or recreated.",
            false if has_stage(Stage::Definition) && has_stage(Stage::CustomResource) => {
                "# Create the objects. If kubectl does not know a new CRD's kind yet, repeat the command."
            }
            false => "# Create the objects. Those that exist stay unchanged.",
        });
        let verb = if self.overwrites { "replace" } else { "create" };
        let manager = plan.embedded_patches.map(|_| format!("--field-manager={FIELD_MANAGER}"));
        command(&one_line(["kubectl", verb, "-f", &file].into_iter().chain(manager.as_deref())));
        plan.patches.sort_by_key(|patch| patch.purpose);
        for patches in plan.patches.chunk_by(|one, other| one.purpose == other.purpose) {
            self.report.note(&format!("# {}", patches[0].purpose));
            patches.iter().for_each(|patch| command(&one_line(&patch.arguments)));
        }
        if let Some(purpose) = plan.embedded_patches {
            self.report.note(&format!("# {purpose}"));
            command(&format!("sed -n -- 's/^# kubectl /kubectl /p' {} | sh", one_line([&file])));
        }
    }
}

/// Formats a shell command for a terminal or a YAML comment. The JSON of a patch may contain characters that control the
/// former or end the latter, so they get JSON's escapes.
fn one_line(words: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let escape = |letter: char| match letter.is_control()
        || "\u{2028}\u{2029}\u{feff}\u{fffe}\u{ffff}".contains(letter)
    {
        true => format!("\\u{:04x}", u32::from(letter)),
        false => letter.to_string(),
    };
    shell::command(words).chars().map(escape).collect()
}
