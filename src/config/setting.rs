//! Records where a value was set, so that errors and warnings use the name that the user wrote.

use std::fmt;

/// The origin of a value: a flag such as `--name`, a variable such as `ETCD_NAME`, or a key in the configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    name: Box<str>,
    form: Form,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    Flag,
    Variable,
    Key {
        /// The key's line number, or `None` if the file does not contain the key.
        line: Option<u32>,
    },
}

impl Setting {
    pub fn flag(name: &str) -> Self {
        Self { name: format!("--{name}").into(), form: Form::Flag }
    }

    pub fn variable(name: &str) -> Self {
        Self { name: name.into(), form: Form::Variable }
    }

    pub fn key(name: &str, line: Option<u32>) -> Self {
        Self { name: name.into(), form: Form::Key { line } }
    }

    /// Returns the setting for another flag, spelled in the same form as this setting: flag, variable or key.
    pub fn sibling(&self, flag: &str) -> Self {
        match self.form {
            Form::Flag => Self::flag(flag),
            Form::Variable => {
                Self::variable(&format!("ETCD_{}", flag.replace('-', "_").to_ascii_uppercase()))
            }
            Form::Key { .. } => Self::key(flag, None),
        }
    }

    pub fn line(&self) -> Option<u32> {
        match self.form {
            Form::Key { line } => line,
            Form::Flag | Form::Variable => None,
        }
    }

    /// Returns the name as etcd's errors print it: with the word `flag` before a flag, and without a prefix otherwise.
    pub fn with_kind(&self) -> String {
        if self.form == Form::Flag { format!("flag {self}") } else { self.to_string() }
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}
