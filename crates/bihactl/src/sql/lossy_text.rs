//! Text that may have any encoding: that of shared catalogs, and that of configuration files.

use std::error::Error;

use tokio_postgres::Row;
use tokio_postgres::types::{FromSql, Type};

/// A text column in which bytes that are not valid UTF-8 are replaced.
pub struct LossyText(pub String);

impl FromSql<'_> for LossyText {
    fn from_sql(_: &Type, raw: &[u8]) -> Result<Self, Box<dyn Error + Sync + Send>> {
        Ok(LossyText(String::from_utf8_lossy(raw).into_owned()))
    }

    fn accepts(column: &Type) -> bool {
        <String as FromSql>::accepts(column)
    }
}

/// A column as [`LossyText`].
pub(super) fn lossy(row: &Row, column: usize) -> Result<String, tokio_postgres::Error> {
    row.try_get(column).map(|LossyText(text)| text)
}
