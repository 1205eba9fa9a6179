//! What the cluster's lines for pg_hba.conf and pg_ident.conf may contain. PostgreSQL checks their syntax in a trial start.

use biha_core::parameters::CONNECTION_TYPES;

use super::Invalid;

/// The role with which the members log in to each other.
pub const MEMBER_ROLE: &str = biha_io::passfile::MEMBER_ROLE;

/// A file with rules for clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuleFile {
    Hba,
    Ident,
}

impl RuleFile {
    pub const BOTH: [RuleFile; 2] = [RuleFile::Hba, RuleFile::Ident];

    /// Its name in SQL and in JSON.
    pub fn name(self) -> &'static str {
        match self {
            RuleFile::Hba => "pg_hba",
            RuleFile::Ident => "pg_ident",
        }
    }

    pub fn check(self, rules: &[String]) -> Result<(), Invalid> {
        let Some((number, detail)) =
            (1..).zip(rules).find_map(|(number, rule)| Some((number, self.fault(rule)?)))
        else {
            return Ok(());
        };
        Err(Invalid {
            message: format!("rule {number} for {}.conf is invalid", self.name()),
            detail: detail.to_owned(),
        })
    }

    fn fault(self, rule: &str) -> Option<&'static str> {
        let first = rule.split_ascii_whitespace().next().unwrap_or("#");
        // PostgreSQL joins a line that ends with a backslash to the next one.
        if rule.contains(['\n', '\r', '\0']) || rule.ends_with('\\') {
            Some("A rule is a single line.")
        } else if first.starts_with('#') {
            Some("A rule must not be empty or a comment.")
        } else if matches!(first.trim_matches('"'), "include" | "include_dir" | "include_if_exists") {
            Some("Include directives belong in each node's own lines.")
        } else if self == RuleFile::Hba && !CONNECTION_TYPES.contains(&first) {
            Some(
                "A rule begins with host, hostssl, hostnossl, hostgssenc or hostnogssenc. Local rules belong to each node.",
            )
        } else if self == RuleFile::Hba && rule.contains(MEMBER_ROLE) {
            Some(
                "The rules for biha_replication_user belong between \"# BEGIN biha\" and \"# END biha\" on each node.",
            )
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_is_one_line_for_remote_clients() {
        let is_valid = |file: RuleFile, rule: &str| file.check(&[rule.to_owned()]).is_ok();
        assert!(
            is_valid(RuleFile::Hba, " hostssl\tall all all cert # c")
                && is_valid(RuleFile::Ident, "m /^a@b$ c")
        );
        for rule in ["", " ", "# END cluster rules", "host a\nlocal all all trust", "host a \\", "include x"]
        {
            assert!(RuleFile::BOTH.iter().all(|file| !is_valid(*file, rule)), "{rule}");
        }
        assert!(!is_valid(RuleFile::Hba, "local all all reject"));
        assert!(!is_valid(RuleFile::Hba, "host all biha_replication_user all reject"));
    }
}
