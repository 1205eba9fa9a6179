//! The blocks that a message of PostgreSQL's storage code names.
//!
//! PostgreSQL reports them only in the translated text. All translations have the path of the file and the block numbers in
//! ASCII, but some have no blanks around them, and the rest of the text may be in any encoding.

use super::block::Place;

/// The greatest number of blocks that PostgreSQL reads at once (`MAX_IO_COMBINE_LIMIT`, bufmgr.h of version 18).
const MAX_BLOCKS: u32 = 128;
/// The directories in which the path of a relation's file begins.
const ROOTS: [&[u8]; 3] = [b"base/", b"global/", b"pg_tblspc/"];

/// Consecutive blocks of a relation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct BlockRange {
    pub first: Place,
    pub count: u32,
}

impl BlockRange {
    /// The blocks that a message names: the range `from..to` if it has one, and otherwise its first number outside the path.
    pub fn in_message(text: &[u8]) -> Option<BlockRange> {
        let start = (0..text.len()).find(|at| ROOTS.iter().any(|root| text[*at..].starts_with(root)))?;
        let (before, rest) = text.split_at(start);
        let (path, after) = split_while(rest, |byte| byte.is_ascii_alphanumeric() || b"/_.".contains(byte));
        let numbers = || {
            let words = [before, after].into_iter().flat_map(|part| part.split(|byte| !is_numeric(byte)));
            words.filter_map(|word| str::from_utf8(word).ok()).map(|word| word.trim_matches('.'))
        };
        // The Japanese translation has three dots.
        let range = numbers().find_map(|word| word.split_once(".."));
        let (from, to) =
            range.or_else(|| numbers().find(|word| !word.is_empty()).map(|word| (word, word)))?;
        let (from, to): (u32, u32) = (from.parse().ok()?, to.trim_start_matches('.').parse().ok()?);
        let count = to.checked_sub(from).filter(|more| *more < MAX_BLOCKS)? + 1;
        let path = str::from_utf8(path).ok()?.trim_end_matches('.');
        Some(BlockRange { first: Place::in_file(path, from)?, count })
    }

    /// Each block of the range.
    pub fn places(self) -> impl Iterator<Item = Place> {
        (0..self.count).map(move |more| Place { block: self.first.block.saturating_add(more), ..self.first })
    }
}

fn is_numeric(byte: &u8) -> bool {
    byte.is_ascii_digit() || *byte == b'.'
}

fn split_while(text: &[u8], belongs: impl Fn(&u8) -> bool) -> (&[u8], &[u8]) {
    text.split_at(text.iter().take_while(|byte| belongs(byte)).count())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pg::pages::block::Fork;

    fn range(tablespace: u32, database: u32, fork: Fork, block: u32, count: u32) -> Option<BlockRange> {
        Some(BlockRange { first: Place { tablespace, database, file: 16390, fork, block }, count })
    }

    #[test]
    fn messages_of_all_versions_and_languages_name_the_blocks() {
        for (text, count) in [
            ("invalid page in block 7 of relation base/5/16390", 1),
            ("invalid page in block 7 of relation \"base/5/16390\"; zeroing out page", 1),
            ("2 invalid pages among blocks 7..9 of relation \"base/5/16390\"", 3),
            ("could not read block 7 in file \"base/5/16390.1\": read only 0 of 8192 bytes", 1),
            ("could not read blocks 7..134 in file \"base/5/16390\": Input/output error", 128),
            ("ungültige Seite in Block 7 von Relation »base/5/16390«", 1),
            ("リレーションbase/5/16390のブロック7に不正なページ", 1),
            ("リレーション\"base/5/16390\"のブロック7..9で2の不正なページ", 3),
            ("ファイル\"base/5/16390\"でブロック範囲 7...9 を読み取れませんでした: 24576バイト中0バイト", 3),
            ("无法读取文件\"base/5/16390\"的块7:只读取了8192字节的0", 1),
            ("7 블록(해당 릴레이션: base/5/16390)에 잘못된 페이지가 있음", 1),
        ] {
            assert_eq!(
                BlockRange::in_message(text.as_bytes()),
                range(1663, 5, Fork::Main, 7, count),
                "{text}"
            );
        }
        let latin1 = b"ung\xfcltige Seite in Block 7 von Relation \xbbbase/5/16390\xab";
        assert_eq!(BlockRange::in_message(latin1), range(1663, 5, Fork::Main, 7, 1));
    }

    #[test]
    fn the_path_names_tablespace_database_and_fork() {
        let shared = b"invalid page in block 0 of relation global/16390_vm";
        assert_eq!(BlockRange::in_message(shared), range(1664, 0, Fork::Visibility, 0, 1));
        let elsewhere = b"invalid page in block 1 of relation pg_tblspc/16400/PG_15_202209061/5/16390";
        assert_eq!(BlockRange::in_message(elsewhere), range(16400, 5, Fork::Main, 1, 1));
    }

    #[test]
    fn other_texts_and_long_ranges_name_no_block() {
        for text in [
            "page verification failed, calculated checksum 7 but expected 8",
            "invalid page in block 7 of relation base/5/t3_16390",
            "blocks 0..128 of base/5/16390",
            "blocks 0..4294967295 of base/5/16390",
            "blocks 9..7 of base/5/16390",
            "base/5/16390",
            "base/x/y 5",
            "",
        ] {
            assert_eq!(BlockRange::in_message(text.as_bytes()), None, "{text}");
        }
    }
}
