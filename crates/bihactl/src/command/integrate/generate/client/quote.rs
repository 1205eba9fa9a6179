//! Names as text in the applications' languages.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// A string literal that has the same value in Python, JavaScript, Go and YAML.
///
/// `<` is escaped because Rails runs database.yml through ERB. Characters beyond U+FFFF are not, because these languages have no
/// common escape for them.
pub fn literal(text: &str) -> String {
    let escape = |c: char| match c {
        '"' | '\\' => format!("\\{c}"),
        '<' => "\\u003c".to_owned(),
        ' '..='~' | '\u{10000}'.. => c.to_string(),
        _ if c.is_alphanumeric() => c.to_string(),
        _ => format!("\\u{:04x}", u32::from(c)),
    };
    format!("\"{}\"", text.chars().map(escape).collect::<String>())
}

/// A path segment or a parameter's value in a URL. The result needs no further quoting in a Java properties file.
pub fn url_component(text: &str) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
    utf8_percent_encode(text, RESERVED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_text() {
        assert_eq!(
            literal("a\"b\\c\n<%= ä😀\u{85}\u{2028}\u{feff}"),
            r#""a\"b\\c\u000a\u003c%= ä😀\u0085\u2028\ufeff""#
        );
        assert_eq!(url_component("my_db-1.a b+c&d=e/?%ä"), "my_db-1.a%20b%2Bc%26d%3De%2F%3F%25%C3%A4");
    }
}
