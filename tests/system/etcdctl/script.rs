//! Parses scripts of etcdctl commands, which have one step per line:
//!
//! | step | effect |
//! | --- | --- |
//! | `put a 1` | runs the command to its end; lines below that begin with `< ` go to its stdin |
//! | `shape put a 1` | runs the command, but numbers in the output may differ |
//! | `$id = lease grant 9` | runs the command, and saves the first long id in the output as `$id` |
//! | `start w: watch a` | starts a command in the background, with the name `w` |
//! | `send w: progress` | writes a line to its stdin |
//! | `read w: 4` | waits for four lines on its stdout |
//! | `stderr w: nosuch` | waits for this text on its stderr |
//! | `stop w` | ends it with SIGTERM, and compares its whole output |
//! | `quit w` | ends it with SIGTERM, and ignores its output, which depends on time |
//! | `watchers 1` | waits until the server has one watcher |
//! | `restart` | stops the server as systemd does, and starts it again |
//! | `expired $id` | waits until the lease has expired |
//!
//! A line `! text` below a step marks an intended difference between the servers: only Decklog's output contains
//! `text`. A line `~ text` marks one between the clients: only the built-in etcdctl's output contains `text`. An
//! argument such as `ETCDCTL_HEX=true` sets an environment variable.

/// A parsed script.
pub struct Script {
    pub steps: Vec<Step>,
}

pub struct Step {
    /// The line number in the script, from 1.
    pub line: usize,
    pub text: String,
    pub action: Action,
    /// An intended difference: text that appears in the output with Decklog as the server, but not with etcd.
    pub differs: Option<String>,
    /// An intended difference: text that the built-in etcdctl prints, but the real one does not.
    pub client_differs: Option<String>,
}

pub enum Action {
    Run { save: Option<String>, ignore_numbers: bool, args: Vec<String>, input: String },
    Start { name: String, args: Vec<String> },
    Send { name: String, line: String },
    Read { name: String, lines: usize },
    Stderr { name: String, text: String },
    Stop { name: String, compare: bool },
    Watchers(usize),
    Expired(String),
    Restart,
}

impl Script {
    /// Panics when the script has an error.
    pub fn parse(text: &str) -> Self {
        let mut steps: Vec<Step> = Vec::new();
        for (index, line) in text.lines().enumerate() {
            if let Some(more) = line.strip_prefix('<') {
                let Some(Step { action: Action::Run { input, .. }, .. }) = steps.last_mut() else {
                    panic!("line {}: the input has no command before it", index + 1);
                };
                input.push_str(more.strip_prefix(' ').unwrap_or(more));
                input.push('\n');
            } else if let Some(text) = line.strip_prefix("! ") {
                let step = steps
                    .last_mut()
                    .unwrap_or_else(|| panic!("line {}: the difference has no step before it", index + 1));
                step.differs = Some(text.to_owned());
            } else if let Some(text) = line.strip_prefix("~ ") {
                steps.last_mut().expect("a step comes first").client_differs = Some(text.to_owned());
            } else if !line.trim().is_empty() && !line.starts_with('#') {
                steps.push(Step {
                    line: index + 1,
                    text: line.to_owned(),
                    action: action(line),
                    differs: None,
                    client_differs: None,
                });
            }
        }
        Self { steps }
    }
}

fn action(line: &str) -> Action {
    let (verb, rest) = line.split_once(' ').unwrap_or((line, ""));
    let named = || {
        let (name, rest) = rest.split_once(": ").unwrap_or_else(|| panic!("{line:?} has no name"));
        (name.to_owned(), rest)
    };
    let number = |text: &str| text.parse().unwrap_or_else(|_| panic!("{line:?} has no number"));
    match verb {
        "start" => {
            let (name, rest) = named();
            Action::Start { name, args: words(rest) }
        }
        "send" => {
            let (name, rest) = named();
            Action::Send { name, line: rest.to_owned() }
        }
        "read" => {
            let (name, rest) = named();
            Action::Read { name, lines: number(rest) }
        }
        "stderr" => {
            let (name, rest) = named();
            Action::Stderr { name, text: rest.to_owned() }
        }
        "stop" => Action::Stop { name: rest.to_owned(), compare: true },
        "quit" => Action::Stop { name: rest.to_owned(), compare: false },
        "watchers" => Action::Watchers(number(rest)),
        "restart" => Action::Restart,
        "expired" => Action::Expired(rest.to_owned()),
        _ if verb.starts_with('$') => {
            let command = rest.strip_prefix("= ").unwrap_or_else(|| panic!("{line:?} has no ="));
            Action::Run {
                save: Some(verb.to_owned()),
                ignore_numbers: false,
                args: words(command),
                input: String::new(),
            }
        }
        "shape" => Action::Run { save: None, ignore_numbers: true, args: words(rest), input: String::new() },
        _ => Action::Run { save: None, ignore_numbers: false, args: words(line), input: String::new() },
    }
}

/// Splits a line into words like a shell. Single quotes keep spaces.
fn words(text: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quoted = false;
    for letter in text.chars() {
        match letter {
            '\'' => {
                quoted = !quoted;
                word.get_or_insert_default();
            }
            ' ' if !quoted => words.extend(word.take()),
            _ => word.get_or_insert_default().push(letter),
        }
    }
    assert!(!quoted, "{text:?} has an open quote");
    words.extend(word);
    words
}
