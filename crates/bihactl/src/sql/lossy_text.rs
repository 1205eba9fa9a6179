//! Text from shared catalogs, which has the encoding of whichever database it was entered in.

use std::error::Error;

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
