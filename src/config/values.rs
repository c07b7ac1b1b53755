//! Holds the flag values that the user set, as text, each with its origin.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use super::flags::{self, Flag, FlagEffect, Kind, Successor};
use super::setting::Setting;
use super::{Error, Url, duration, form, hint, number};
use crate::base::go_syntax::parse_bool;

/// Flags that only a member's first startup reads, as in etcd. The discovery flags are treated the same way.
const BOOTSTRAP_FLAGS: [&str; 3] = ["initial-cluster", "initial-cluster-state", "initial-cluster-token"];
/// Flags that accept any text. Unexpanded shell syntax in their value, such as quotes or `$VAR`, therefore causes a
/// warning, and an error only if it would misplace a new member's data.
const FREE_TEXT: [&str; 6] =
    ["name", "data-dir", "wal-dir", "backup-to", "audit-log", "initial-cluster-token"];
/// Text flags for which the empty string is a real value. For all other text flags, it means the default.
const MAY_BE_EMPTY: [&str; 2] = ["name", "initial-cluster-token"];
/// The only renamed flag that etcd 3.6 rejects together with its successor. The other renamed flags override their
/// successors.
const CONFLICTS_WITH_SUCCESSOR: &str = "experimental-warning-unary-request-duration";

/// The values that the user set, by flag name, and the warnings collected while reading them.
#[derive(Clone, Debug, Default)]
pub struct Values {
    given: BTreeMap<&'static str, Given>,
    pub from_file: bool,
    /// Why the default data directory is probably not the intended one, although the configuration file selects it.
    pub default_dir_doubt: Option<String>,
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug)]
struct Given {
    value: String,
    setting: Setting,
}

impl Values {
    /// Returns an empty set for values that come from a configuration file.
    pub fn for_file() -> Self {
        Self { from_file: true, ..Self::default() }
    }

    /// Sets the value of a flag. A later value replaces an earlier one, except that feature gates (as in etcd) and
    /// prefix quotas accumulate.
    ///
    /// # Errors
    /// When no flag has this name, or the value is not valid for the flag's type.
    pub fn set(&mut self, name: &str, value: String, setting: Setting) -> Result<(), Error> {
        let Some(flag) = flags::find(name) else {
            return Err(hint::unknown_flag(name));
        };
        let value = if flag.kind == Kind::Text { value } else { value.trim().to_owned() };
        if let Err(what) = form::check(flag, &value) {
            return Err(invalid(&setting, &value, what));
        }
        match self.given.get_mut(flag.name) {
            Some(earlier) if matches!(flag.name, "feature-gates" | "prefix-quota") => {
                earlier.value = format!("{},{value}", earlier.value)
            }
            _ => self.overwrite(flag.name, Given { value, setting }),
        }
        Ok(())
    }

    /// Sets a flag's value, and warns if it replaces a different one. The warning omits both values, because they may
    /// be secrets.
    fn overwrite(&mut self, name: &'static str, later: Given) {
        if let Some(earlier) = self.given.get(name).filter(|earlier| earlier.value != later.value) {
            self.warnings.push(format!("{} replaces an earlier value of {}", later.setting, earlier.setting));
        }
        self.given.insert(name, later);
    }

    /// Sets a value that is derived from another flag. Errors about the value refer to that flag, `origin`.
    pub fn imply(&mut self, name: &'static str, value: &str, origin: &str) {
        let setting = self.setting(origin);
        self.given.insert(name, Given { value: value.to_owned(), setting });
    }

    /// Moves the values of deprecated flags to their successors, drops empty texts, and warns about unexpanded shell
    /// syntax such as `$VAR`. Call it after all values have been set.
    ///
    /// # Errors
    /// `BothForms` when a deprecated flag is set together with a successor that it may not override.
    pub fn normalize(&mut self) -> Result<(), Error> {
        for old in flags::OLD {
            if let FlagEffect::Replaced(successor) = old.action
                && let Some(given) = self.given.remove(old.name)
            {
                self.pass_to_successor(old.name, successor, given)?;
            }
        }
        let is_unset = |name: &str, value: &str| {
            let is_text = flags::find(name).is_some_and(|flag| flag.kind == Kind::Text);
            value.trim().is_empty() && is_text && !MAY_BE_EMPTY.contains(&name)
        };
        self.given.retain(|name, given| !is_unset(name, &given.value));
        for name in FREE_TEXT {
            if let Some(Given { value, setting }) = self.given.get(name)
                && let Some(syntax) = form::shell_syntax(value)
            {
                self.warnings.push(format!("the value of {setting} includes {syntax}"));
            }
        }
        Ok(())
    }

    fn pass_to_successor(&mut self, old: &str, successor: Successor, given: Given) -> Result<(), Error> {
        let Given { value, setting } = given;
        let new = |flag: &str| setting.sibling(flag);
        let is_on = parse_bool(&value) == Some(true);
        match successor {
            Successor::Flag(flag) => {
                let mut warning = format!("{setting} is deprecated: use {}", new(flag));
                if let Some(existing) = self.given.get(flag) {
                    if old == CONFLICTS_WITH_SUCCESSOR {
                        return Err(Error::BothForms { old: setting, new: existing.setting.to_string() });
                    }
                    warning += &format!("; as in etcd 3.6 it overrides {}", existing.setting);
                }
                self.warnings.push(warning);
                self.given.insert(flag, Given { value, setting });
            }
            Successor::Value(flag, implied) => {
                self.warnings.push(format!("{setting} is deprecated: use {}={implied}", new(flag)));
                if is_on {
                    self.given.insert(flag, Given { value: implied.to_owned(), setting });
                }
            }
            Successor::Gate(gate) => {
                let (flag, value) = ("feature-gates", format!("{gate}={is_on}"));
                self.warnings.push(format!("{setting} is deprecated: use {}={value}", new(flag)));
                let existing = self
                    .given
                    .entry(flag)
                    .or_insert(Given { value: String::new(), setting: setting.clone() });
                if existing.value.split([',', '=']).any(|word| word.trim() == gate) {
                    let new = format!("{}={}", existing.setting, existing.value);
                    return Err(Error::BothForms { old: setting, new });
                }
                existing.value = format!("{},{value}", existing.value).trim_start_matches(',').to_owned();
            }
        }
        Ok(())
    }

    /// Moves the values of the flags that `is_wanted` selects from `other` into `self`.
    pub fn take_from(&mut self, other: &mut Self, is_wanted: fn(&str) -> bool) {
        let (wanted, rest) =
            std::mem::take(&mut other.given).into_iter().partition(|(name, _)| is_wanted(name));
        other.given = rest;
        for (name, given) in wanted {
            self.overwrite(name, given);
        }
    }

    /// Returns the names of all given settings, as the user wrote them.
    pub fn settings(&self) -> Vec<String> {
        self.given.values().map(|given| given.setting.to_string()).collect()
    }

    pub fn is_given(&self, name: &str) -> bool {
        self.given.contains_key(name)
    }

    /// Checks whether a flag's value differs from its default.
    pub fn is_changed(&self, name: &'static str) -> bool {
        flags::find(name).is_some_and(|flag| !is_default(flag, self.text(name)))
    }

    /// Returns the origin of a flag's value. For an unset flag, returns the flag or file key with which the user could
    /// set it.
    pub fn setting(&self, name: &str) -> Setting {
        match self.given.get(name) {
            Some(given) => given.setting.clone(),
            None if self.from_file => Setting::key(name, None),
            None => Setting::flag(name),
        }
    }

    /// Returns the error for an invalid value of the flag `name`. `what` explains the problem.
    pub fn invalid(&self, name: &'static str, what: impl ToString) -> Error {
        invalid(&self.setting(name), self.text(name), what.to_string())
    }

    /// Returns a flag's value, or its default if the flag is unset.
    pub fn text(&self, name: &'static str) -> &str {
        let default = || flags::find(name).map_or("", |flag| flag.default);
        self.given.get(name).map_or_else(default, |given| given.value.as_str())
    }

    pub fn bool(&self, name: &'static str) -> bool {
        parse_bool(self.text(name)) == Some(true)
    }

    pub fn unsigned(&self, name: &'static str) -> u64 {
        number::parse(self.text(name)).ok().and_then(|number| u64::try_from(number).ok()).unwrap_or(0)
    }

    pub fn signed(&self, name: &'static str) -> i64 {
        number::parse(self.text(name)).ok().and_then(|number| i64::try_from(number).ok()).unwrap_or(0)
    }

    pub fn duration(&self, name: &'static str) -> Duration {
        duration::parse(self.text(name)).unwrap_or_default()
    }

    pub fn urls(&self, name: &'static str) -> Vec<Url> {
        form::urls(self.text(name)).unwrap_or_default()
    }

    /// Drops the `--initial-cluster`, cluster state, cluster token and discovery flags, which only a member's first
    /// startup uses.
    pub fn drop_bootstrap_flags(&mut self) {
        self.given.retain(|name, _| {
            let is_bootstrap_flag = name.starts_with("discovery") || BOOTSTRAP_FLAGS.contains(name);
            !is_bootstrap_flag
        });
    }

    /// Checks that `data_dir`, which holds no member, is where the operator meant the data to be. In a wrong directory,
    /// a member would serve an empty store, or keep its data outside its volume.
    ///
    /// # Errors
    /// When a configuration file hides the intended directory, or a directory's path has unexpanded shell syntax.
    pub fn check_new_data_dir(&self, data_dir: &Path) -> Result<(), Error> {
        if let Some(doubt) = &self.default_dir_doubt {
            let what = format!(
                "{doubt}, so a new member would be created in {}; set data-dir in the file",
                data_dir.display()
            );
            return Err(Error::Text { line: None, what });
        }
        for flag in ["data-dir", "wal-dir"].into_iter().filter(|flag| self.is_given(flag)) {
            let path = self.text(flag);
            let escape = if path.starts_with('/') { "/./" } else { "./" };
            if form::shell_syntax(path).is_some() && !path.starts_with(escape) {
                let what = format!("correct the path, or begin it with {escape} if it is meant literally");
                return Err(self.invalid(flag, what));
            }
        }
        Ok(())
    }

    /// Rejects unsupported flags that are unsafe to ignore, and warns about flags without effect.
    ///
    /// # Errors
    /// `Refused` when a flag that is unsafe to ignore has a non-default value.
    pub fn check_flag_effects(&mut self) -> Result<(), Error> {
        // With both flags, etcd served v2 keys from its v3 store. A conversion takes them for ordinary v3 keys, so v2
        // clients would find an empty store.
        let emulation = "experimental-enable-v2v3";
        if self.bool("enable-v2") && self.is_given(emulation) {
            return Err(Error::Refused {
                setting: self.setting(emulation),
                value: self.text(emulation).to_owned(),
                why: "the v2 keys that etcd stored under this prefix are not served; remove the setting, and have v2 \
                      clients write their keys again",
            });
        }
        for (name, Given { value, setting }) in &self.given {
            let Some(flag) = flags::find(name).filter(|flag| !is_default(flag, value)) else {
                continue;
            };
            match flag.action {
                FlagEffect::Refused(why) => {
                    return Err(Error::Refused { setting: setting.clone(), value: value.clone(), why });
                }
                FlagEffect::Ignored(why) => self.warnings.push(format!("{setting} has no effect: {why}")),
                FlagEffect::Honoured(_) | FlagEffect::Replaced(_) => {}
            }
        }
        Ok(())
    }
}

fn invalid(setting: &Setting, value: &str, mut what: String) -> Error {
    if let Some(syntax) = form::shell_syntax(value) {
        what += &format!("; the value includes {syntax}");
    }
    Error::Value { setting: setting.clone(), value: value.to_owned(), what }
}

/// Checks whether a value equals the flag's default, even if it is spelled differently.
fn is_default(flag: &Flag, value: &str) -> bool {
    let same = match flag.kind {
        Kind::Bool => parse_bool(value) == parse_bool(flag.default),
        Kind::Duration => duration::parse(value) == duration::parse(flag.default),
        Kind::Unsigned | Kind::Signed => number::parse(value) == number::parse(flag.default),
        Kind::Text | Kind::Urls | Kind::Unread => false,
    };
    same || value == flag.default
}
