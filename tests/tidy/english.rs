//! The writing rule for comments, log lines, errors and test names, as far as a test can check it.
//! `docs/contributing.md` has the whole rule.

use proc_macro2::{TokenStream, TokenTree};

use super::{has_word, rust_files};

const MAX_WORDS_OF_TEST: usize = 9;

/// A sentence does not begin with these words.
const NO_SUBJECTS: &[&str] =
    &["Who", "Whoever", "Whose", "What", "Whatever", "Nobody", "Somebody", "Everybody"];

/// Words for which there is a plain one.
const PRIVATE_WORDS: &[&str] =
    &["so many", "so much", "beside", "stands", "goes on", "heed", "heeds", "whoever", "somebody"];

#[test]
fn comments_are_plain_english() {
    let mut wrong = Vec::new();
    for file in ["src", "tests", "benches"].into_iter().flat_map(rust_files) {
        for (line, paragraph) in paragraphs(&file.text) {
            for sentence in sentences(&paragraph) {
                let faults = faults(&sentence);
                wrong.extend(
                    faults.into_iter().map(|fault| format!("{}:{line}: {fault}: {sentence}", file.name)),
                );
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// Log lines, errors and help texts. They join their sentences with colons and semicolons, too.
#[test]
fn messages_are_plain_english() {
    let mut wrong = Vec::new();
    for file in rust_files("src").into_iter().filter(|file| !file.is_test()) {
        for message in strings(file.text.parse().expect("the file is Rust")) {
            let clauses = message.split("\\n").flat_map(|line| line.split_inclusive([':', ';']));
            for sentence in clauses.flat_map(sentences) {
                wrong.extend(
                    faults(&sentence).iter().map(|fault| format!("{}: {fault}: {sentence}", file.name)),
                );
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// A test is named after a subject and what it does.
#[test]
fn test_names_are_short() {
    let mut wrong = Vec::new();
    for file in ["src", "tests", "benches"].into_iter().flat_map(rust_files) {
        let lines: Vec<&str> = file.text.lines().map(str::trim).collect();
        for (attribute, function) in lines.iter().zip(&lines[1..]) {
            let is_test = attribute.starts_with("#[test]") || attribute.starts_with("#[tokio::test");
            let name = function.split(['(', ' ']).find(|word| word.contains('_')).unwrap_or_default();
            let words: Vec<&str> = name.split('_').collect();
            if is_test && (words.len() > MAX_WORDS_OF_TEST || ["who", "whoever", "what"].contains(&words[0]))
            {
                wrong.push(format!("{}: {name}", file.name));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

fn faults(sentence: &str) -> Vec<String> {
    let words: Vec<&str> =
        sentence.split_whitespace().filter(|word| word.contains(char::is_alphanumeric)).collect();
    let mut faults = Vec::new();
    faults.extend(
        words.first().filter(|first| NO_SUBJECTS.contains(first)).map(|first| format!("begins with {first}")),
    );
    faults.extend(
        PRIVATE_WORDS.iter().filter(|word| has_word(sentence, word)).map(|word| format!("\"{word}\"")),
    );
    faults
}

/// The string literals of some code, with their escapes. Documentation comments are left out.
fn strings(code: TokenStream) -> Vec<String> {
    let mut found = Vec::new();
    for token in code {
        match token {
            TokenTree::Ident(name) if name == "doc" => break,
            TokenTree::Group(group) => found.extend(strings(group.stream())),
            TokenTree::Literal(literal) => {
                let text = literal.to_string();
                found.extend(
                    text.strip_prefix('"').and_then(|text| text.strip_suffix('"')).map(str::to_owned),
                );
            }
            _ => {}
        }
    }
    found
}

/// The paragraphs of the comments, with the number of their first line. Lists have one for each item. Code and tables are
/// left out.
fn paragraphs(text: &str) -> Vec<(usize, String)> {
    let mut paragraphs: Vec<(usize, String)> = Vec::new();
    let (mut continues, mut is_code) = (None, false);
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.trim_start();
        let marker = ["//!", "///", "//"].into_iter().find(|marker| line.starts_with(marker));
        let Some(marker) = marker else {
            continues = None;
            continue;
        };
        let line = line[marker.len()..].trim();
        let is_fence = line.starts_with("```");
        is_code ^= is_fence;
        if is_code || is_fence || line.is_empty() || line.starts_with('|') {
            continues = None;
            continue;
        }
        let is_item = line.starts_with("- ") || line.starts_with("* ");
        match paragraphs.last_mut().filter(|_| continues == Some(marker) && !is_item) {
            Some((_, paragraph)) => {
                paragraph.push(' ');
                paragraph.push_str(line);
            }
            None => paragraphs.push((number, line.trim_start_matches(['-', '*', '#', ' ']).to_owned())),
        }
        continues = Some(marker);
    }
    paragraphs
}

/// The sentences of a paragraph. Code and links count as one word each.
fn sentences(paragraph: &str) -> Vec<String> {
    let mut plain = String::new();
    for (number, piece) in paragraph.split('`').enumerate() {
        plain.push_str(if number % 2 == 0 { piece } else { "X" });
    }
    let mut sentences = vec![String::new()];
    let words: Vec<&str> = plain.split_whitespace().collect();
    for (number, word) in words.iter().enumerate() {
        let sentence = sentences.last_mut().expect("there is a sentence");
        if !sentence.is_empty() {
            sentence.push(' ');
        }
        sentence.push_str(word);
        let next = words.get(number + 1).and_then(|next| next.chars().next());
        let begins = next.is_some_and(|next| next.is_uppercase() || "\"([".contains(next));
        if begins && word.ends_with(['.', '!', '?']) {
            sentences.push(String::new());
        }
    }
    sentences
}

#[test]
fn sentences_are_found() {
    let text = "//! One `let x = 1;` line. It\n//! continues.\n\n/// - Item.\n/// - Who?\nfn f() {}\n// ```\n// What\n// ```\n";
    let found: Vec<_> = paragraphs(text).iter().map(|(line, text)| (*line, sentences(text))).collect();
    let expected = [
        (1, vec!["One X line.".to_owned(), "It continues.".to_owned()]),
        (4, vec!["Item.".to_owned()]),
        (5, vec!["Who?".to_owned()]),
    ];
    assert_eq!(found, expected);
    assert_eq!(faults("What stands beside it"), ["begins with What", "\"beside\"", "\"stands\""]);
    assert!(faults("A plain sentence.").is_empty());
}

#[test]
fn strings_are_found() {
    let code = r#"/** "a" */ #[error("b {0}")] fn f() { warn!(quote = '"', "c"); }"#;
    assert_eq!(strings(code.parse().expect("the text is Rust")), ["b {0}", "c"]);
}
