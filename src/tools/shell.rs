//! Formats commands that are printed for the user to paste into a shell.

/// Joins words into one shell command, quoting each word that needs it.
pub(crate) fn command(words: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let is_plain = |character: char| character.is_ascii_alphanumeric() || "+,-./:=@_".contains(character);
    let quote = |word: &str| match !word.is_empty() && word.chars().all(is_plain) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    };
    words.into_iter().map(|word| quote(word.as_ref())).collect::<Vec<_>>().join(" ")
}
