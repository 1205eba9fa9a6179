//! Quoted values in PostgreSQL's configuration files, which may have any encoding.

/// The value that follows an opening quote, and the text after its closing quote; `None` without such a quote (`DeescapeQuotedString` in
/// guc-file.l).
pub fn unquote(text: &str) -> Option<(Vec<u8>, &str)> {
    let (mut value, mut rest) = (Vec::new(), text.as_bytes());
    loop {
        let (byte, length) = match rest {
            [] => return None,
            [b'\'', b'\'', ..] => (b'\'', 2),
            [b'\'', after @ ..] => return Some((value, &text[text.len() - after.len()..])),
            [b'\\', b'0'..=b'7', ..] => {
                let digits = rest[1..].iter().take(3).take_while(|byte| matches!(byte, b'0'..=b'7'));
                (digits.clone().fold(0, |byte, digit| byte << 3 | (digit - b'0')), 1 + digits.count())
            }
            [b'\\', b'b', ..] => (0x08, 2),
            [b'\\', b'f', ..] => (0x0c, 2),
            [b'\\', b'n', ..] => (b'\n', 2),
            [b'\\', b'r', ..] => (b'\r', 2),
            [b'\\', b't', ..] => (b'\t', 2),
            [b'\\', other, ..] => (*other, 2),
            [other, ..] => (*other, 1),
        };
        value.push(byte);
        rest = &rest[length..];
    }
}
