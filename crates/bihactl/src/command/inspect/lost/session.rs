//! The sessions in which rows are read and compared.

use anyhow::Result;

use crate::sql::{Client, Login};

/// With these settings a value has the same text on every server, and is read back exactly.
pub const TEXT_SETTINGS: &str = "\
SET client_encoding = 'UTF8';
SET standard_conforming_strings = on;
SET DateStyle = 'ISO, YMD';
SET IntervalStyle = postgres;
SET TimeZone = 'UTC';
SET extra_float_digits = 1;
SET bytea_output = hex;
SET lc_monetary = 'C';
SET array_nulls = on;
SET xmloption = content;
";

/// A transaction that was open at the fork keeps its locks for ever. Constraint exclusion would evaluate the constraints of users.
pub fn session(login: &Login) -> Result<Client> {
    let mut client = login.connect()?;
    client.remove_timeouts()?;
    client.batch_execute(&format!(
        "{TEXT_SETTINGS}SET row_security = off; SET lock_timeout = '2s'; SET enable_tidscan = on; SET constraint_exclusion = off"
    ))?;
    Ok(client)
}
