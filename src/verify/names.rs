//! The names of relations in reports and in requests.

/// A qualified name as `biha.verify()` accepts it.
pub fn qualified<'a>(parts: impl IntoIterator<Item = &'a String>) -> String {
    let quote = |part: &String| {
        let is_plain = |c: char| c.is_ascii_lowercase() || c == '_';
        match part.starts_with(is_plain) && part.chars().all(|c| is_plain(c) || c.is_ascii_digit()) {
            true => part.clone(),
            false => biha_io::quote::identifier(part),
        }
    };
    parts.into_iter().map(quote).collect::<Vec<_>>().join(".")
}
