//! Keeps nonstandard terms out of the identifiers and comments of `src`. String literals are exempt, because messages
//! and stored names cannot change. A comment may mention a stored name in double quotes.

use super::rust_files;

/// Words that the source must not use, each with its replacement. Plurals are rejected as well.
const RETIRED: &[(&str, &str)] = &[
    ("deed", "action"),
    ("folder", "directory"),
    ("founder", "initial member"),
    ("founding", "bootstrap"),
    ("handover", "leadership transfer"),
    ("kinship", "timeline match"),
    ("mate", "peer"),
    ("patience", "timeout"),
    ("reluctance", "avoid leading"),
    ("reluctant", "avoids leading"),
    ("rival", "conflicting cluster"),
    ("setback", "clock regression"),
    ("sick", "unhealthy"),
    ("sickness", "health"),
    ("twin", "duplicate process"),
    ("unfit", "degraded"),
    ("upkeep", "maintenance"),
    ("uploader", "backup writer"),
];

/// Identifiers that keep a retired word, because users depend on them: a metric, and its field in the metrics table.
const FROZEN: &[&str] = &["decklog_unfit_to_lead", "unfit_to_lead"];

#[test]
fn sources_contain_no_retired_words() {
    let mut wrong = Vec::new();
    for file in rust_files("src") {
        for (line, word, replacement) in retired_words_in(&file.text) {
            wrong.push(format!("{}:{line}: replace `{word}` with `{replacement}`", file.name));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn retired_words_are_found_in_names_and_comments_only() {
    let cases: &[(&str, &[usize])] = &[
        ("let is_sick = TLSRival::MAX_FOLDERS2;", &[1, 1, 1]),
        ("let arrival = estimate(unfit_to_lead);", &[]),
        ("// Stored as \"founders\".\n/// A founder.", &[2]),
        ("// A 3\" disk is sick.\nsick", &[1, 2]),
        ("f(\"a \\\" // sick \\\n folder\", rival)", &[2]),
        ("f(r#\"{\"sick\":1}\"#, br\"sick\\\", rival)", &[1]),
        ("f::<'a>('\"', rival, '\\\"', sick, '\\'', \"sick\")", &[1, 1]),
        ("/* 3\" */ r#type(sick)", &[1]),
    ];
    for (source, expected) in cases {
        let lines: Vec<usize> = retired_words_in(source).iter().map(|(line, ..)| *line).collect();
        assert_eq!(lines, *expected, "{source}");
    }
}

/// Returns the line number, the word and its replacement for each retired word in a Rust source text.
fn retired_words_in(source: &str) -> Vec<(usize, &'static str, &'static str)> {
    let mut found = Vec::new();
    for (index, line) in without_literals(source).lines().enumerate() {
        let names = line.split(|letter| !is_name_part(letter)).filter(|name| !FROZEN.contains(name));
        for word in names.flat_map(words_of) {
            let singular = word.strip_suffix('s').unwrap_or(&word);
            let matches = RETIRED.iter().filter(|(retired, _)| *retired == word || *retired == singular);
            found.extend(matches.map(|(retired, replacement)| (index + 1, *retired, *replacement)));
        }
    }
    found
}

fn is_name_part(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || letter == '_'
}

/// Splits an identifier into lowercase words at underscores, digits and changes of case.
fn words_of(name: &str) -> Vec<String> {
    let mut spaced = String::new();
    for (index, letter) in name.char_indices() {
        let is_next_to_lowercase = name[..index].ends_with(char::is_lowercase)
            || name[index + letter.len_utf8()..].starts_with(char::is_lowercase);
        if letter.is_uppercase() && is_next_to_lowercase {
            spaced.push(' ');
        }
        spaced.push(if letter.is_alphabetic() { letter.to_ascii_lowercase() } else { ' ' });
    }
    spaced.split_whitespace().map(str::to_owned).collect()
}

/// Blanks the string literals of a source text, and the double-quoted parts of its comments. Line numbers are kept.
fn without_literals(source: &str) -> String {
    let (mut kept, mut rest) = (String::new(), source);
    while let Some(first) = rest.chars().next() {
        let length = if let Some(length) = comment_length(rest) {
            kept.extend(rest[..length].split_inclusive('\n').map(without_quotes));
            length
        } else if let Some(length) = literal_length(rest) {
            kept.extend(rest[..length].chars().map(|letter| if letter == '\n' { '\n' } else { ' ' }));
            length
        } else {
            kept.push(first);
            first.len_utf8()
        };
        rest = &rest[length..];
    }
    kept
}

/// Removes the text between each pair of double quotes. Text after an unpaired quote is kept.
fn without_quotes(line: &str) -> String {
    let mut parts: Vec<&str> = line.split('"').collect();
    let last = parts.pop();
    parts.into_iter().step_by(2).chain(last).collect::<Vec<_>>().join(" ")
}

/// Returns the length in bytes of the comment at the start of `text`, if there is one.
fn comment_length(text: &str) -> Option<usize> {
    let end = match text.get(..2)? {
        "//" => "\n",
        "/*" => "*/",
        _ => return None,
    };
    Some(text.find(end).map_or(text.len(), |index| index + end.len()))
}

/// Returns the length in bytes of the literal at the start of `text`, if that is a string or a double quote character.
fn literal_length(text: &str) -> Option<usize> {
    if let Some(quote) = ["'\"'", "'\\\"'"].into_iter().find(|quote| text.starts_with(quote)) {
        return Some(quote.len());
    }
    if let Some(raw) = text.strip_prefix('r') {
        let hashes = &raw[..raw.len() - raw.trim_start_matches('#').len()];
        let (_, after) = raw[hashes.len()..].strip_prefix('"')?.split_once(&format!("\"{hashes}"))?;
        return Some(text.len() - after.len());
    }
    let mut letters = text.strip_prefix('"')?.chars();
    loop {
        match letters.next()? {
            '"' => return Some(text.len() - letters.as_str().len()),
            '\\' => _ = letters.next(),
            _ => {}
        }
    }
}
