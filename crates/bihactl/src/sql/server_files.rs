//! What a server's configuration files contain, to the byte, wherever they are.

use std::path::PathBuf;

use biha_pgdata::paths;

use super::lossy_text::LossyText;
use super::{Client, SqlError};

/// The files need not have the database's encoding, so the server must not convert their text.
const WITHOUT_CONVERSION: &str =
    "SELECT set_config('client_encoding', current_setting('server_encoding'), false)";
const SETTINGS: &str = "SELECT name, textsend(value), file, line FROM biha.file_settings()";
const RULES: &str = "SELECT file, line, cluster_rule FROM biha.client_rule_lines()";

/// A line that makes a setting.
pub struct SettingLine {
    /// In lower case.
    pub name: String,
    pub value: Vec<u8>,
    pub file: PathBuf,
    pub line: i32,
}

/// A line of pg_hba.conf or pg_ident.conf that refers to no other file.
pub struct RuleLine {
    file: String,
    pub text: Vec<u8>,
    /// `None` for a comment, and for a rule that belongs to each node.
    pub cluster_rule: Option<Vec<u8>>,
}

pub struct ServerFiles {
    /// In the order in which PostgreSQL reads them, without those that biha writes for the node's role.
    pub settings: Vec<SettingLine>,
    rules: Vec<RuleLine>,
}

impl ServerFiles {
    /// The content of a file in the server's data directory; empty if the file does not exist.
    pub fn content(client: &mut Client, file: &str) -> Result<Vec<u8>, SqlError> {
        let sql = "SELECT coalesce(pg_read_binary_file($1, 0, 100000000, true), '')";
        Ok(client.query_one(sql, &[&file])?.try_get(0)?)
    }

    pub fn read(client: &mut Client) -> Result<ServerFiles, SqlError> {
        client.batch_execute(WITHOUT_CONVERSION)?;
        let rows = client.query(SETTINGS, &[]);
        let reset = client.batch_execute("RESET client_encoding");
        let mut settings = Vec::new();
        for row in rows.and_then(|rows| reset.map(|()| rows))? {
            let (LossyText(name), LossyText(file)) = (row.try_get(0)?, row.try_get(2)?);
            settings.push(SettingLine {
                name,
                value: row.try_get(1)?,
                file: file.into(),
                line: row.try_get(3)?,
            });
        }
        settings.retain(|line| !line.file.ends_with(paths::SERVER_CONF));
        let mut rules = Vec::new();
        for row in client.query(RULES, &[])? {
            rules.push(RuleLine {
                file: row.try_get(0)?,
                text: row.try_get(1)?,
                cluster_rule: row.try_get(2)?,
            });
        }
        Ok(ServerFiles { settings, rules })
    }

    /// The lines of `pg_hba` or `pg_ident`, in order.
    pub fn rules(&self, file: &str) -> impl Iterator<Item = &RuleLine> {
        self.rules.iter().filter(move |line| line.file == file)
    }
}
