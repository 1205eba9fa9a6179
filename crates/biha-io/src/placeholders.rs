//! Placeholders such as `%p` in the shell commands that administrators configure.

/// A command in which the placeholders have been replaced.
#[derive(Debug, PartialEq, Eq)]
pub struct Expanded {
    /// The command. An unknown placeholder remains in this text, as with PostgreSQL 15 (`BuildRestoreCommand`).
    pub text: String,
    /// The first unknown placeholder.
    pub unknown: Option<String>,
}

/// Replaces `%%`, and each placeholder for whose letter `value` has a text.
pub fn expand(command: &str, value: impl Fn(char) -> Option<String>) -> Expanded {
    let mut expanded = Expanded { text: String::with_capacity(command.len()), unknown: None };
    let mut characters = command.chars();
    while let Some(character) = characters.next() {
        if character != '%' {
            expanded.text.push(character);
            continue;
        }
        let letter = characters.next();
        if letter == Some('%') {
            expanded.text.push('%');
        } else if let Some(text) = letter.and_then(&value) {
            expanded.text.push_str(&text);
        } else {
            let placeholder = format!("%{}", String::from_iter(letter));
            expanded.text.push_str(&placeholder);
            expanded.unknown.get_or_insert(placeholder);
        }
    }
    expanded
}
